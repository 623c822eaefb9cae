//! Held calls of lseek(2). Home answers those on a description that it shares with the guest: see [`mosix_files::seek_at_home`].

use std::os::fd::AsFd;

use super::examine;
use super::notifier::{Held, Notifier};

/// Asks no file server.
pub(super) fn is_served(call: &Held) -> bool {
    std::fs::read_link(examine::link(call.tid, call.arguments[0] as i32)).is_ok_and(|path| mosix_files::is_served_file(&path))
}

pub(super) fn answer(notifier: &Notifier, call: &Held) {
    let [fd, offset, whence, ..] = call.arguments;
    let file = examine::duplicate(call.tid, fd as i32).ok();
    match file.and_then(|file| mosix_files::seek_at_home(file.as_fd(), offset.cast_signed(), whence as i32)) {
        Some(Ok(position)) => notifier.return_value(call, position.cast_signed()),
        Some(Err(errno)) => notifier.fail(call, errno),
        None => notifier.run(call),
    }
}
