//! Held calls that the kernel would answer itself for a served pipe, as for an empty file.
//!
//! splice(2) and sendfile(2) would report end-of-file. They fail with `EINVAL` instead, on which programs fall back to read(2).

use mosix_eligibility::calls::filter::NATIVE_ARCH;
use mosix_files::{is_served_pipe, unread_bytes};
use mosix_sys::sys;

use super::examine;
use super::notifier::{Held, Notifier};

/// The descriptor that such a call reads; `None` for other calls.
pub(super) fn source_of(call: &Held) -> Option<i32> {
    let [first, second, ..] = call.arguments;
    match i64::from(call.number) {
        _ if call.arch != NATIVE_ARCH => None,
        libc::SYS_splice => Some(first as i32),
        libc::SYS_sendfile => Some(second as i32),
        libc::SYS_ioctl if second as u32 == libc::FIONREAD as u32 => Some(first as i32),
        _ => None,
    }
}

/// Answers the call if it is about a served pipe, and returns whether it is.
pub(super) fn answer(notifier: &Notifier, call: &Held) -> bool {
    let Some(link) = source_of(call).map(|fd| examine::link(call.tid, fd)).filter(|link| is_served_pipe(link)) else { return false };
    if i64::from(call.number) != libc::SYS_ioctl {
        notifier.fail(call, libc::EINVAL);
    } else if sys::write_memory(call.tid, call.arguments[2], &(unread_bytes(&link) as u32).to_ne_bytes()).is_ok() {
        notifier.succeed(call);
    } else {
        notifier.fail(call, libc::EFAULT);
    }
    true
}
