//! What a shim tells the keeper of a job, so that it can start the job again after a loss. Every keeper blocks these signals.

use crate::procfs::{self, Stat};
use crate::sys::kill;

/// Name of a keeper's process.
pub const NAME: &str = "mosix-keeper";
/// One of the job's processes is lost.
pub const LOSS: i32 = libc::SIGUSR1;
/// Processes of the job now end if the sender does. Real-time signals are queued, so the keeper can count them.
pub const CARRY: i32 = 40;
/// Takes back one [`CARRY`]. The lower number is delivered first.
pub const RELEASE: i32 = CARRY + 1;
/// Maximum number of ancestors that are examined.
const MAX_DEPTH: usize = 4096;

fn is_keeper(pid: i32) -> bool {
    let is_root = || procfs::leader_text(pid, "status").is_ok_and(|status| procfs::number(&status, "Uid") == Some(0));
    Stat::read(pid).is_ok_and(|stat| stat.name() == NAME) && is_root()
}

/// Signals the keeper above this process, if there is one, and returns its PID.
fn signal_keeper_of(pid: i32, signal: i32) -> Option<i32> {
    let mut ancestors = std::iter::successors(Some(pid), |pid| Stat::read(*pid).ok()?.ppid()).skip(1).take(MAX_DEPTH);
    ancestors.find(|pid| is_keeper(*pid)).filter(|keeper| kill(*keeper, signal).is_ok())
}

/// Signals the keeper above this process, if there is one. Must precede the end of the process.
pub fn report_loss(pid: i32) {
    signal_keeper_of(pid, LOSS);
}

/// A keeper that takes the end of this shim for a loss. A crash kills the stubs before anybody could report it. For the same reason this is
/// not released when it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Carried(i32);

impl Carried {
    /// `None` if the process has no keeper.
    pub fn announce(pid: i32) -> Option<Self> {
        signal_keeper_of(pid, CARRY).map(Self)
    }

    /// The processes have ended, or are at home again.
    pub fn release(self) {
        if is_keeper(self.0) {
            // It may just have exited.
            let _ = kill(self.0, RELEASE);
        }
    }
}
