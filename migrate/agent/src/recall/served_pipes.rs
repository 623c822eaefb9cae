//! Held calls that the kernel would answer itself for a served pipe, as for an empty file.
//!
//! splice(2) and sendfile(2) would report end-of-file. They fail with `EINVAL` instead, on which programs fall back to read(2).

use mosix_files::{is_served_pipe, pipe_size, unread_bytes};
use mosix_sys::{procfs, sys};

use super::examine;
use super::notifier::{Held, Notifier};

/// The descriptor that such a call is about; `None` for other calls.
pub(super) fn source_of(call: &Held) -> Option<i32> {
    let [first, second, ..] = call.arguments;
    match i64::from(call.number) {
        libc::SYS_splice => Some(first as i32),
        libc::SYS_sendfile => Some(second as i32),
        libc::SYS_ioctl if second as u32 == libc::FIONREAD as u32 => Some(first as i32),
        libc::SYS_fcntl if matches!(second as i32, libc::F_GETPIPE_SZ | libc::F_SETPIPE_SZ) => Some(first as i32),
        _ => None,
    }
}

/// Answers the call if it is about a served pipe, and returns whether it is.
pub(super) fn answer(notifier: &Notifier, call: &Held) -> bool {
    let Some(link) = source_of(call).map(|fd| examine::link(call.tid, fd)).filter(|link| is_served_pipe(link)) else { return false };
    let [_, command, argument, ..] = call.arguments;
    let result = match i64::from(call.number) {
        libc::SYS_ioctl => {
            sys::write_memory(call.tid, argument, &(unread_bytes(&link) as u32).to_ne_bytes()).map_or(Err(libc::EFAULT), |()| Ok(0))
        }
        libc::SYS_fcntl => {
            let bytes = (command as i32 == libc::F_SETPIPE_SZ).then_some(argument as u32);
            effective_uid(call.tid).map_or(Err(libc::ESRCH), |uid| pipe_size(&link, uid, bytes))
        }
        _ => Err(libc::EINVAL),
    };
    match result {
        Ok(value) => notifier.return_value(call, value.into()),
        Err(errno) => notifier.fail(call, errno),
    }
    true
}

fn effective_uid(tid: i32) -> Option<u32> {
    procfs::field(&procfs::text(tid, "status").ok()?, "Uid")?.split_ascii_whitespace().nth(1)?.parse().ok()
}
