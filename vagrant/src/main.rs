//! `mosix-machines`: a cluster of virtual machines, made of `cluster.yaml` as Vagrant does it, but with plain qemu. `cargo xtask vm` starts it.
//!
//! | module | what |
//! |---|---|
//! | [`spec`] | `cluster.yaml` |
//! | [`system`], [`boxes`] | the disk that all machines start from, and its boxes for Vagrant |
//! | [`machine`], [`cluster`] | qemu in the workstations of a lab; `provision.sh` makes them nodes |
//! | [`jobs`], [`events`], [`maintenance`] | what must not notice, and what happens |

mod boxes;
mod cluster;
mod events;
mod jobs;
mod machine;
mod maintenance;
mod run;
mod spec;
mod system;

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, ValueEnum};
use mosix_lab::Exec;

use boxes::Provider;
use cluster::Cluster;
use events::{EVENTS, Event};
use jobs::Jobs;
use machine::Machine;
use spec::Spec;
use system::System;

/// Virtual machines with plain qemu.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask vm")]
struct Cli {
    /// Which machines there are
    #[arg(long, global = true, default_value = "vagrant/cluster.yaml")]
    machines: PathBuf,
    /// Where disks are kept
    #[arg(long, global = true, hide = true, default_value = ".tools/vm")]
    dir: PathBuf,
    /// Where the packages are
    #[arg(long, global = true, hide = true, default_value = "target/dist")]
    packages: PathBuf,
    /// Debian's mirror
    #[arg(long, global = true, hide = true, default_value = "")]
    mirror: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Make the machines, or take those that were kept, and a cluster of them; see what everyday events do to jobs
    Cluster(ClusterArgs),
    /// Compare static PVM with live balancing on the machines; writes a table and a figure to .lab/results/machines
    Compare {
        /// Options of `pvm-bench hosts`: --quick, --rows, --runs, --time-scale
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// Log in on a machine that was kept, or run a command there
    Ssh {
        /// Its name
        machine: String,
        /// A command for its shell
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<String>,
    },
    /// Make the boxes for Vagrant
    Box {
        /// Only that for this provider
        #[arg(long)]
        provider: Option<Provider>,
    },
    /// Make the disk for this release of Debian. It is the only step that needs root
    #[command(hide = true)]
    Disk { debian: u32 },
}

#[derive(Debug, Args)]
struct ClusterArgs {
    /// Only the events that take little time
    #[arg(long)]
    quick: bool,
    /// Let nothing happen; leave the machines running
    #[arg(long, conflicts_with = "quick")]
    keep: bool,
    /// Instead of the events: drain, upgrade and reboot each machine, then switch the last one off
    #[arg(long, conflicts_with_all = ["quick", "keep", "events"])]
    maintenance: bool,
    /// Only these events
    #[arg(value_parser = event, value_name = "EVENT")]
    events: Vec<Event>,
}

fn event(name: &str) -> Result<Event, String> {
    let names = || EVENTS.map(|event| event.name).join(", ");
    EVENTS.into_iter().find(|event| event.name == name).ok_or_else(|| format!("there are {}", names()))
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    execute(&cli).unwrap_or_else(|error| {
        eprintln!("machines: {error:#}");
        ExitCode::FAILURE
    })
}

fn execute(cli: &Cli) -> Result<ExitCode> {
    // qemu runs elsewhere.
    let dir = std::path::absolute(&cli.dir)?;
    let (spec, system) = (|| Spec::read(&cli.machines), |debian| System::provide(&dir, debian, &cli.mirror));
    match &cli.command {
        Command::Cluster(args) => spec().and_then(|spec| make_cluster(cli, &spec, &system(spec.debian)?, args, &dir)),
        Command::Ssh { machine, command } => run_on(Cluster::attach(&spec()?)?.machine(machine)?, command),
        Command::Compare { options } => spec().and_then(|spec| compare(cli, &spec, &system(spec.debian)?, options, &dir)),
        Command::Box { provider } => {
            let system = system(spec()?.debian)?;
            for provider in provider.as_ref().map_or(Provider::value_variants(), std::slice::from_ref) {
                println!("machines: {}", boxes::provide(&system, *provider)?.display());
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Disk { debian } => system((*debian).try_into().map_err(anyhow::Error::msg)?).map(|_| ExitCode::SUCCESS),
    }
}

fn make_cluster(cli: &Cli, spec: &Spec, system: &System, args: &ClusterArgs, dir: &Path) -> Result<ExitCode> {
    let started = Instant::now();
    let packages = Cluster::packages(&cli.packages)?;
    let (cluster, is_kept) = match Cluster::attach(spec) {
        Ok(cluster) => (cluster, true),
        Err(_) => (Cluster::start(spec, system, args.keep)?, args.keep),
    };
    cluster.provision(&packages, &dir.join("provision.log"))?;
    print!("{}", cluster.home().run("mosixctl status")?);
    println!("machines: {} nodes after {} s", spec.machines.len(), started.elapsed().as_secs());
    if is_kept {
        println!("To log in: cargo xtask vm ssh {}. To end all: cargo xtask lab --id machines down", cluster.home().name());
    }
    if args.keep {
        return Ok(ExitCode::SUCCESS);
    }
    if args.maintenance {
        let wrong = maintenance::run(&cluster)?;
        println!("machines: {wrong} jobs went wrong; {} s in all", started.elapsed().as_secs());
        return Ok(ExitCode::from(u8::from(wrong > 0)));
    }
    let events: Vec<Event> = match (args.events.is_empty(), args.quick) {
        (false, _) => args.events.clone(),
        (true, true) => EVENTS[..1].to_vec(),
        (true, false) => EVENTS.to_vec(),
    };
    let mut jobs = Jobs::start(cluster.home())?;
    println!("result | event | machine | jobs away | right | lost and reported | wrong");
    let mut lines = Vec::new();
    for event in &events {
        lines.extend(event.run(&cluster, &mut jobs)?);
    }
    lines.push(events::end(&cluster, jobs)?);
    let failed = lines.iter().filter(|line| !line.is_good()).count();
    println!("machines: {failed} lines failed; {} s in all", started.elapsed().as_secs());
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn compare(cli: &Cli, spec: &Spec, system: &System, options: &[String], dir: &Path) -> Result<ExitCode> {
    let packages = Cluster::packages(&cli.packages)?;
    println!("machines: waiting for {} machines; new ones take minutes each", spec.machines.len());
    let cluster = Cluster::attach(spec).or_else(|_| Cluster::start(spec, system, false))?;
    cluster.provision(&packages, &dir.join("provision.log"))?;
    print!("{}", cluster.home().run("mosixctl status")?);
    let code = run_on(cluster.home(), &[&["pvm-bench hosts --out comparison".to_owned()], options].concat())?;
    if code == ExitCode::SUCCESS {
        let out = mosix_lab::default_run_dir().join("results/machines");
        for name in ["table.txt", "figure.svg", "result.json"] {
            let text = cluster.home().run(&format!("cat comparison/{name}"))?;
            let written = std::fs::create_dir_all(&out).and_then(|()| std::fs::write(out.join(name), text));
            written.with_context(|| format!("cannot write {name} in {}", out.display()))?;
            println!("On this host: {}", out.join(name).display());
        }
    }
    Ok(code)
}

/// Runs a command, or else a shell, with this program's streams.
fn run_on(machine: &Machine, command: &[String]) -> Result<ExitCode> {
    let mut argv = machine.ssh();
    if command.is_empty() {
        argv.insert(1, "-t".into());
    }
    argv.extend(command.iter().map(Into::into));
    let status = machine.node().spawn(Exec::new(argv).throttled(false).inherit_streams()?)?.wait()?;
    Ok(ExitCode::from(status.code().or(status.signal().map(|signal| 128 + signal)).and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
}
