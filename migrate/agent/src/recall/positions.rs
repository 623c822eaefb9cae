//! Held calls of lseek(2). Home answers those on a description that it shares with the guest: see [`mosix_files::seek_at_home`].

use std::os::fd::AsFd;

use super::examine;
use super::notifier::{Held, Notifier};

pub(super) fn answer(notifier: &Notifier, call: &Held) {
    let [fd, offset, whence, ..] = call.arguments;
    let is_served = std::fs::read_link(examine::link(call.tid, fd as i32)).is_ok_and(|path| mosix_files::is_served_file(&path));
    let file = is_served.then(|| examine::duplicate(call.tid, fd as i32).ok()).flatten();
    match file.and_then(|file| mosix_files::seek_at_home(file.as_fd(), offset.cast_signed(), whence as i32)) {
        Some(Ok(position)) => notifier.return_value(call, position.cast_signed()),
        Some(Err(errno)) => notifier.fail(call, errno),
        None => notifier.run(call),
    }
}
