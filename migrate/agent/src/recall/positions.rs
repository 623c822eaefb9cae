//! Held calls of lseek(2) with `SEEK_CUR`. The kernel answers them without asking FUSE, from a position that omits what others have read or written
//! through a shared description. So that position is updated first.

use std::os::fd::AsFd;

use super::examine;
use super::notifier::{Held, Notifier};

pub(super) fn answer(notifier: &Notifier, call: &Held) {
    let fd = call.arguments[0] as i32;
    if std::fs::read_link(examine::link(call.tid, fd)).is_ok_and(|path| mosix_files::is_served_file(&path))
        && let Ok(file) = examine::duplicate(call.tid, fd)
    {
        mosix_files::update_position(file.as_fd());
    }
    notifier.run(call);
}
