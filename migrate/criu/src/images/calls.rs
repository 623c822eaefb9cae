//! System calls in which threads waited when they were stopped.
//!
//! A stop ends them, and most begin again by themselves. But of some the kernel alone knows how to go on, or it has them fail with EINTR (signal(7) has
//! the list), and CRIU has the copy see that error: a program would learn from it that it was moved. So these calls are made again, too. Nothing has happened in a
//! call that ends so, and a signal that is to be handled interrupts the new one as it would have the old one. One that has come before is taken
//! first, and the new call would not learn of it: then it stays at EINTR ([`super::signals`]). What waits for a time waits
//! for what is left of it, if that is known ([`super::limits`]). Of calls that had been stopped before, [`super::restarts`] knows which they are.

use std::path::Path;

use mosix_sys::waits::{can_be_repeated, is_restarted};
use prost::Message;

use super::cores::{self, change};
use super::restarts::Restarts;
use super::signals::{Interruption, interruption};
use super::{ImageError, limits};

/// `thread_info` of a core image, and `gpregs` of that.
pub(super) const THREAD_INFO: u32 = 2;
pub(super) const REGISTERS: u32 = 2;
const EINTR: u64 = -(libc::EINTR as i64) as u64;
/// Length of the instruction.
const SYSCALL_BYTES: u64 = 2;
/// A thread of a 32-bit program has other numbers.
pub(super) const COMPAT: i32 = 2;

/// Calls that CRIU itself has made again, and that any signal with a function ends.
const ENDED: [i64; 2] = [libc::SYS_pause, libc::SYS_select];

/// Those of `user_x86_regs_entry` that matter here.
#[derive(Clone, Copy, PartialEq, Message)]
struct Registers {
    #[prost(uint64, optional, tag = "8")]
    r10: Option<u64>,
    #[prost(uint64, optional, tag = "11")]
    ax: Option<u64>,
    #[prost(uint64, optional, tag = "13")]
    dx: Option<u64>,
    #[prost(uint64, optional, tag = "14")]
    si: Option<u64>,
    #[prost(uint64, optional, tag = "15")]
    di: Option<u64>,
    #[prost(uint64, optional, tag = "16")]
    orig_ax: Option<u64>,
    #[prost(uint64, optional, tag = "17")]
    ip: Option<u64>,
    #[prost(int32, optional, tag = "28")]
    mode: Option<i32>,
}

/// Has all threads in the image folder `dir` make such calls again.
///
/// # Errors
/// An image cannot be read or written.
pub fn repeat_waits(dir: &Path) -> Result<(), ImageError> {
    let (left_ms, restarts) = (limits::left(dir), Restarts::of(dir));
    cores::rewrite(dir, |thread, core| {
        let left_ms = left_ms.get(&thread).copied();
        let (signal, restarted) = (interruption(core), restarts.call(thread));
        let after_stop = |registers: &[u8]| after_stop(&named(registers, restarted), left_ms, signal);
        change(core, THREAD_INFO, |thread| change(thread, REGISTERS, after_stop))
    })
}

/// The same registers with the number of the call that goes on by restart_syscall(2), if it does. Of a field that comes twice the last one counts.
fn named(registers: &[u8], restarted: Option<i64>) -> Vec<u8> {
    let call = Registers::decode(registers).ok().and_then(|registers| registers.orig_ax);
    let name = restarted
        .filter(|_| call == Some(libc::SYS_restart_syscall as u64))
        .map(|call| Registers { orig_ax: Some(call as u64), ..Registers::default() });
    [registers, &name.map(|name| name.encode_to_vec()).unwrap_or_default()].concat()
}

/// The registers with which a thread goes on, if they are others: `signal` is what it does first.
fn after_stop(registers: &[u8], left_ms: Option<u64>, signal: Option<Interruption>) -> Option<Vec<u8>> {
    let Some(signal) = signal else { return again(registers, left_ms) };
    let now = Registers::decode(registers).ok()?;
    let number = i64::try_from(now.orig_ax?).ok()?;
    if ENDED.contains(&number) && now.ax == now.orig_ax && now.mode != Some(COMPAT) {
        let ended = Registers { ax: Some(EINTR), ip: Some(now.ip?.checked_add(SYSCALL_BYTES)?), ..Registers::default() };
        return Some([registers, &ended.encode_to_vec()].concat());
    }
    if signal.restarts && is_restarted(number) { again(registers, left_ms) } else { None }
}

/// The registers as they were before the call, if it is one to be made again; with what is left of its time limit, if that is known. Of a field that comes twice the last one
/// counts.
fn again(registers: &[u8], left_ms: Option<u64>) -> Option<Vec<u8>> {
    let now = Registers::decode(registers).ok()?;
    let call = now.orig_ax?;
    let number = i64::try_from(call).ok()?;
    let is_wait = can_be_repeated(number, [now.di, now.si, now.dx, now.r10].map(Option::unwrap_or_default));
    if now.ax != Some(EINTR) || now.mode == Some(COMPAT) || !is_wait {
        return None;
    }
    let before = Registers { ax: Some(call), ip: Some(now.ip?.checked_sub(SYSCALL_BYTES)?), ..Registers::default() };
    Some([registers, &within(before, number, left_ms).encode_to_vec()].concat())
}

