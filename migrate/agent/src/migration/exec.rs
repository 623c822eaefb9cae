//! Starts a placed job by execve(2) instead of CRIU. This runs in the job's parent.
//!
//! The child is traced from before its first step, and dies with this process. So it runs nothing of its program unless it is released.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, Result, anyhow, bail};
use mosix_protocol::agent::Setup;
use mosix_sys::sys::{Stop, detach, kill, resume, seize, wait};
use mosix_transfer::exec::Exec;
use nix::unistd::{Pid, setpgid};
use rustix::pipe::{PipeFlags, pipe_with};

use crate::files::Replacements;
use crate::recall::program;
use crate::sys::{self, Fork};

/// A child that is stopped before the first instruction of its program. Dropping this kills it.
pub(crate) struct Stopped {
    pid: i32,
}

impl Stopped {
    /// `group` is the child's process group, if that is neither the caller's nor its own.
    pub(crate) fn start(setup: &Setup, exec: &Exec, ends: &Replacements, group: Option<i32>) -> Result<Self> {
        let ((permission, permit), (failure, report)) = (pipe_with(PipeFlags::CLOEXEC)?, pipe_with(PipeFlags::CLOEXEC)?);
        if let Fork::Child = sys::fork_as(setup.pid).with_context(|| format!("cannot create a process with PID {}", setup.pid))? {
            drop((permit, failure));
            run_child(setup, exec, ends, (setup.pgid == setup.pid).then_some(setup.pid).or(group), permission, report);
        }
        drop((permission, report));
        let child = Self { pid: setup.pid };
        // The calls that its filter holds before execve(2) are ours.
        seize(child.pid, libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_TRACESECCOMP | libc::PTRACE_O_EXITKILL)
            .context("cannot trace the new process")?;
        File::from(permit).write_all(&[0])?;
        loop {
            match wait(child.pid, true)? {
                Some((_, Stop::Event { event: libc::PTRACE_EVENT_EXEC, .. })) => {
                    exec.verify(child.pid)?;
                    return program::set_breakpoints(child.pid, setup.images_dir.as_ref()).map(|()| child);
                }
                Some((_, Stop::Ended(_))) | None => break,
                Some((_, Stop::Signal(signal))) => bail!("the new process got signal {signal} before its program had started"),
                Some(_) => resume(child.pid, 0)?,
            }
        }
        // It is reaped.
        std::mem::forget(child);
        let mut why = String::new();
        File::from(failure).read_to_string(&mut why)?;
        Err(anyhow!(if why.is_empty() { "the new process was killed".into() } else { why }))
    }

    /// Lets the program run when it is thawed.
    pub(crate) fn release(self) -> Result<()> {
        detach(self.pid, 0).context("cannot release the new process")?;
        std::mem::forget(self);
        Ok(())
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        if kill(self.pid, libc::SIGKILL).is_ok() {
            while wait(self.pid, true).is_ok_and(|stop| !matches!(stop, Some((_, Stop::Ended(_))) | None)) {}
        }
    }
}

fn run_child(setup: &Setup, exec: &Exec, ends: &Replacements, group: Option<i32>, permission: OwnedFd, mut report: OwnedFd) -> ! {
    let become_program = || {
        File::from(permission).read_exact(&mut [0])?;
        if let Some(group) = group {
            setpgid(Pid::from_raw(0), Pid::from_raw(group)).with_context(|| format!("cannot join the process group {group}"))?;
        }
        let borrowed: Vec<_> = ends.iter().map(|(key, end)| (key.clone(), end.as_fd())).collect();
        exec.become_program(&borrowed, &mut report, || program::install(setup.images_dir.as_ref()))
    };
    let Err(error) = become_program();
    // The parent reports a failure without a text, too.
    let _ = File::from(report).write_all(format!("{error:#}").as_bytes());
    std::process::exit(1)
}
