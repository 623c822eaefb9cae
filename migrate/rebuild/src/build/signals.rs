//! Signal actions, pending signals and timers.

use std::time::Duration;

use anyhow::{Context, Result};
use mosix_criu::images::messages::Sa;
use mosix_protocol::clock::{Lead, read_ns};
use mosix_sys::procfs;
use mosix_sys::sys::SigInfo;
use nix::time::ClockId;

use super::calls::{Thread, syscall};
use crate::images::{Core, Process};

const MASK_BYTES: u64 = 8;
const INFO_BYTES: usize = size_of::<SigInfo>();
/// Linux 6.15: timer_create(2) takes the ID from its caller.
const PR_TIMER_CREATE_RESTORE_IDS: u64 = 77;
/// Most new signals that are put behind older ones. A flood of them never ends.
const MAX_REORDERED: usize = 1024;

pub(super) fn reset_action(leader: &mut Thread, signal: i32) -> Result<()> {
    let default = leader.words(&[0; 4]);
    leader.queue(syscall!(SYS_rt_sigaction, signal, default, 0, MASK_BYTES))
}

/// No call may be queued after this, since that would reset the action of SIGTRAP.
pub(super) fn set_actions(leader: &mut Thread, process: &Process) -> Result<()> {
    let status = procfs::leader_text(process.pid, "status")?;
    let not_default = procfs::hex(&status, "SigIgn").unwrap_or(!0) | procfs::hex(&status, "SigCgt").unwrap_or(!0);
    let words = |action: &Sa| [action.sigaction, action.flags, action.restorer, action.mask];
    let all =
        (1..=64).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)).zip(process.leader.task.sigactions.iter().map(words));
    // Setting an action that ignores a signal discards it, even if it is blocked.
    let mut changed: Vec<_> = all.filter(|(signal, action)| *action != [0; 4] || not_default >> (signal - 1) & 1 == 1).collect();
    changed.sort_by_key(|(signal, _)| *signal == libc::SIGTRAP);
    for (signal, action) in changed {
        let call = syscall!(SYS_rt_sigaction, signal, leader.words(&action), 0, MASK_BYTES);
        if signal == libc::SIGTRAP { leader.call(call).map(drop) } else { leader.queue(call) }?;
    }
    leader.flush()
}

fn number_of(info: &[u8]) -> i32 {
    info.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes))
}

/// A thread can send itself any `siginfo_t`. As for any sender, a signal beyond `RLIMIT_SIGPENDING` is lost.
pub(super) fn queue_for_thread(thread: &mut Thread, pid: i32, core: &Core) -> Result<()> {
    for signal in core.thread.signals_p.iter().flat_map(|queue| &queue.signals) {
        let call = syscall!(SYS_rt_tgsigqueueinfo, pid, thread.tid(), number_of(&signal.siginfo), thread.buffer(&signal.siginfo));
        let _ = thread.try_call(call)?;
    }
    Ok(())
}

/// Queues the signals of the images, then the `later` ones, then those that the stub has got while it was held. Returns whether the process still
/// needs a SIGSTOP.
pub(super) fn queue_for_process(leader: &mut Thread, process: &Process, later: &[SigInfo], is_stub_stopped: bool) -> Result<bool> {
    let mut must_stop = process.is_stopped() && !is_stub_stopped;
    let mut all: Vec<Vec<u8>> =
        process.leader.task.signals_s.iter().flat_map(|queue| &queue.signals).map(|signal| signal.siginfo.clone()).collect();
    let continued = (is_stub_stopped && !process.is_stopped()).then(|| SigInfo::queued(libc::SIGCONT, 0));
    all.extend(continued.iter().chain(later).map(|info| info.to_bytes().to_vec()));
    if must_stop || !all.is_empty() {
        all.extend(take_pending(leader)?);
    }
    for info in all {
        let signal = number_of(&info);
        must_stop = signal == libc::SIGSTOP || must_stop && signal != libc::SIGCONT;
        if signal != libc::SIGSTOP {
            let call = syscall!(SYS_rt_sigqueueinfo, process.pid, signal, leader.buffer(&info));
            let _ = leader.try_call(call)?;
        }
    }
    Ok(must_stop)
}

