//! The command line: the paper's experiments on this machine, and Table 1 on several.

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use mosix_lab::Link;

use crate::burst::{self, BurstArgs};
use crate::channels::{self, ChannelsArgs};
use crate::compile::{self, CompileArgs};
use crate::differential::{self, command::DifferentialArgs};
use crate::files::{self, FilesArgs};
use crate::harm::pools::{self, PoolsArgs};
use crate::harm::{self, HarmArgs};
use crate::idle::{self, IdleArgs};
use crate::migrate;
use crate::migrate::command::MigrateArgs;
use crate::migrate::copy_end::{self, CopyEndArgs};
use crate::paths::{self, PathsArgs};
use crate::report::{self, ReportArgs};
use crate::services;
use crate::services::client::{self, ClientArgs};
use crate::services::command::ServicesArgs;
use crate::services::typist::{self, TypistArgs};
use crate::sim::{self, SimArgs};
use crate::soak::{self, command::SoakArgs};
use crate::sqlite::{self, SqliteArgs};
use crate::study::{self, args::StudyArgs};
use crate::suites::{self, command::SuitesArgs};
use crate::table1::{self, command::Table1Args};
use crate::up::{self, UpArgs};
use crate::zdtm::{self, command::ZdtmArgs};

const EXIT_CODES: &str = "Exit codes: 0 done, 1 failed (standard error says why), 2 wrong usage.";

/// Static placement by PVM against live balancing, on a lab of workstations or on real machines.
#[derive(Debug, Parser)]
#[command(name = "pvm-bench", version = mosix_api::release!(), after_help = EXIT_CODES)]
struct Cli {
    #[arg(long, global = true, help = Link::HELP)]
    link: Option<Link>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// All experiments of the paper, and one page with figures that compares them
    Report(ReportArgs),
    /// The paper's Table 1: K identical processes of 300 s on 16 workstations
    Table1(Table1Args),
    Hosts(crate::hosts::command::HostsArgs),
    /// The paper's Figure 2: processes of random lengths
    Fig2(StudyArgs),
    /// The paper's Figure 3: identical processes beside those of other users
    Fig3(StudyArgs),
    /// Workstations of two speeds: 4 of 16 are three times slower
    Hetero(StudyArgs),
    /// The paper's Table 2: messages in a ring over one shared wire, by PVM's two routes and by plain sockets
    Table2(StudyArgs),
    /// Messages between two processes of one home by pipe, Unix socket and loopback, wherever they are
    Ipc(StudyArgs),
    /// The same work started by OpenMPI, GNU parallel and make, alone and with migration
    Compare(StudyArgs),
    /// A cluster to look around in
    Up(UpArgs),
    /// What the daemons of an idle cluster cost
    Idle(IdleArgs),
    /// How long a process stands still when it is moved, as it sees it itself; beside it plain CRIU
    Migrate(MigrateArgs),
    /// Many moves under load: is anything lost, doubled, damaged or left behind?
    Soak(SoakArgs),
    /// Round trips and throughput to a server that has moved: by way of its home, and directly; beside one that stays
    Paths(PathsArgs),
    /// A real C project built by `make -j16` in one workstation: who spreads its compilers best?
    Compile(CompileArgs),
    /// Ordinary jobs, three at a time on one workstation, with balancing off and on: is any of them slower?
    Harm(HarmArgs),
    Gains(harm::gains::GainsArgs),
    Pages(crate::pages::PagesArgs),
    Pools(PoolsArgs),
    Burst(BurstArgs),
    /// Round trips and throughput over pipes and Unix sockets between two processes of one home, of which none, one or both are away
    Channels(ChannelsArgs),
    Echo(crate::echo::EchoArgs),
    Paging(crate::paging::PagingArgs),
    Files(FilesArgs),
    Sqlite(SqliteArgs),
    /// Random programs on files, mappings, locks, pipes and sockets: do moves change any result?
    Differential(DifferentialArgs),
    /// CRIU's own tests, moved; beside it CRIU alone
    Zdtm(ZdtmArgs),
    /// Test suites of others (CPython's, stress-ng), run by programs that are moved all the time
    Suites(SuitesArgs),
    /// Well-known servers and clients (redis, nginx, curl and others) that are moved while they are used
    Services(ServicesArgs),
    /// Simulates a cluster of any size, with the daemon's own policy
    Sim(SimArgs),
    /// What `migrate` runs inside its nodes
    #[command(hide = true)]
    CopyEnd(CopyEndArgs),
    /// What `services` runs beside well-known clients
    #[command(hide = true)]
    ServiceClient(ClientArgs),
    /// What `services` runs at a terminal
    #[command(hide = true)]
    ServiceTypist(TypistArgs),
}

