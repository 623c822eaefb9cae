//! The hosts as machines for PVM, whose first daemon runs on this one and starts the others by ssh.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use mosix_lab::Exec;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use tempfile::TempDir;

use super::shell;
use crate::machines::{Machines, Program};
use crate::row::{Conditions, HostRow};
use crate::table::Computer;
use crate::table1::{Options, TIMING};
use crate::{BenchError, Result, failed, pvm};

/// How often is looked whether a program has ended.
const TICK: Duration = Duration::from_millis(10);

/// The machines.
#[derive(Debug)]
pub(super) struct Site {
    hosts: Vec<HostRow>,
    /// Of this machine.
    address: IpAddr,
    dir: TempDir,
    /// What a CPU of the fastest host does.
    steps_per_s: f64,
    /// The variables that keep tasks to the instructions of all hosts. Their values need no quotes.
    baseline: Vec<(&'static str, String)>,
}

impl Site {
    /// This machine is the first of them. `steps_per_s`: what a CPU of the fastest one does.
    ///
    /// # Errors
    /// If one of the others has no address.
    pub(super) fn new(hosts: Vec<HostRow>, steps_per_s: f64, baseline: Vec<(&'static str, String)>) -> Result<Self> {
        let address = own_address(&hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>())?;
        // PVM makes sockets there, whose paths must be short.
        let dir = tempfile::tempdir_in("/tmp").map_err(failed("making a folder for PVM's files"))?;
        Ok(Self { hosts, address, dir, steps_per_s, baseline })
    }

    /// All CPUs.
    pub(super) fn cpus(&self) -> u32 {
        self.hosts.iter().map(|host| host.cpus).sum()
    }

    /// For the table.
    pub(super) fn computers(&self) -> Vec<Computer> {
        self.hosts.iter().zip(self.speeds()).map(|(host, speed)| Computer { cpus: host.cpus, speed }).collect()
    }

    /// Under which a table is measured.
    pub(super) fn conditions(&self, options: &Options, with_live: bool) -> Conditions {
        let mut kernels: Vec<&str> = self.hosts.iter().map(|host| host.kernel.as_str()).collect();
        kernels.sort_unstable();
        kernels.dedup();
        let side = |is_there: bool, text: &str| if is_there { text } else { "none" }.to_owned();
        Conditions {
            nodes: self.hosts.len(),
            speed: 1.0,
            relative_speeds: self.speeds(),
            quota_us: 0,
            period_us: 0,
            time_scale_s: options.scale.t_s(),
            cpus: self.cpus() as usize,
            kernel: kernels.join(", "),
            static_side: side(options.with_static, "PVM 3.4, one pvm_spawn, PvmTaskDefault, balancing off"),
            live_side: side(with_live, "the same tasks, balanced by the hosts' mosixd"),
            timing: TIMING.into(),
            repeated: Vec::new(),
            hosts: self.hosts.clone(),
        }
    }
}

impl Machines for Site {
    fn names(&self) -> Vec<&str> {
        self.hosts.iter().map(|host| host.name.as_str()).collect()
    }

    fn host_list(&self) -> String {
        self.names().join("\n").replacen('\n', &format!(" ip={}\n", self.address), 1)
    }

    /// Relative to the fastest.
    fn speeds(&self) -> Vec<f64> {
        let fastest = self.hosts.iter().map(|host| host.speed).fold(f64::MIN_POSITIVE, f64::max);
        self.hosts.iter().map(|host| host.speed / fastest).collect()
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn environment(&self) -> Vec<(&'static str, OsString)> {
        // PVM's daemons refuse to run for root without that variable. Tasks inherit from them, but ssh passes nothing on.
        let for_root = geteuid().is_root().then(|| ("PVM_ALLOW_ROOT", "1".to_owned()));
        let everywhere: Vec<_> = self.baseline.iter().cloned().chain(for_root).collect();
        let settings: String = everywhere.iter().map(|(name, value)| format!("{name}={value} ")).collect();
        let daemon = format!("env {settings}{}/lib/pvmd", pvm::root().display());
        let here = [("PVM_RSH", shell::ssh()), ("PVM_VMID", machine_id()), ("PVM_DPATH", daemon)];
        here.into_iter().chain(everywhere).map(|(name, value)| (name, value.into())).chain([("PVM_TMP", self.dir().into())]).collect()
    }

    fn start(&self, exec: Exec) -> Result<Box<dyn Program>> {
        let mut command = exec.into_command();
        let child = command.process_group(0).spawn().map_err(failed(format!("starting {:?}", command.get_program())))?;
        Ok(Box::new(Local(child)))
    }

    fn work(&self, cpu_s: f64) -> Vec<OsString> {
        vec![format!("{:.0}", cpu_s * self.steps_per_s).into(), "--steps".into()]
    }
}

/// A program on this machine, with a process group of its own. Killed when dropped.
#[derive(Debug)]
struct Local(Child);

impl Program for Local {
    fn wait_for(&mut self, patience: Option<Duration>) -> Result<Option<ExitStatus>> {
        let deadline = patience.map(|patience| Instant::now() + patience);
        loop {
            let status = self.0.try_wait().map_err(failed("waiting for a program"))?;
            if status.is_some() || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(status);
            }
            std::thread::sleep(TICK);
        }
    }

    fn kill(&mut self) -> Result<()> {
        if self.wait_for(Some(Duration::ZERO))?.is_none() {
            let group = Pid::from_raw(i32::try_from(self.0.id()).unwrap_or(i32::MAX));
            // It may have ended just now.
            let _ = killpg(group, Signal::SIGKILL);
            self.wait_for(None)?;
        }
        Ok(())
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// The address under which the others, which are called by their names, reach this machine. Its own name is no help: on Debian it means 127.0.1.1.
fn own_address(names: &[&str]) -> Result<IpAddr> {
    let bad =
        |name: &str, why: &str| BenchError::Run { what: name.to_owned(), why: format!("{why}: give its IPv4 address in /etc/hosts here") };
    let resolve = |name: &&str| {
        let mut found = (*name, 9).to_socket_addrs().map_err(|error| bad(name, &error.to_string()))?;
        found.find(SocketAddr::is_ipv4).ok_or_else(|| bad(name, "no IPv4 address, and PVM knows no other"))
    };
    let others = names.iter().skip(1).map(resolve).collect::<Result<Vec<_>>>()?;
    // Nothing is sent: the system only chooses the address from which it would be.
    let way = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect(others.as_slice())?;
        socket.local_addr()
    });
    Ok(way.map_err(failed("finding this machine's address"))?.ip())
}

/// Tells our virtual machine from others of the same user.
pub(super) fn machine_id() -> String {
    format!("pvm-bench-{}", std::process::id())
}
