//! Tells the keeper of a job that one of its processes is lost, so that it can start the job again.

use rustix::process::{Pid, Signal, kill_process};

use crate::procfs::{self, Stat};

/// Name of a keeper's process.
pub const NAME: &str = "mosix-keeper";
/// The signal. Every keeper blocks it.
pub const LOSS: i32 = libc::SIGUSR1;
/// Maximum number of ancestors that are examined.
const MAX_DEPTH: usize = 4096;

/// Signals the keeper above this process, if there is one. Must precede the end of the process.
pub fn report_loss(pid: i32) {
    let is_keeper = |pid: &i32| {
        let is_root = || procfs::leader_text(*pid, "status").is_ok_and(|status| procfs::number(&status, "Uid") == Some(0));
        Stat::read(*pid).is_ok_and(|stat| stat.name() == NAME) && is_root()
    };
    let mut ancestors = std::iter::successors(Some(pid), |pid| Stat::read(*pid).ok()?.ppid()).skip(1).take(MAX_DEPTH);
    if let Some((keeper, signal)) = ancestors.find(is_keeper).and_then(Pid::from_raw).zip(Signal::from_named_raw(LOSS)) {
        // It may just have exited.
        let _ = kill_process(keeper, signal);
    }
}
