//! open(2) of an existing file: whether it waits for home, and whether the kernel keeps the contents.

use std::sync::Arc;

use fuser::{Errno, FileHandle, ReplyOpen};

use super::answers::{opened, some};
use super::guest::{Delivery, Guest};
use super::names::Moment;
use super::programs;
use crate::lock;
use crate::trees::protocol::{Call, EXECUTES, User, Value};

/// Flags of open(2) that make no difference to a file that is only read.
const IGNORED: i32 = libc::O_CLOEXEC | libc::O_LARGEFILE | LARGE_FILE | libc::O_NOATIME | libc::O_NONBLOCK | libc::O_NOFOLLOW;
/// O_LARGEFILE as the kernel has it: the C library's is 0, since it is always set.
const LARGE_FILE: i32 = 0o100_000;

pub(super) fn open(guest: &Arc<Guest>, (user, tid): (User, u32), node: u64, flags: i32, reply: ReplyOpen) {
    let (file, handle) = (some!(guest.place(node, None), reply), guest.new_handle());
    let changed = if flags & libc::O_TRUNC != 0 { vec![node] } else { Vec::new() };
    let executes = flags & EXECUTES != 0;
    let mut names = lock(&guest.names);
    names.count_open(node);
    let (reads, is_new) = (flags & !IGNORED == libc::O_RDONLY, names.is_new(node));
    let is_known = reads && guest.trusts(user) && names.reopens(node, user.uid);
    drop(names);
    let call = Call::Open { file, flags, handle, is_new };
    if is_known {
        guest.open_later(handle);
        reply.opened(FileHandle(handle), opened(guest, node, handle, true, flags));
        // Reads that have locked pages wait for this answer.
        return guest.call_with(Delivery::AtOnce, user, call, move |guest, moment, result| {
            if let Ok(Value::Opened { attributes, .. }) = result {
                let mut names = lock(&guest.names);
                // The attributes of a file that has changed meanwhile must reach the guest in order.
                let as_of = if names.shown(node).is_some() { moment.as_of } else { 0 };
                names.refresh(node, Moment { as_of, ..moment }, attributes);
            }
            guest.has_opened(handle);
        });
    }
    guest.change(user, changed, call, move |guest, moment, result| match result {
        Ok(Value::Opened { attributes, .. }) if executes && programs::changes_ids(&attributes, user) => {
            guest.call(user, Call::Close(handle), |_, _, _| ());
            programs::refer(guest, (user, tid), node, reply);
        }
        Err(Errno::EACCES) if executes => programs::refer(guest, (user, tid), node, reply),
        Ok(Value::Opened { attributes, is_watched, contents }) => {
            let mut names = lock(&guest.names);
            if flags & libc::O_TRUNC == 0 {
                names.compare(node, &attributes);
            }
            names.refresh(node, moment, attributes);
            if reads && is_watched {
                names.read_by(node, user.uid, moment);
            }
            let contents = contents.filter(|_| !names.is_also_served(node));
            drop(names);
            contents.into_iter().for_each(|bytes| guest.keep_contents(handle, moment, bytes.into_vec()));
            let how = opened(guest, node, handle, is_watched, flags);
            if is_watched {
                guest.may_write((node, handle), user, flags, attributes, flags & libc::O_TRUNC != 0);
            }
            let tasks = lock(&guest.names).before_reading(node);
            guest.forget_then(tasks, move || reply.opened(FileHandle(handle), how));
        }
        result => reply.error(result.err().unwrap_or(Errno::EIO)),
    });
}
