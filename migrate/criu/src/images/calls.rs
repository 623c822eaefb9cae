//! System calls in which threads waited when they were stopped.
//!
//! A stop ends them, and most begin again by themselves. But of some the kernel alone knows how to go on, or it has them fail with EINTR (signal(7) has
//! the list), and CRIU has the copy see that error: a program would learn from it that it was moved. So these calls are made again, too. Nothing has happened in a
//! call that ends so, and a signal that is to be handled interrupts the new one as it would have the old one. One that has come before is taken
//! first, and the new call would not learn of it: then it stays at EINTR ([`super::signals`]).

use std::collections::BTreeMap;
use std::path::Path;

use mosix_sys::waits::{Call, Change, can_be_repeated, is_restarted, remainder};

use super::cores::Cores;
use super::messages::{UserX86Regs, UserX86RegsMode};
use super::signals::{Interruption, interruption};
use super::{ImageError, restarts};

const EINTR: u64 = -(libc::EINTR as i64) as u64;
/// Length of the instruction.
const SYSCALL_BYTES: u64 = 2;

/// Calls that CRIU itself has made again, and that any signal with a function ends.
const ENDED: [i64; 2] = [libc::SYS_pause, libc::SYS_select];

/// Gives the threads in the image directory `dir` the calls that [`repeat_waits`] is to make again.
pub(crate) fn change_waits(dir: &Path, changes: &BTreeMap<i32, Change>) -> Result<(), ImageError> {
    if changes.is_empty() {
        return Ok(());
    }
    let mut cores = Cores::read(dir)?;
    for (thread, core) in cores.edit() {
        let (Some(change), Some(info)) = (changes.get(&thread), &mut core.thread_info) else { continue };
        // The call may have returned just before the stop.
        if info.gpregs.ax == EINTR && !is_32_bit(&info.gpregs) {
            let Call { number, arguments: [di, si, dx, r10, r8, r9], stack: sp, address: ip } = change.repeated;
            info.gpregs = UserX86Regs { orig_ax: number.cast_unsigned(), di, si, dx, r10, r8, r9, sp, ip, cx: ip, ..info.gpregs };
        }
    }
    cores.save()
}

/// Has all threads make such calls again.
pub fn repeat_waits(cores: &mut Cores) {
    let restarts = restarts::read(cores.dir());
    for (thread, core) in cores.edit() {
        let signal = interruption(core);
        let Some(info) = &mut core.thread_info else { continue };
        if let Some(registers) = after_stop(named(info.gpregs, restarts.get(&thread).copied()), signal) {
            info.gpregs = registers;
        }
    }
}

/// A thread of a 32-bit program has other numbers for its calls.
pub(super) fn is_32_bit(registers: &UserX86Regs) -> bool {
    registers.mode() == UserX86RegsMode::Compat
}

/// The same registers with the number of the call that goes on by restart_syscall(2), if it does.
fn named(registers: UserX86Regs, restarted: Option<i64>) -> UserX86Regs {
    let call = restarted.filter(|_| registers.orig_ax == libc::SYS_restart_syscall as u64);
    call.map_or(registers, |call| UserX86Regs { orig_ax: call as u64, ..registers })
}

/// The registers with which a thread goes on, if they are others: `signal` is what it does first.
fn after_stop(now: UserX86Regs, signal: Option<Interruption>) -> Option<UserX86Regs> {
    let Some(signal) = signal else { return again(now) };
    let number = i64::try_from(now.orig_ax).ok()?;
    if ENDED.contains(&number) && now.ax == now.orig_ax && !is_32_bit(&now) {
        return Some(UserX86Regs { ax: EINTR, ip: now.ip.checked_add(SYSCALL_BYTES)?, ..now });
    }
    if signal.restarts && is_restarted(number) { again(now) } else { None }
}

/// The registers as they were before the call, if it is one to be made again.
fn again(now: UserX86Regs) -> Option<UserX86Regs> {
    let number = i64::try_from(now.orig_ax).ok()?;
    if now.ax != EINTR || is_32_bit(&now) || !can_be_repeated(number) {
        return None;
    }
    let (di, dx) = remainder(number, [now.di, now.si, now.dx, now.r10]);
    Some(UserX86Regs { di, dx, ax: now.orig_ax, ip: now.ip.checked_sub(SYSCALL_BYTES)?, ..now })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::cores;
    use crate::images::messages::{Core, ThreadInfoX86};

    fn interrupted(call: i64) -> UserX86Regs {
        UserX86Regs { ax: EINTR, orig_ax: call as u64, ip: 0x1002, ..UserX86Regs::default() }
    }

    #[test]
    fn only_waits_are_repeated() {
        let after = again;
        let poll = interrupted(libc::SYS_poll);
        assert_eq!(after(poll), Some(UserX86Regs { ax: poll.orig_ax, ip: 0x1000, ..poll }));
        assert_eq!(after(UserX86Regs { ax: 1, ..poll }), None);
        assert_eq!(after(interrupted(libc::SYS_close)), None);
        // Not from a system call.
        assert_eq!(after(interrupted(-1)), None);
        let sleep = UserX86Regs { di: 0x7000, ..interrupted(libc::SYS_nanosleep) };
        let asked = [0, 0x7000, 0x8000].map(|si| after(UserX86Regs { si, ..sleep }).map(|again| again.di));
        assert_eq!(asked, [0x7000, 0x7000, 0x8000].map(Some));
    }

    #[test]
    fn a_signal_that_came_before_ends_the_call() {
        let after = |registers, restarts| after_stop(registers, Some(Interruption { restarts }));
        assert_eq!([false, true].map(|restarts| after(interrupted(libc::SYS_poll), restarts)), [None, None]);
        assert_eq!([false, true].map(|restarts| after(interrupted(libc::SYS_futex), restarts).is_some()), [false, true]);
        let pause = UserX86Regs { ax: libc::SYS_pause as u64, ..interrupted(libc::SYS_pause) };
        assert_eq!(after(pause, true), Some(UserX86Regs { ax: EINTR, ip: 0x1004, ..pause }));
    }

    #[test]
    fn a_call_that_was_stopped_before_is_made_again() {
        let stopped = interrupted(libc::SYS_restart_syscall);
        assert_eq!(again(named(stopped, None)), None);
        let after = again(named(stopped, Some(libc::SYS_poll))).unwrap();
        assert_eq!((after.ax, after.ip), (libc::SYS_poll as u64, 0x1000));
        let read = interrupted(libc::SYS_read);
        assert_eq!(named(read, Some(libc::SYS_poll)), read, "it has gone on since");
    }

    #[test]
    fn all_else_in_an_image_stays() {
        let dir = tempfile::tempdir().unwrap();
        let core =
            |gpregs| Core { thread_info: Some(ThreadInfoX86 { clear_tid_addr: 9, gpregs, ..Default::default() }), ..Core::default() };
        let registers = interrupted(libc::SYS_futex);
        cores::write(dir.path(), 7, core(registers));
        let mut cores = Cores::read(dir.path()).unwrap();
        repeat_waits(&mut cores);
        cores.save().unwrap();
        assert_eq!(cores::of_thread(dir.path(), 7).unwrap(), core(again(registers).unwrap()));
    }
}
