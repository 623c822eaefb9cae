//! The agent's first process: creates the guest's namespaces and waits for their PID 1.

use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result};
use mosix_protocol::agent::{Setup, Site, Trees};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

use crate::files::Home;
use crate::migration::{clocks, split};
use crate::sys::{self, Fork};
use crate::{container, init, network, recall};

/// Sent by the kernel when the shim's main thread, which has started this process, ends.
const SHIM_ENDED: Signal = Signal::SIGUSR2;

/// Starts pid 1 of the guest's namespaces and waits for it.
pub(crate) fn start(control: UnixStream, home: Home, setup: Setup, trees: Trees, site: Option<Site>) -> Result<()> {
    if let Some(spec) = &setup.part {
        return split::start(control, &setup, spec);
    }
    sys::forget_keys();
    clocks::set(setup.clocks).context("cannot set the guest's clocks")?;
    let network = File::open("/proc/self/ns/net").context("this node's network namespace")?;
    let surroundings = recall::Surroundings { site, network };
    let container = container::Parts::of(&setup, surroundings.is_home())?;
    network::enter_namespace(&setup)?;
    match sys::clone_into_namespaces(surroundings.is_home()).context("cannot create the guest's namespaces")? {
        Fork::Child => {
            let code = match init::run(control, home, setup, trees, surroundings, container) {
                Ok(()) => 0,
                Err(error) => {
                    eprintln!("mosix-agent: {error:#}");
                    1
                }
            };
            std::process::exit(code)
        }
        Fork::Parent(pid) => {
            let socket = control.as_raw_fd();
            drop((control, home, container));
            wait_for_init(pid, socket).context("waiting for the guest's init")
        }
    }
}

/// Shuts init's control `socket` down if the shim is killed meanwhile. A thread of the shim that waits for a served file outlives SIGKILL, and keeps the
/// shim's sockets open; only the end of the file server ends that wait.
fn wait_for_init(init: Pid, socket: RawFd) -> Result<()> {
    let signals = SigSet::from_iter([Signal::SIGCHLD, SHIM_ENDED]);
    signals.thread_block()?;
    set_pdeathsig(SHIM_ENDED)?;
    while waitpid(init, Some(WaitPidFlag::WNOHANG))? == WaitStatus::StillAlive {
        if signals.wait()? == SHIM_ENDED
            && let Ok(socket) = mosix_sys::sys::fd_of(init.as_raw(), socket)
        {
            rustix::net::shutdown(socket, rustix::net::Shutdown::Both)?;
        }
    }
    Ok(())
}
