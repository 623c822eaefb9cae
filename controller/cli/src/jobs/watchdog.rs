//! Passes SIGKILL from a stand-in on to its job.
//!
//! The stand-in cannot catch that signal, so it has a child, the watchdog, which reads a socket. The stand-in writes to the socket before it
//! exits in any other way: end-of-file without data means SIGKILL.
//!
//! A logout, a shutdown and the OOM killer send SIGKILL too, and the job must survive those. The watchdog shares the stand-in's user, session and
//! cgroup, so whatever kills all processes of one of these kills it before it acts. [`Circumstances`] rule out the rest.

use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, parent_id};
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_api::job_calls::IsDrained;
use mosix_api::jobs::{Action, JobRow, JobState};
use mosix_sys::procfs::{self, Stat};
use nix::libc::{SIGABRT, SIGALRM, SIGKILL, SIGPROF, SIGVTALRM, SIGXCPU, SIGXFSZ};
use nix::poll::{PollFd, PollFlags, poll};

use super::remote::Remote;
use super::terminal;
use crate::client::Client;

/// Time in which a logout or shutdown kills the watchdog or the shell, too.
const GRACE: Duration = Duration::from_secs(2);
/// An OOM kill that precedes the stand-in's death by more than this was that of another process.
const OOM_WINDOW_MS: u16 = 10_000;

/// The stand-in's end of the socket.
static SOCKET: OnceLock<UnixStream> = OnceLock::new();

/// Dismisses the watchdog when dropped.
pub(super) struct Watchdog;

impl Watchdog {
    /// Starts the watchdog of this process, which stands in for the process `root` of `job`.
    pub(super) fn start(client: &Client, job: &str, root: i32) -> Result<Self> {
        let (own, other) = UnixStream::pair()?;
        for signal in [SIGABRT, SIGALRM, SIGPROF, SIGVTALRM, SIGXCPU, SIGXFSZ] {
            signal_hook::low_level::pipe::register(signal, own.try_clone()?)?;
            signal_hook::flag::register_conditional_default(signal, Arc::new(true.into()))?;
        }
        SOCKET.get_or_init(|| own);
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--socket").arg(client.socket());
        command.args(["attach", job, &format!("--watchdog={root}"), &format!("--parent={}", parent_id())]);
        // `kill -9 %1` is for the stand-in's process group.
        command.process_group(0).current_dir("/").stdin(OwnedFd::from(other)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Self)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        dismiss();
    }
}

/// Lets the watchdog exit, if this process has one.
pub(super) fn dismiss() {
    if let Some(mut socket) = SOCKET.get() {
        // It may have been killed.
        let _ = socket.write_all(&[0]);
    }
}

/// Waits briefly until the new stand-ins of a job have their watchdogs, since the next command of a script may be `kill -9`.
pub(super) fn await_started(job: &str) {
    const TIMEOUT: Duration = Duration::from_secs(1);
    const POLL: Duration = Duration::from_millis(5);
    let started = Instant::now();
    for (_, pid) in super::attach::stand_ins().filter(|(name, _)| name == job) {
        let runs = || Stat::read(pid).is_ok_and(|stat| stat.state() != 'T' && !stat.has_exited());
        // A stand-in starts its other threads after the watchdog.
        while runs() && procfs::threads(pid).is_ok_and(|threads| threads.len() == 1) && started.elapsed() < TIMEOUT {
            std::thread::sleep(POLL);
        }
    }
}

/// The state of the machine when a stand-in has been killed.
struct Circumstances {
    parent_lives: bool,
    was_out_of_memory: bool,
    /// `None` if the daemon does not answer.
    is_drained: Option<bool>,
}

impl Circumstances {
    /// The reason to think that the signal was not meant for the job.
    fn doubt(&self) -> Option<&'static str> {
        match self {
            Self { parent_lives: false, .. } => Some("its shell has exited, too"),
            Self { was_out_of_memory: true, .. } => Some("the signal may have come from the OOM killer"),
            Self { is_drained: Some(true) | None, .. } => Some("this node may be shutting down"),
            Self { is_drained: Some(false), .. } => None,
        }
    }
}

/// The watchdog's program. `parent` is that of the stand-in.
pub(super) fn run(client: &Client, mut job: Remote, root: i32, parent: i32) -> Result<()> {
    let parent_started = start_time(parent);
    let mut socket = std::io::stdin();
    let mut earlier_oom_kills = oom_kills();
    loop {
        let count = oom_kills();
        if poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], OOM_WINDOW_MS / 2)? > 0 {
            break;
        }
        earlier_oom_kills = count;
    }
    if socket.read(&mut [0])? > 0 {
        return Ok(());
    }
    for pause in [Duration::ZERO, GRACE] {
        std::thread::sleep(pause);
        let circumstances = Circumstances {
            is_drained: client.invoke(None, &IsDrained).ok(),
            parent_lives: parent_started.is_some() && start_time(parent) == parent_started,
            was_out_of_memory: oom_kills() != earlier_oom_kills,
        };
        if let Some(doubt) = circumstances.doubt() {
            terminal::announce(&format!("job {0} was not killed, because {doubt}: `mosixctl kill -9 {0}` ends it", job.name));
            return Ok(());
        }
    }
    job.exists = true;
    kill(&mut job, root)
}

/// The other commands of a pipeline run on, as they would have in the shell. The last one takes all remaining processes with it.
fn kill(job: &mut Remote, root: i32) -> Result<()> {
    let has_exited = |row: &JobRow| row.statuses.contains_key(&root.to_string());
    if has_exited(&job.wait_until(|row| row.state != JobState::Moving)?) {
        return Ok(());
    }
    job.insist(&Action::Signal { number: SIGKILL, root: Some(root) })?;
    let row = job.wait_until(has_exited)?;
    if row.status.is_some() && row.pid.is_some() {
        job.insist(&Action::Signal { number: SIGKILL, root: None })?;
    }
    Ok(())
}

/// `None` if the process has exited.
fn start_time(pid: i32) -> Option<u64> {
    Stat::read(pid).ok().filter(|stat| !stat.has_exited())?.start_ticks()
}

fn oom_kills() -> Option<u64> {
    std::fs::read_to_string("/proc/vmstat").ok()?.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_doubt_spares_the_job() {
        let calm = Circumstances { parent_lives: true, was_out_of_memory: false, is_drained: Some(false) };
        assert_eq!(calm.doubt(), None);
        assert!(Circumstances { parent_lives: false, ..calm }.doubt().is_some());
        assert!(Circumstances { was_out_of_memory: true, ..calm }.doubt().is_some());
        assert!(Circumstances { is_drained: Some(true), ..calm }.doubt().is_some());
        assert!(Circumstances { is_drained: None, ..calm }.doubt().is_some());
    }
}
