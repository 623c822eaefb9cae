//! Makes a stub of one stopped process, without a new program: its threads end, its memory goes, and the rest waits for signals.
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

/// `RSEQ_FLAG_UNREGISTER`.
const UNREGISTER: u64 = 1;
/// Bytes of a signal set, for `rt_sigaction`.
const MASK_BYTES: u64 = 8;

/// Turns the process into a stub that is about to pause. All its threads must be in their ptrace stop, with all signals blocked in the leader.
/// The memory `kept` stays as it is, except for the words that the kernel writes when a thread exits.
pub(crate) fn strip(leader: &mut Injector, kept: &[Range<u64>]) -> Result<(), AdoptReason> {
    // The calls of a program that dispatches them itself (Wine) would end in a handler that is gone.
    let _ = sys::set_syscall_dispatch(leader.pid, SyscallDispatch::default());
    while let Some(tid) = leader.others.last().copied() {
        end_thread(leader, tid)?;
        leader.others.pop();
    }
    leave_rseq(leader)?;
    close_polled_rings(leader)?;
    clear_memory(leader, kept)?;
    settle_in(leader)?;
    leader.base.rip = ENTRY;
    leader.base.rsp = SCRATCH.end;
    leader.base.rax = 0;
    leader.base.orig_rax = u64::MAX;
    sys::set_registers(leader.pid, leader.base).map_err(AdoptReason::os("setting registers"))?;
    sys::set_blocked(leader.pid, 0).map_err(AdoptReason::os("unblocking signals"))
}

/// Makes a thread exit. Signals that it is the one to get are kept by the leader.
fn end_thread(leader: &mut Injector, tid: i32) -> Result<(), AdoptReason> {
    let _ = sys::set_syscall_dispatch(tid, SyscallDispatch::default());
    sys::set_blocked(tid, u64::MAX).map_err(AdoptReason::os("blocking the signals of a thread"))?;
    // The guest holds its locks on: in a file that both have mapped, the kernel must not mark them as those of a dead owner.
    if let Ok(Some(head)) = sys::robust_list(tid) {
        let _ = sys::write_memory(tid, head, &head.to_le_bytes());
        let _ = sys::write_memory(tid, head + 16, &[0; 8]); // list_op_pending
    }
    let mut thread = Injector::new(tid, leader.at, Vec::new(), leader.deadline)?;
    let result = thread.call(libc::SYS_exit, &[0]);
    leader.kept.append(&mut thread.kept);
    match result {
        Err(Failure::Died(_)) => Ok(()),
        Err(failure) => Err(failure.into()),
        Ok(_) => Err(AdoptReason::NotStopping { tid }),
    }
}

/// Ends the kernel's threads that poll them, when they are unmapped, too.
fn close_polled_rings(leader: &mut Injector) -> Result<(), AdoptReason> {
    let pid = leader.pid;
    if procfs::threads(pid).is_ok_and(|threads| threads.len() == 1) {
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

/// No timers, no zombies, and stopped by what stops a process by default. Handlers of other signals stay in name: none of them is delivered.
fn settle_in(leader: &mut Injector) -> Result<(), AdoptReason> {
    let pid = leader.pid;
    let timers = mosix_sys::procfs::text(pid, "timers").unwrap_or_default();
    for timer in timers.lines().filter_map(|line| line.strip_prefix("ID: ")?.trim().parse().ok()) {
        let _ = leader.call(libc::SYS_timer_delete, &[timer])?;
    }
    // A timer or an action that is all zero, then the action "ignore".
    let (zero, ignore) = (SCRATCH.start, SCRATCH.start + 32);
    let mut bytes = [0u8; 64];
    bytes[32] = libc::SIG_IGN as u8;
    sys::write_memory(pid, zero, &bytes).map_err(AdoptReason::os("writing to the stub"))?;
    for timer in [libc::ITIMER_REAL, libc::ITIMER_VIRTUAL, libc::ITIMER_PROF] {
        must(leader, "setitimer", libc::SYS_setitimer, &[timer as u64, zero, 0])?;
    }
    let stops = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU].map(|signal| (signal, zero));
    for (signal, action) in stops.into_iter().chain([(libc::SIGCHLD, ignore)]) {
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
