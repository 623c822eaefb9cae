//! Stands in for the polling thread of an io_uring in a guest at home: see [`mosix_eligibility::io_uring`].
//!
//! The ring says that its thread sleeps, so the program makes a call to wake it after each submission.

use mosix_eligibility::io_uring::{POLLED_ENTRIES, lacks_polling_thread};
use mosix_sys::{Threads, visit_blocked};

use super::STOP_LIMIT;
use super::notifier::{Held, Notifier};

/// Makes the calling thread submit the entries itself.
pub(super) fn answer(notifier: &Notifier, call: &Held) {
    let (fd, mut has_run) = (call.arguments[0], false);
    if !lacks_polling_thread(call.tid, fd as i32) {
        return notifier.run(call);
    }
    let run = || {
        has_run = true;
        notifier.run(call);
    };
    let submitted = visit_blocked(call.tid, Threads::One, STOP_LIMIT, run, |stopped| {
        stopped.call(libc::SYS_io_uring_enter, &[fd, POLLED_ENTRIES.into()])
    });
    if submitted.is_err() && !has_run {
        notifier.fail(call, libc::EOWNERDEAD);
    }
}
