//! Starts a [session shim](crate::session_shim) inside the namespaces of a resumed job. There it sees the job's PIDs as the job does, and moves it
//! like any other process; `mosixd` translates the PIDs in its messages.
//!
//! The shim has the same PID inside and outside, because its sockets and groups are named after it. Its parent is the node's init, so no keeper
//! waits for it. The kernel kills it when the namespace's PID 1 exits.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, bail};
use mosix_transfer::follow::OWN_PROGRAM;
use nix::libc;
use nix::sched::{CloneFlags, setns};

/// Maximum distance between the caller's PID and the shim's.
const MAX_DISTANCE: i32 = 4096;

/// Starts the shim in the namespaces of `init`, and writes its PID to standard output. The caller must have one thread.
pub(crate) fn enter(init: i32) -> Result<()> {
    let node_proc = File::open("/proc")?;
    let directory = File::open(".")?;
    for namespace in ["pid", "mnt"].map(|kind| File::open(format!("/proc/{init}/ns/{kind}"))) {
        setns(namespace?, CloneFlags::empty())?;
    }
    // Paths in the configuration may be relative.
    nix::unistd::fchdir(directory)?;
    match fork_with_common_pid()? {
        0 => {
            let arguments = ["--session", &init.to_string(), "--in-job"];
            Err(Command::new(OWN_PROGRAM).arg0("mosix-shim").args(arguments).stdout(node_proc).exec().into())
        }
        shim => Ok(writeln!(io::stdout(), "{shim}")?),
    }
}

/// As fork(2), with a PID that is free both in the caller's namespace and in that for its children.
fn fork_with_common_pid() -> Result<i32> {
    let own = std::process::id().cast_signed();
    for pid in (own + 1..own + MAX_DISTANCE).chain(own - MAX_DISTANCE..own) {
        match fork_as([pid; 2]) {
            // The PID is in use, or out of range.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::EINVAL)) => {}
            result => return result.context("clone3"),
        }
    }
    bail!("no PID near {own} is free")
}

fn fork_as(pids: [i32; 2]) -> io::Result<i32> {
    // SAFETY: the structure has only integers, and zero is the default of each.
    let mut arguments: libc::clone_args = unsafe { std::mem::zeroed() };
    arguments.exit_signal = libc::SIGCHLD as u64;
    arguments.set_tid = pids.as_ptr() as u64;
    arguments.set_tid_size = pids.len() as u64;
    // SAFETY: `arguments` and `pids` outlive the call. The child gets a copy of the memory of a process with one thread, so no lock is held in it.
    match unsafe { libc::syscall(libc::SYS_clone3, &raw const arguments, size_of_val(&arguments)) } {
        -1 => Err(io::Error::last_os_error()),
        pid => Ok(pid as i32),
    }
}