/// Dequeues the signals that were sent to the whole process.
fn take_pending(leader: &mut Thread) -> Result<Vec<Vec<u8>>> {
    let of_thread = procfs::hex(&procfs::leader_text(leader.tid(), "status")?, "SigPnd").unwrap_or(0);
    let mut all = Vec::new();
    while all.len() < MAX_REORDERED {
        let (set, info, no_wait) = (leader.words(&[!of_thread]), leader.buffer(&[0; INFO_BYTES]), leader.words(&[0; 2]));
        if leader.try_call(syscall!(SYS_rt_sigtimedwait, set, info, no_wait, MASK_BYTES))?.is_err() {
            break;
        }
        all.push(leader.read(info, INFO_BYTES)?);
    }
    Ok(all)
}

/// Creates the POSIX timers, unarmed.
pub(super) fn create_timers(leader: &mut Thread, process: &Process) -> Result<()> {
    let Some(timers) = process.leader.task.timers.as_ref().filter(|timers| !timers.posix.is_empty()) else { return Ok(()) };
    leader.call(syscall!(SYS_prctl, PR_TIMER_CREATE_RESTORE_IDS, 1)).context("it has POSIX timers, which need Linux 6.15 at home")?;
    for timer in &timers.posix {
        let thread = timer.notify_thread_id().cast_unsigned().into();
        let event =
            leader.words(&[timer.sival_ptr, u64::from(timer.si_signo) | u64::from(timer.it_sigev_notify) << 32, thread, 0, 0, 0, 0, 0]);
        let id = leader.words(&[timer.it_id.into()]);
        leader.queue(syscall!(SYS_timer_create, timer.clock_id, event, id))?;
    }
    let created = leader.flush();
    leader.call(syscall!(SYS_prctl, PR_TIMER_CREATE_RESTORE_IDS, 0)).and(created)
}

pub(super) fn arm_timers(leader: &mut Thread, process: &Process) -> Result<()> {
    let Some(timers) = &process.leader.task.timers else { return Ok(()) };
    let now_ns = read_ns(ClockId::CLOCK_MONOTONIC) + Lead::at_home(process.pid)?.offsets().monotonic_ns;
    let downtime = Duration::from_nanos(now_ns.cast_unsigned().saturating_sub(timers.mosix_clock()));
    for timer in &timers.posix {
        let clock = timer.clock_id.cast_signed();
        let is_cpu_time = clock < 0 || [libc::CLOCK_PROCESS_CPUTIME_ID, libc::CLOCK_THREAD_CPUTIME_ID].contains(&clock);
        let left = remaining(Duration::new(timer.vsec, timer.vnsec as u32), Duration::ZERO, (!is_cpu_time).then_some(downtime));
        let value = leader.words(&[timer.isec, timer.insec, left.as_secs(), left.subsec_nanos().into()]);
        leader.call(syscall!(SYS_timer_settime, timer.it_id, 0, value, 0))?;
    }
    let time = |s, us| Duration::from_secs(s) + Duration::from_micros(us);
    for (which, timer) in [(libc::ITIMER_REAL, &timers.real), (libc::ITIMER_VIRTUAL, &timers.virt), (libc::ITIMER_PROF, &timers.prof)] {
        let passed = (which == libc::ITIMER_REAL).then_some(downtime);
        let left = remaining(time(timer.vsec, timer.vusec), time(timer.isec, timer.iusec), passed);
        if !left.is_zero() {
            let value = leader.words(&[timer.isec, timer.iusec, left.as_secs(), left.subsec_micros().into()]);
            leader.call(syscall!(SYS_setitimer, which, value, 0))?;
        }
    }
    Ok(())
}

/// Zero disarms a timer, so one that has expired meanwhile gets the shortest time. A periodic alarm shows zero while its signal is pending.
fn remaining(left: Duration, interval: Duration, passed: Option<Duration>) -> Duration {
    match passed {
        None => left,
        Some(_) if left.is_zero() => interval,
        Some(passed) => left.saturating_sub(passed).max(Duration::from_micros(1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timer_stays_armed_however_long_the_downtime() {
        let [zero, one, three] = [0, 1, 3].map(Duration::from_secs);
        assert_eq!(remaining(three, zero, Some(one)), 2 * one);
        assert_eq!(remaining(one, zero, Some(three)), Duration::from_micros(1));
        assert_eq!([remaining(zero, three, Some(one)), remaining(zero, zero, Some(one)), remaining(one, zero, None)], [three, zero, one]);
    }
}
