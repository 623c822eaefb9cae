//! Stopping a CRIU that dumps.
//!
//! It has the processes run some code of its own, for some microseconds each time. Whoever ends it meanwhile ends them, too: nobody is left to put their registers back.

use std::time::{Duration, Instant};

use mosix_sys::procfs::{self, MapEntry, status, text, threads};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// CRIU puts the instruction for single calls at the beginning of the first program text, where no program ever is.
const PATCH_BYTES: u64 = 64;

/// Ends it at a moment at which its processes go on by themselves. Returns whether it is over: if there was no such moment within `patience` it goes on.
#[must_use]
pub fn kill_dumping(criu: i32, patience: Duration) -> bool {
    let started = Instant::now();
    let send = |signal| kill(Pid::from_raw(criu), signal).is_ok();
    let stands_still = || status(criu).map_or(true, |status| matches!(status.state, 'T' | 't' | 'Z' | 'X'));
    while started.elapsed() < patience {
        if !send(Signal::SIGSTOP) {
            return true;
        }
        while !stands_still() && started.elapsed() < patience {
            std::thread::sleep(Duration::from_micros(20));
        }
        let all = procfs::pids().unwrap_or_default();
        let is_traced = |pid: &i32| status(*pid).is_ok_and(|status| status.tracer == criu);
        // What is seen of them holds only as long as it stands still.
        if stands_still() && !all.is_empty() && all.into_iter().filter(is_traced).all(are_themselves) {
            send(Signal::SIGKILL);
            return true;
        }
        send(Signal::SIGCONT);
        std::thread::sleep(Duration::from_micros(500));
    }
    false
}

/// Whether a traced process would go on by itself, with all its threads.
fn are_themselves(pid: i32) -> bool {
    threads(pid).is_ok_and(|threads| threads.into_iter().all(|tid| is_itself(tid, tid == pid)))
}

/// It is in its own code; or it leads, and waits in CRIU's for orders, which notices that nobody gives any more.
fn is_itself(pid: i32, leads: bool) -> bool {
    let hex = |text: &str| u64::from_str_radix(text.trim_start_matches("0x"), 16).ok();
    // It says "running" of one that does.
    let call = text(pid, "syscall").unwrap_or_default();
    let Some(at) = call.split_ascii_whitespace().last().and_then(hex) else { return false };
    let maps = text(pid, "maps").unwrap_or_default();
    let is_text = |entry: &MapEntry<'_>| matches!(entry.permissions, "r-xp" | "rwxp" | "r-xs");
    let mut texts = procfs::maps(&maps).filter(is_text).filter_map(|entry| Some((entry.addresses()?, entry.name.contains("CRIUMFD"))));
    match texts.find(|(range, _)| range.contains(&at)) {
        Some((_, true)) => leads && status(pid).is_ok_and(|status| status.state != 't'),
        Some((range, false)) => !(range.start..range.start + PATCH_BYTES).contains(&at),
        None => false,
    }
}
