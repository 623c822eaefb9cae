//! `cargo xtask vm`: virtual machines with plain qemu. `cluster`, `ssh` and `box` are those of `vagrant/` ([`machines`]).
//!
//! Without one of them: the tests of what depends on the kernel most, the probe and the copying of memory, on Debian's kernels, each in a small virtual machine.
//! A kernel below the floor must be recognized as such, and the probe must still measure there.
//!
//! The kernel comes from Debian's package, qemu from the system or its packages (see [`fetch`]), and the machine is its kernel and
//! one archive in memory ([`image`]): the test programs, the few programs that they start, and the libraries of all of them. A script in it
//! runs the tests and writes to the serial console, which is all that comes back ([`console`]).
//!
//! qemu interprets every instruction (TCG): `/dev/kvm` may be there and yet not run these kernels. So the machines are slow, and
//! tell whether something works, never how long it takes.

mod archive;
mod console;
mod fetch;
mod host;
mod image;
mod machines;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::steplog::output_of;
use crate::workspace::Workspace;
use fetch::Kernel;

/// A machine that prints nothing for so long hangs. The whole run may take longer on a slow host.
const PATIENCE: Duration = Duration::from_secs(1800);
const MEMORY_MIB: u32 = 2048;
/// A panic reboots, which ends qemu. In a ramfs programs are files; in a tmpfs, the default, they would count as shared memory.
const COMMAND_LINE: &str = "console=ttyS0 quiet panic=-1 mitigations=off rcupdate.rcu_cpu_stall_suppress=1 rootfstype=ramfs";

/// Arguments of the run.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Vm {
    #[command(subcommand)]
    machines: Option<machines::Task>,
    /// Only this kernel, e.g. 6.12
    #[arg(long, value_name = "VERSION")]
    kernel: Option<String>,
    /// Only tests whose name contains this
    #[arg(value_name = "PATTERN")]
    only: Option<String>,
}

