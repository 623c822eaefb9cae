//! Information about a local process from `/proc`.

use mosix_api::stored::node::Process;
use mosix_sys::procfs::{Stat, number, text};

/// Length of a clock tick, the unit of times in `/proc`.
const TICK_NS: u64 = 10_000_000;
/// The process that currently has this pid.
pub fn with_pid(pid: i32) -> Option<Process> {
    let stat = Stat::read(pid).ok()?;
    Some(Process { pid: pid.unsigned_abs(), started_ns: stat.start_ticks()? * TICK_NS, name: stat.name().to_owned() })
}

/// Whether the process still exists and is not a zombie.
pub fn lives(process: &Process) -> bool {
    let pid = process.pid.cast_signed();
    with_pid(pid).as_ref() == Some(process) && Stat::read(pid).is_ok_and(|stat| !stat.has_exited())
}

/// CPU time of a process and of its children that have ended, in seconds.
pub fn cpu_s(pid: i32) -> Option<f64> {
    let stat = Stat::read(pid).ok()?;
    let ticks: u64 = [stat.user_ticks(), stat.system_ticks(), stat.child_user_ticks(), stat.child_system_ticks()].iter().flatten().sum();
    Some(ticks as f64 / nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).ok()?? as f64)
}

/// Real user ID of a process.
pub fn uid(pid: i32) -> Option<u32> {
    use std::os::unix::fs::MetadataExt;
    let real = number(&text(pid, "status").ok()?, "Uid");
    real.or_else(|| std::fs::metadata(format!("/proc/{pid}")).ok().map(|metadata| metadata.uid()))
}