/// The command line's definition, from which manual pages are made (`examples/bench-manual.rs`).
pub fn definition() -> clap::Command {
    Cli::command().mut_subcommands(|command| command.after_help(EXIT_CODES))
}

/// The program.
pub fn main() -> ExitCode {
    let Cli { link, command } = Cli::parse();
    link.into_iter().for_each(Link::choose);
    if let Ok(Some(link)) = Link::chosen() {
        eprintln!("links of the lab: {link}");
    }
    let result = match command {
        Command::Hosts(_) | Command::Sim(_) if link.is_some() => Err(anyhow::anyhow!("--link is for labs, and this command starts none")),
        Command::Hosts(args) => crate::hosts::command::command(&args),
        Command::Report(args) => report::command(&args).map_err(anyhow::Error::from),
        Command::Table1(args) => table1::command::command(args),
        Command::Fig2(args) => study::command("fig2", &args).map_err(anyhow::Error::from),
        Command::Fig3(args) => study::command("fig3", &args).map_err(anyhow::Error::from),
        Command::Hetero(args) => study::command("hetero", &args).map_err(anyhow::Error::from),
        Command::Table2(args) => study::command("table2", &args).map_err(anyhow::Error::from),
        Command::Ipc(args) => study::command("ipc", &args).map_err(anyhow::Error::from),
        Command::Compare(args) => study::command("compare", &args).map_err(anyhow::Error::from),
        Command::Up(args) => up::command(args).map_err(anyhow::Error::from),
        Command::Idle(args) => idle::command(args).map_err(anyhow::Error::from),
        Command::Migrate(args) => migrate::command::command(&args).map_err(anyhow::Error::from),
        Command::Soak(args) => soak::command::command(&args).map_err(anyhow::Error::from),
        Command::Paths(args) => paths::command(&args).map_err(anyhow::Error::from),
        Command::Compile(args) => compile::command(&args).map_err(anyhow::Error::from),
        Command::Harm(args) => harm::command(&args).map_err(anyhow::Error::from),
        Command::Gains(args) => harm::gains::command(&args),
        Command::Pages(args) => crate::pages::command(&args),
        Command::Pools(args) => pools::command(&args).map_err(anyhow::Error::from),
        Command::Burst(args) => burst::command(&args).map_err(anyhow::Error::from),
        Command::Channels(args) => channels::command(&args).map_err(anyhow::Error::from),
        Command::Files(args) => files::command(&args).map_err(anyhow::Error::from),
        Command::Sqlite(args) => sqlite::command(&args).map_err(anyhow::Error::from),
        Command::Differential(args) => differential::command::command(args).map_err(anyhow::Error::from),
        Command::Zdtm(args) => zdtm::command::command(&args).map_err(anyhow::Error::from),
        Command::Suites(args) => suites::command::command(&args).map_err(anyhow::Error::from),
        Command::Services(args) => services::command::command(&args).map_err(anyhow::Error::from),
        Command::Echo(args) => crate::echo::command(&args),
        Command::Paging(args) => crate::paging::command(&args),
        Command::Sim(args) => sim::command(&args),
        Command::CopyEnd(args) => return copy_end::run(&args),
        Command::ServiceClient(args) => return client::run(&args),
        Command::ServiceTypist(args) => return typist::run(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("pvm-bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}
