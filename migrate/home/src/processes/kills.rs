//! Sends a guest's signals to processes outside the guest.
//!
//! A stub makes each call, so the receiver sees the sender's PID, and a holder can send nothing that the process could not when it left.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_model::NodeId;
use mosix_protocol::agent::SentSignal;
use mosix_protocol::agent::kill::{Kill, KillResult, Sender, Target};
use mosix_protocol::peer::MAX_MESSAGE_BYTES;
use mosix_runtime::shared_connections::Connection;
use mosix_stub::StubError;
use mosix_sys::procfs;
use mosix_wire::frame;
use nix::unistd::{Pid, getpgid, getsid};
use tokio::task::spawn_blocking;

use crate::Home;

/// How long to retry while a stub cannot send a signal yet.
const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(5);
/// Maximum number of times that a process group is listed for SIGKILL or SIGSTOP: its members may fork until they have the signal.
const MAX_SWEEPS: usize = 8;

/// Serves the kill stream of the node `holder` until that closes it.
///
/// # Errors
/// Writing to the stream fails.
pub async fn serve(home: &Home, group: u64, holder: u32, mut stream: impl Connection) -> Result<()> {
    let origin = Origin { home, group, holder: NodeId(holder) };
    frame::write_frame(&mut stream, &true).await?;
    while let Ok(kill) = frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await {
        frame::write_frame(&mut stream, &origin.kill(&kill).await).await?;
    }
    Ok(())
}

/// The guest from which signals come.
pub(super) struct Origin<'a> {
    pub(super) home: &'a Home,
    pub(super) group: u64,
    pub(super) holder: NodeId,
}

impl Origin<'_> {
    async fn kill(&self, kill: &Kill) -> KillResult {
        match &kill.target {
            // The holder has not found this member, so it has exited, and its stub is about to.
            Target::Process(pid) if *pid <= 0 || self.is_member(*pid) => KillResult::Failed(libc::ESRCH),
            Target::Process(pid) => self.kill_process(kill, *pid).await,
            Target::Group { pgid, reached } => self.kill_group(kill, *pgid, reached.iter().copied().collect()).await,
        }
    }

    async fn kill_process(&self, kill: &Kill, pid: i32) -> KillResult {
        match check(&kill.sender, pid, kill.signo) {
            KillResult::Sent => self.send_to(kill, pid).await,
            refusal => refusal,
        }
    }

    /// Succeeds if any member gets the signal, as kill(2) does. Leaves out the processes `done`, and the guest's own.
    async fn kill_group(&self, kill: &Kill, pgid: i32, mut done: BTreeSet<i32>) -> KillResult {
        let mut result = KillResult::Failed(libc::ESRCH);
        let sweeps = if [libc::SIGKILL, libc::SIGSTOP].contains(&kill.signo) { MAX_SWEEPS } else { 1 };
        for _ in 0..sweeps {
            let all = spawn_blocking(move || members_of(pgid)).await.unwrap_or_default();
            let left: Vec<i32> = all.iter().copied().filter(|pid| !done.contains(pid) && !self.is_member(*pid)).collect();
            if left.is_empty() {
                break;
            }
            // One call reaches all at the same moment. The number -1 would mean every process.
            if pgid > 1 && left == all && all.iter().all(|pid| check(&kill.sender, *pid, kill.signo) == KillResult::Sent) {
                let sent = self.send_to(kill, -pgid).await;
                return if result == KillResult::Sent { result } else { sent };
            }
            for pid in left {
                done.insert(pid);
                match self.kill_process(kill, pid).await {
                    KillResult::Unserved => return KillResult::Unserved,
                    KillResult::Failed(libc::ESRCH) => {}
                    _ if result == KillResult::Sent => {}
                    other => result = other,
                }
            }
        }
        result
    }

    async fn send_to(&self, kill: &Kill, pid: i32) -> KillResult {
        self.send(SentSignal { sender: kill.sender.pid, pid, signo: kill.signo, value: kill.value }).await
    }

    /// Makes a stub send a signal. Retries, because the sender's body may not be a stub yet, or the stub may be stopped briefly.
    pub(super) async fn send(&self, SentSignal { sender, pid, signo, value }: SentSignal) -> KillResult {
        let begun = Instant::now();
        while begun.elapsed() < TIMEOUT {
            if let Some(stub) = self.stub_of(sender) {
                let watcher = self.home.node.watcher.clone();
                match spawn_blocking(move || watcher.send(stub, pid, signo, value)).await {
                    Ok(Ok(Ok(()))) => return KillResult::Sent,
                    Ok(Ok(Err(error))) => return KillResult::Failed(error.raw_os_error().unwrap_or(libc::EIO)),
                    Ok(Err(StubError::Stopped { .. } | StubError::Unknown { .. } | StubError::Busy)) => {}
                    _ => break,
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        tracing::warn!(sender, pid, signo, "a signal of a guest is lost: no process on this node could send it");
        KillResult::Unserved
    }

    /// Also true for the zombie children of members.
    fn is_member(&self, pid: i32) -> bool {
        let has_stub = |pid: i32| self.home.deputies.borrow().get(&pid).is_some_and(|deputy| deputy.info.borrow().group == self.group);
        has_stub(pid) || procfs::Stat::of_thread(pid, pid).is_ok_and(|stat| stat.has_exited() && stat.ppid().is_some_and(has_stub))
    }

    /// The stub of `sender`, which must be at this holder; if it has none, another stub of the group.
    fn stub_of(&self, sender: i32) -> Option<i32> {
        let deputies = self.home.deputies.borrow();
        let is_there = |pid: &i32| {
            let info = deputies.get(pid).map(|deputy| deputy.info.borrow());
            info.is_some_and(|info| info.is_stub && info.node == self.holder && (*pid == sender || info.group == self.group))
        };
        Some(sender).filter(is_there).or_else(|| deputies.keys().copied().find(is_there))
    }
}

fn members_of(pgid: i32) -> Vec<i32> {
    let is_member = |pid: &i32| getpgid(Some(Pid::from_raw(*pid))) == Ok(Pid::from_raw(pgid));
    // The ID 0 is that of the kernel's threads, and of groups outside this PID namespace.
    procfs::pids().unwrap_or_default().into_iter().filter(|pid| pgid > 0 && is_member(pid)).collect()
}

/// The permission check of kill(2). The process may have dropped privileges that its stub still has.
fn check(sender: &Sender, pid: i32, signo: i32) -> KillResult {
    let Ok(status) = procfs::leader_text(pid, "status") else { return KillResult::Failed(libc::ESRCH) };
    let real_and_saved = procfs::list::<u32>(procfs::field(&status, "Uid").unwrap_or_default()).take(3).step_by(2);
    let is_same_user = real_and_saved.into_iter().any(|uid| sender.uids.contains(&uid));
    let continues_session = signo == libc::SIGCONT && getsid(Some(Pid::from_raw(pid))) == Ok(Pid::from_raw(sender.sid));
    if sender.is_privileged || is_same_user || continues_session { KillResult::Sent } else { KillResult::Failed(libc::EPERM) }
}
