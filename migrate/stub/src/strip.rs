//! Makes a stub of one stopped process, without a new program: its other threads are parked or end, its memory goes, and the rest waits for signals.
//!
//! An `execve` would do the same at once, but home's tools would then see another program. So what they read in `/proc/PID` stays as it
//! was, without a moment in between: `exe`, `cmdline`, `environ`, `comm`, `cwd`, capabilities, and whether its user may read all that. Nothing
//! can fail for the program's sake either: setuid, replaced, on a server that does not answer.
//!
//! Each step can be repeated. So if one fails (no memory for a page), the process must never run again, but another attempt can finish it.

use std::ops::Range;

use mosix_sys::procfs;
use mosix_sys::sys::{self, SyscallDispatch};
use mosix_sys::tracee::{self, Failure, Injector};

use crate::error::AdoptReason;
use crate::memory::Clearance;
use crate::stub_image::{ENTRY, PLACE, SCRATCH, SYSCALL, stub_image};
use crate::threads;

/// `RSEQ_FLAG_UNREGISTER`.
const UNREGISTER: u64 = 1;
/// Bytes of a signal set, for `rt_sigaction`.
const MASK_BYTES: u64 = 8;

/// Size of `struct robust_list_head`.
const ROBUST_LIST_BYTES: u64 = 24;

/// Turns the process into a stub that is about to pause. All signals must be blocked in the leader. Its `held` threads are in their ptrace stops,
/// and any others are parked. The memory `kept` stays as it is, except for the areas of rseq(2). For `keeps_ids` see [`Member`](crate::Member).
pub(crate) fn strip(leader: &mut Injector, held: &[i32], kept: &[Range<u64>], keeps_ids: bool) -> Result<(), AdoptReason> {
    // The calls of a program that dispatches them itself (Wine) would end in a handler that is gone.
    let _ = sys::set_syscall_dispatch(leader.pid, SyscallDispatch::default());
    let mut threads = Vec::new();
    for tid in held {
        let mut thread = Injector::new(*tid, leader.at, Vec::new(), leader.deadline)?;
        clear_thread(&mut thread).map_err(|reason| of_thread(reason, leader))?;
        if keeps_ids {
            threads.push(thread);
        } else {
            threads::exit(&mut thread)?;
            leader.kept.append(&mut thread.kept);
            leader.others.retain(|other| other != tid);
        }
    }
    leave_rseq(leader)?;
    close_polled_rings(leader)?;
    clear_memory(leader, kept)?;
    settle_in(leader, keeps_ids)?;
    for thread in &mut threads {
        (thread.at, thread.base.rsp) = (SYSCALL, SCRATCH.end);
        discard_signals(thread).map_err(|reason| of_thread(reason, leader))?;
        leader.kept.append(&mut thread.kept);
    }
    threads.iter_mut().try_for_each(threads::park)?;
    leader.base.rip = ENTRY;
    leader.base.rsp = SCRATCH.end;
    leader.base.rax = 0;
    leader.base.orig_rax = u64::MAX;
    sys::set_registers(leader.pid, leader.base).map_err(AdoptReason::os("setting registers"))?;
    sys::set_blocked(leader.pid, 0).map_err(AdoptReason::os("unblocking signals"))
}

/// Unregisters all that refers to the program's memory. The guest holds its locks on: in a file that both have mapped, the kernel must not mark
/// them as those of a dead owner.
fn clear_thread(thread: &mut Injector) -> Result<(), AdoptReason> {
    let _ = sys::set_syscall_dispatch(thread.pid, SyscallDispatch::default());
    sys::set_blocked(thread.pid, u64::MAX).map_err(AdoptReason::os("blocking the signals of a thread"))?;
    leave_rseq(thread)?;
    must(thread, "set_robust_list", libc::SYS_set_robust_list, &[0, ROBUST_LIST_BYTES])?;
    must(thread, "set_tid_address", libc::SYS_set_tid_address, &[0])?;
    must(thread, "PR_SET_PDEATHSIG", libc::SYS_prctl, &[libc::PR_SET_PDEATHSIG as u64, 0]).map(drop)
}

/// The guest has the signals that are pending for this thread alone.
fn discard_signals(thread: &mut Injector) -> Result<(), AdoptReason> {
    let pending = |tid| procfs::hex(&procfs::leader_text(tid, "status").ok()?, "SigPnd").filter(|signals| *signals != 0);
    while let Some(signals) = pending(thread.pid) {
        // The set is followed by a timeout of zero.
        sys::write_memory(thread.pid, SCRATCH.start, [signals, 0, 0].map(u64::to_ne_bytes).as_flattened())
            .map_err(AdoptReason::os("writing to the stub"))?;
        if thread.call(libc::SYS_rt_sigtimedwait, &[SCRATCH.start, 0, SCRATCH.start + 8, MASK_BYTES])?.is_err() {
            break;
        }
    }
    Ok(())
}

/// A thread dies only with its process, which the next call of the leader reports.
fn of_thread(reason: AdoptReason, leader: &mut Injector) -> AdoptReason {
    leader.call(libc::SYS_getpid, &[]).err().map_or(reason, Into::into)
}

/// Ends the kernel's threads that poll them, when they are unmapped, too.
fn close_polled_rings(leader: &mut Injector) -> Result<(), AdoptReason> {
    let pid = leader.pid;
    if procfs::threads(pid).is_ok_and(|threads| threads.len() == 1 + leader.others.len()) {
        return Ok(());
    }
    let is_polled =
        |fd: &i32| procfs::fdinfo(pid, *fd).is_ok_and(|info| procfs::number::<i32>(&info, "SqThread").is_some_and(|tid| tid >= 0));
    procfs::fds(pid)
        .unwrap_or_default()
        .into_iter()
        .filter(is_polled)
        .try_for_each(|fd| must(leader, "close", libc::SYS_close, &[fd as u64]).map(drop))
}