/// The same call with another limit.
fn within(before: Registers, number: i64, left_ms: Option<u64>) -> Registers {
    let Some(left_ms) = left_ms.filter(|ms| i32::try_from(*ms).is_ok()) else { return before };
    match number {
        libc::SYS_poll => Registers { dx: Some(left_ms), ..before },
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => Registers { r10: Some(left_ms), ..before },
        // Their limit is in memory, perhaps for other calls, too. This waits as long, for nothing, and says the same when it ends.
        libc::SYS_nanosleep | libc::SYS_clock_nanosleep => {
            Registers { ax: Some(libc::SYS_poll as u64), di: Some(0), si: Some(0), dx: Some(left_ms), ..before }
        }
        _ => before,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::file::{Builder, Image, Kind};

    fn interrupted(call: i64) -> Registers {
        Registers { ax: Some(EINTR), orig_ax: Some(call as u64), ip: Some(0x1002), ..Registers::default() }
    }

    #[test]
    fn only_waits_are_repeated() {
        let after =
            |registers: Registers| again(&registers.encode_to_vec(), None).map(|bytes| Registers::decode(bytes.as_slice()).unwrap());
        let poll = interrupted(libc::SYS_poll);
        assert_eq!(after(poll), Some(Registers { ax: poll.orig_ax, ip: Some(0x1000), ..poll }));
        assert_eq!(after(Registers { ax: Some(1), ..poll }), None);
        assert_eq!(after(interrupted(libc::SYS_close)), None);
        // Not from a system call.
        assert_eq!(after(interrupted(-1)), None);
        let sleep = Registers { di: Some(0x7000), ..interrupted(libc::SYS_nanosleep) };
        assert!(after(Registers { si: Some(0x7000), ..sleep }).is_some() && after(Registers { si: Some(0), ..sleep }).is_some());
        assert_eq!(after(Registers { si: Some(0x8000), ..sleep }), None, "the program itself knows how much is left");
    }

    #[test]
    fn a_signal_that_came_before_ends_the_call() {
        let after = |registers: Registers, restarts| {
            let changed = after_stop(&registers.encode_to_vec(), None, Some(Interruption { restarts }));
            changed.map(|bytes| Registers::decode(bytes.as_slice()).unwrap())
        };
        assert_eq!([false, true].map(|restarts| after(interrupted(libc::SYS_poll), restarts)), [None, None]);
        assert_eq!([false, true].map(|restarts| after(interrupted(libc::SYS_futex), restarts).is_some()), [false, true]);
        let pause = Registers { ax: Some(libc::SYS_pause as u64), ..interrupted(libc::SYS_pause) };
        assert_eq!(after(pause, true), Some(Registers { ax: Some(EINTR), ip: Some(0x1004), ..pause }));
    }

    #[test]
    fn a_call_that_was_stopped_before_is_made_again() {
        let stopped = interrupted(libc::SYS_restart_syscall).encode_to_vec();
        assert_eq!(again(&named(&stopped, None), None), None);
        let after = Registers::decode(again(&named(&stopped, Some(libc::SYS_poll)), None).unwrap().as_slice()).unwrap();
        assert_eq!((after.ax, after.ip), (Some(libc::SYS_poll as u64), Some(0x1000)));
        let read = interrupted(libc::SYS_read).encode_to_vec();
        assert_eq!(named(&read, Some(libc::SYS_poll)), read, "it has gone on since");
    }

    #[test]
    fn limits_go_on() {
        let after = |registers: Registers| Registers::decode(again(&registers.encode_to_vec(), Some(70)).unwrap().as_slice()).unwrap();
        assert_eq!(after(Registers { dx: Some(100), ..interrupted(libc::SYS_poll) }).dx, Some(70));
        assert_eq!(after(Registers { r10: Some(100), ..interrupted(libc::SYS_epoll_wait) }).r10, Some(70));
        let sleep = after(Registers { di: Some(0x7000), si: Some(0), ..interrupted(libc::SYS_nanosleep) });
        assert_eq!((sleep.ax, sleep.di, sleep.si, sleep.dx), (Some(libc::SYS_poll as u64), Some(0), Some(0), Some(70)));
        assert_eq!(after(interrupted(libc::SYS_futex)).dx, None);
    }

    #[test]
    fn all_else_in_an_image_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("core-7.img");
        let registers = interrupted(libc::SYS_futex).encode_to_vec();
        let message = |field: u8, content: &[u8]| [&[field << 3 | 2, content.len() as u8], content].concat();
        // Each with fields before and behind of which nothing is known here.
        let core = |registers: &[u8]| {
            let thread = [&[0x08, 9][..], &message(2, registers), &message(4, b"tls")].concat();
            [&[0x08, 1][..], &message(2, &thread), &message(5, b"more")].concat()
        };
        let mut image = Builder::new(Kind::Core);
        image.add_raw(&core(&registers));
        image.write(&path).unwrap();
        repeat_waits(dir.path()).unwrap();
        let mut image = Image::open(&path, Kind::Core).unwrap();
        assert_eq!(image.raw_record().unwrap().unwrap(), core(&again(&registers, None).unwrap()));
    }
}