/// Runs the tests on each kernel and prints a line for each; exit code 1 if any failed. What cannot be had is `skipped: why`.
pub(crate) fn run(workspace: &Workspace, arguments: &Vm) -> Result<ExitCode> {
    if let Some(task) = &arguments.machines {
        return machines::run(workspace, task);
    }
    let wanted = |kernel: &&Kernel| arguments.kernel.as_deref().is_none_or(|version| version == kernel.version);
    let kernels: Vec<&Kernel> = fetch::KERNELS.iter().filter(wanted).collect();
    if kernels.is_empty() {
        bail!("there are kernels {} to choose from", fetch::KERNELS.map(|kernel| kernel.version).join(" and "));
    }
    let qemu = match fetch::qemu(workspace) {
        Ok(qemu) => qemu,
        Err(why) => {
            println!("skipped: no qemu: {why:#}");
            return Ok(ExitCode::SUCCESS);
        }
    };
    let dir = workspace.target().join("xtask/vm");
    fs::create_dir_all(&dir).with_context(|| format!("cannot make the folder {}", dir.display()))?;
    let initramfs = dir.join("initramfs");
    let mut failed = false;
    for kernel in kernels {
        let packages = if kernel.meets_floor { PACKAGES } else { PACKAGES_BELOW_FLOOR };
        image::write(&initramfs, &build_tests(workspace, packages, arguments.only.as_deref())?)?;
        match fetch::kernel(workspace, kernel) {
            Ok(image) => failed |= !run_on(&qemu, &image, &initramfs, &dir.join(format!("{}.log", kernel.version)), kernel)?,
            Err(why) => println!("Linux {}: skipped: its kernel cannot be had: {why:#}", kernel.version),
        }
    }
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// A package, its integration test, and what must be in the names of the tests unless others are asked for.
type Package = (&'static str, &'static str, &'static str);

/// Of the ways to find changed memory the one by soft-dirty bits is what these kernels have and the machine on which this is developed has not;
/// all would take an hour.
const PACKAGES: &[Package] = &[("mosix-sys", "sys", "kernel::"), ("mosix-probe", "live", ""), ("mosix-pages", "pages", "soft_dirty")];
const PACKAGES_BELOW_FLOOR: &[Package] = &[("mosix-sys", "sys", "kernel::"), ("mosix-probe", "live", "counters::")];

/// What cargo has made.
#[derive(Debug, Default)]
struct Built {
    /// Test programs, and what must be in the names of their tests.
    tests: Vec<(PathBuf, String)>,
    /// Programs that the tests start, by these paths.
    helpers: Vec<PathBuf>,
}

/// The test program that rebuilds the BPF object has nothing to do with the kernel.
fn build_tests(workspace: &Workspace, packages: &[Package], only: Option<&str>) -> Result<Built> {
    let mut built = Built::default();
    for &(package, target, usual) in packages {
        let mut cargo = workspace.cargo();
        cargo.args(["test", "--quiet", "--package", package, "--lib", "--test", target, "--no-run", "--message-format", "json"]);
        let (tests, helpers) = executables(&output_of(&mut cargo).context("the tests could not be built")?);
        if tests.is_empty() {
            bail!("cargo built no test programs of {package}");
        }
        built.tests.extend(tests.into_iter().map(|test| (test, only.unwrap_or(usual).to_owned())));
        built.helpers.extend(helpers);
    }
    Ok(built)
}

/// The paths in cargo's messages, one of which is a line: of test programs and of others.
fn executables(messages: &str) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let path = |line: &str| Some(PathBuf::from(line.split_once("\"executable\":\"")?.1.split_once('"')?.0));
    let (tests, helpers): (Vec<&str>, Vec<&str>) = messages.lines().partition(|line| line.contains("\"test\":true},\"features\""));
    (tests.into_iter().filter_map(path).collect(), helpers.into_iter().filter_map(path).collect())
}

/// Boots a kernel, waits for its end and prints what came out. `false`: something failed.
fn run_on(qemu: &Path, image: &Path, initramfs: &Path, log: &Path, kernel: &Kernel) -> Result<bool> {
    let started = Instant::now();
    let output = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
    let mut machine = Machine(boot(qemu, image, initramfs).stdout(output).spawn().context("cannot start qemu")?);
    let ended = machine.wait(log)?;
    let text = String::from_utf8_lossy(&fs::read(log).with_context(|| format!("cannot read {}", log.display()))?).into_owned();
    let mut report = console::read(&text);
    if !ended {
        report.broken = Some(format!("it printed nothing for {} minutes", PATIENCE.as_secs() / 60));
    }
    report.counts.reasons.iter().for_each(|reason| println!("Linux {}: skipped: {reason}", kernel.version));
    report.failures.iter().for_each(|name| println!("Linux {}: FAILED: {name}", kernel.version));
    if let Some(why) = &report.broken {
        println!("Linux {}: BROKEN: {why}", kernel.version);
    }
    let counts = &report.counts;
    let (release, seconds) = (report.release.as_deref().unwrap_or(kernel.version), started.elapsed().as_secs());
    println!("Linux {release}: {} passed, {} failed, {} skipped ({seconds} s)", counts.passed, counts.failed, counts.skipped);
    let good = counts.failed == 0 && report.broken.is_none();
    if !good {
        println!("its console: {}", log.display());
    }
    Ok(good)
}

fn boot(qemu: &Path, image: &Path, initramfs: &Path) -> Command {
    let mut command = Command::new(qemu);
    // One CPU: with more, a host that is busy makes the guest wait for CPUs that do not run, for seconds.
    command.args(["-accel", "tcg", "-cpu", "max", "-smp", "1", "-m", &MEMORY_MIB.to_string()]);
    command.args(["-nodefaults", "-no-user-config", "-display", "none", "-serial", "stdio", "-no-reboot"]);
    command.arg("-kernel").arg(image).arg("-initrd").arg(initramfs);
    command.args(["-append", COMMAND_LINE]);
    command.stdin(Stdio::null());
    command
}

/// A running qemu; it does not outlive us.
struct Machine(Child);

impl Machine {
    /// Waits for the end of the machine whose console is `log`. `false`: it hangs.
    fn wait(&mut self, log: &Path) -> Result<bool> {
        let silence = || fs::metadata(log).and_then(|log| log.modified()).map(|last| last.elapsed().unwrap_or_default());
        while silence().with_context(|| format!("cannot read {}", log.display()))? < PATIENCE {
            if let Some(status) = self.0.try_wait().context("cannot wait for qemu")? {
                if !status.success() {
                    bail!("qemu failed ({status}): its messages above say why");
                }
                return Ok(true);
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(false)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ended_already = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_programs_are_found_in_cargos_messages() {
        let messages = "{\"reason\":\"compiler-artifact\",\"executable\":null}\n\
                        {\"reason\":\"compiler-artifact\",\"profile\":{\"test\":true},\"features\":[],\"executable\":\"/t/debug/deps/live-1\",\"fresh\":true}\n\
                        {\"reason\":\"compiler-artifact\",\"profile\":{\"test\":false},\"features\":[],\"executable\":\"/t/debug/victim\",\"fresh\":true}\n\
                        {\"reason\":\"build-finished\",\"success\":true}\n";
        assert_eq!(executables(messages), (vec!["/t/debug/deps/live-1".into()], vec!["/t/debug/victim".into()]));
    }
}