/// Else the kernel would write to memory that is gone, and kill the process for that.
fn leave_rseq(leader: &mut Injector) -> Result<(), AdoptReason> {
    let area = match sys::rseq_area(leader.pid) {
        // A kernel without such areas.
        Err(error) if error.raw_os_error() == Some(libc::EIO) => None,
        area => area.map_err(AdoptReason::os("reading its restartable sequence"))?,
    };
    let Some(area) = area else { return Ok(()) };
    must(leader, "rseq", libc::SYS_rseq, &[area.address, area.bytes.into(), UNREGISTER, area.signature.into()]).map(drop)
}

fn clear_memory(leader: &mut Injector, kept: &[Range<u64>]) -> Result<(), AdoptReason> {
    let pid = leader.pid;
    let clearance = Clearance::of(pid, leader.at, kept).map_err(AdoptReason::os("reading its memory"))?;
    // The stubs of its children are forked from it. Without this they would only use more memory.
    for range in kept {
        let _ = leader.call(libc::SYS_madvise, &[range.start, range.end - range.start, libc::MADV_DONTFORK as u64])?;
    }
    for ring in clearance.aio {
        let _ = leader.call(libc::SYS_io_destroy, &[ring])?;
    }
    for stretch in clearance.stretches {
        let (Some(first), Some(last)) = (stretch.first(), stretch.last()) else { continue };
        if leader.call(libc::SYS_munmap, &[first.start, last.end - first.start])?.is_ok() {
            continue;
        }
        // Some of it is sealed (mseal). The rest goes.
        for piece in stretch {
            if let Err(error) = leader.call(libc::SYS_munmap, &[piece.start, piece.end - piece.start])? {
                tracing::debug!(pid, ?piece, %error, "memory of a process that is away stays at home");
            }
        }
    }
    let map = |leader: &mut Injector, place: &Range<u64>, protection: i32| {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED;
        let args = [place.start, place.end - place.start, protection as u64, flags as u64, u64::MAX, 0];
        must(leader, "mmap", libc::SYS_mmap, &args).map(drop)
    };
    // Never writable and executable, which may be forbidden to it (PR_SET_MDWE); written from here, which needs no descriptor.
    map(leader, &PLACE, libc::PROT_READ | libc::PROT_EXEC)?;
    for (address, word) in (PLACE.start..).step_by(8).zip(stub_image().chunks(8)) {
        let word = word.iter().rev().fold(0u64, |value, byte| (value << 8) | u64::from(*byte));
        sys::poke(pid, address, word).map_err(AdoptReason::os("writing the stub"))?;
    }
    leader.at = SYSCALL;
    map(leader, &SCRATCH, libc::PROT_READ | libc::PROT_WRITE)?;
    if let Some(last) = clearance.last {
        let _ = leader.call(libc::SYS_munmap, &[last.start, last.end - last.start])?;
    }
    Ok(())
}

/// No timers, zombies only if it `keeps_ids`, and stopped by what stops a process by default. Handlers of other signals stay in name: none of them is delivered.
fn settle_in(leader: &mut Injector, keeps_ids: bool) -> Result<(), AdoptReason> {
    let pid = leader.pid;
    let timers = mosix_sys::procfs::text(pid, "timers").unwrap_or_default();
    for timer in timers.lines().filter_map(|line| line.strip_prefix("ID: ")?.trim().parse().ok()) {
        let _ = leader.call(libc::SYS_timer_delete, &[timer])?;
    }
    // A timer or an action that is all zero, then the action for SIGCHLD.
    let (zero, of_children) = (SCRATCH.start, SCRATCH.start + 32);
    let mut bytes = [0u8; 64];
    (bytes[32], bytes[40]) = (if keeps_ids { libc::SIG_DFL } else { libc::SIG_IGN } as u8, libc::SA_NOCLDSTOP as u8);
    sys::write_memory(pid, zero, &bytes).map_err(AdoptReason::os("writing to the stub"))?;
    for timer in [libc::ITIMER_REAL, libc::ITIMER_VIRTUAL, libc::ITIMER_PROF] {
        must(leader, "setitimer", libc::SYS_setitimer, &[timer as u64, zero, 0])?;
    }
    let stops = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU].map(|signal| (signal, zero));
    for (signal, action) in stops.into_iter().chain([(libc::SIGCHLD, of_children)]) {
        must(leader, "rt_sigaction", libc::SYS_rt_sigaction, &[signal as u64, action, 0, MASK_BYTES])?;
    }
    Ok(())
}

/// Lets a signal end a stub, whose process may have handled or ignored it.
pub(crate) fn reset_action(stub: &mut Injector, signal: i32) -> Result<(), Failure> {
    let place = (stub.base.rsp - 512) & !63;
    sys::write_memory(stub.pid, place, &[0; 32]).map_err(tracee::os("writing to a stub"))?;
    let done = stub.call(libc::SYS_rt_sigaction, &[signal as u64, place, 0, MASK_BYTES])?;
    done.map(drop).map_err(tracee::os("rt_sigaction"))
}

fn must(leader: &mut Injector, call: &'static str, number: libc::c_long, args: &[u64]) -> Result<u64, AdoptReason> {
    leader.call(number, args)?.map_err(|source| AdoptReason::Injected { call, source })
}
