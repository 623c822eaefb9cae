//! Held calls of the `stat` family: those that a program makes without glibc, where no patch gives them home's device and inode numbers
//! (`mosix_attributes::file_identity`).
//!
//! The supervisor answers a call for a file descriptor, which stdio and Go make for each file that they read. A call with a path runs in its
//! thread, which alone has the right credentials and `/proc/self`, and is corrected there. statfs(2) and fstatfs(2) are rare, and are recalls.

use std::sync::OnceLock;

use mosix_attributes::file_identity::direct::{self, Form};
use mosix_attributes::file_identity::with_mounts_of;
use mosix_eligibility::calls::{self, filter};
use mosix_files::trees::identity::devices_of;
use mosix_protocol::agent::{HeldCall, Stay};
use mosix_sys::{held, park, procfs, sys};

use super::notifier::{ERESTARTNOINTR, Held, Notifier};
use super::{kernel_files, register, terms};

/// Signals that cannot arrive during a call, and the two of glibc, whose handlers have `SA_RESTART`.
const HARMLESS: u64 = signals(&[libc::SIGILL, libc::SIGTRAP, libc::SIGBUS, libc::SIGFPE, libc::SIGSEGV, 32, 33]);
/// Go's runtime catches nearly all signals, each with `SA_RESTART`. Other programs have no use for all of these.
const OF_GO: u64 = signals(&[libc::SIGURG, libc::SIGSTKFLT, libc::SIGPROF, libc::SIGXFSZ, libc::SIGIO, libc::SIGPWR]) | u64::MAX << 34;

/// Maximum length of a path in a message.
const MAX_PATH_BYTES: usize = 256;

const fn signals(numbers: &[i32]) -> u64 {
    match numbers {
        [] => 0,
        [first, rest @ ..] => 1 << (*first - 1) | signals(rest),
    }
}

pub(super) fn is_one(call: &Held) -> bool {
    filter::STAT_CALLS.iter().chain(filter::STATFS_CALLS).any(|number| *number == i64::from(call.number))
}

/// The device numbers of this node, each with home's.
pub(super) fn devices() -> &'static [(u64, u64)] {
    static DEVICES: OnceLock<Vec<(u64, u64)>> = OnceLock::new();
    // Init has a copy of each served descriptor.
    DEVICES.get_or_init(|| with_mounts_of(1, devices_of(std::process::id().cast_signed())))
}

/// Answers the call, or returns it as a recall.
pub(super) fn answer(notifier: &Notifier, call: &Held) -> Option<HeldCall> {
    let [first, second, third, fourth, fifth, _] = call.arguments;
    let (path, flags, buffer, form) = match i64::from(call.number) {
        libc::SYS_fstat | libc::SYS_fstatfs => (0, libc::AT_EMPTY_PATH, second, Form::Stat),
        libc::SYS_newfstatat => (second, fourth as i32, third, Form::Stat),
        libc::SYS_statx => {
            (second, third as i32, fifth, Form::Statx { flags: third as i32 & libc::AT_STATX_SYNC_TYPE, mask: fourth as u32 })
        }
        _ => (first, 0, second, Form::Stat),
    };
    let (fd, path) = (first as i32, read_path(call.tid, path));
    let is_for_descriptor = path.is_empty() && flags & libc::AT_EMPTY_PATH != 0 && fd >= 0;
    // A signal can end each held call with EINTR. A process that this may happen to takes the risk only once.
    let is_served = filter::STAT_CALLS.contains(&call.number.into()) && restarts_held_calls(call.tid);
    if is_served && is_for_descriptor && !terms::published().is_in_container {
        let found = direct::status(&format!("/proc/{}/fd/{fd}", call.tid), form, devices()).map_err(|error| match error.raw_os_error() {
            Some(libc::ENOENT) | None => libc::EBADF,
            Some(errno) => errno,
        });
        match found.and_then(|bytes| sys::write_memory(call.tid, buffer, &bytes).map_err(|_| libc::EFAULT)) {
            Ok(()) => notifier.succeed(call),
            Err(errno) => notifier.fail(call, errno),
        }
        return None;
    }
    if is_served && kernel_files::has_status_here(&path) {
        // After an error nobody can read the structure.
        let correct = || drop(direct::correct_in(call.tid, buffer, form, devices()));
        if held::run_and_correct(call.tid, || notifier.run(call), correct).is_ok() {
            return None;
        }
        if register::is_traced_by_us(call.tid) {
            std::thread::sleep(register::INTERRUPT_DELAY);
            notifier.fail(call, ERESTARTNOINTR);
            return None;
        }
    }
    // A filter of the process may kill it for the pause(2) in which it would be parked.
    if park::own_filters(call.tid) > 0 {
        notifier.run(call);
        return None;
    }
    let object = if is_for_descriptor { format!("fd {fd}") } else { path };
    // Most programs look at their files while they start.
    Some(HeldCall { stay: Stay::IfRepeated, ..HeldCall::new(&format!("a direct {}", calls::name(call.number)), &object, false) })
}

/// The beginning of a path. An address that cannot be read gives a path that is not empty, unless it is null.
pub(super) fn read_path(tid: i32, address: u64) -> String {
    if address == 0 {
        return String::new();
    }
    let mut bytes = [0; MAX_PATH_BYTES];
    let Ok(length) = sys::read_memory(tid, address, &mut bytes) else { return format!("{address:#x}") };
    String::from_utf8_lossy(bytes[..length].split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
}

pub(super) fn restarts_held_calls(tid: i32) -> bool {
    let masks = |status: String| procfs::hex(&status, "SigCgt").zip(procfs::hex(&status, "SigBlk"));
    procfs::text(tid, "status").ok().and_then(masks).is_some_and(|(caught, blocked)| restarts_calls(caught, blocked))
}

/// Whether the handlers for the `caught` signals are known to restart an interrupted call. A `blocked` signal interrupts none.
fn restarts_calls(caught: u64, blocked: u64) -> bool {
    caught & !blocked & !HARMLESS == 0 || caught & OF_GO == OF_GO
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_handlers_restart_calls() {
        let (rust, go, bash) = (0x440, 0xffff_fffd_7fc1_feff, 0x4b81_7efb);
        let alarm = signals(&[libc::SIGALRM]);
        assert_eq!([0, rust, go, bash, alarm].map(|caught| restarts_calls(caught, 0)), [true, true, true, false, false]);
        assert_eq!([go, bash, alarm].map(|caught| restarts_calls(caught, alarm)), [true, false, true]);
    }
}
