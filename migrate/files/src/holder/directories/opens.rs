//! open(2) and the last close(2) of an existing file: whether home is told or awaited, and whether the kernel keeps the contents.

use std::sync::Arc;
use std::time::Instant;

use fuser::{Errno, FileHandle, ReplyOpen};

use super::answers::{opened, some};
use super::deferred_closes::{Contents, Reuse};
use super::guest::{Delivery, Guest};
use super::job::Caller;
use super::names::{Moment, Names};
use super::programs;
use crate::holder::order::barrier::Lane;
use crate::lock;
use crate::trees::protocol::{Call, EXECUTES, Value};

/// Flags of open(2) that make no difference to a file that is only read.
const IGNORED: i32 = libc::O_CLOEXEC | libc::O_LARGEFILE | LARGE_FILE | libc::O_NOATIME | libc::O_NONBLOCK | libc::O_NOFOLLOW;
/// O_LARGEFILE as the kernel has it: the C library's is 0, since it is always set.
const LARGE_FILE: i32 = 0o100_000;

fn only_reads(flags: i32) -> bool {
    flags & !IGNORED == libc::O_RDONLY
}

/// Home decides who may use `O_NOATIME`, and it would apply to later opens.
fn may_defer(guest: &Guest, user: Caller, flags: i32) -> bool {
    only_reads(flags) && flags & libc::O_NOATIME == 0 && guest.trusts(user)
}

pub(super) fn open(guest: &Arc<Guest>, (user, tid): (Caller, u32), node: u64, flags: i32, reply: ReplyOpen) {
    let mut names = lock(&guest.names);
    names.count_open(node);
    let next = if may_defer(guest, user, flags) && names.is_new(node) { names.next_files(node) } else { Vec::new() };
    drop(names);
    if may_defer(guest, user, flags) {
        reuse_or_ask(guest, (user, tid), node, flags, reply);
    } else {
        guest.revoke_deferral(node);
        ask_home(guest, (user, tid), node, flags, reply);
    }
    next.into_iter().for_each(|next| read_ahead(guest, user, next));
}

fn reuse_or_ask(guest: &Arc<Guest>, (user, tid): (Caller, u32), node: u64, flags: i32, reply: ReplyOpen) {
    let reuse = lock(&guest.names).reuse(node, *user);
    match reuse {
        Some(Reuse::Ready(handle, contents)) => {
            contents.into_iter().for_each(|contents| guest.keep_contents(handle, contents));
            let how = opened(guest, user, (node, handle), true, flags);
            guest.when_readable(node, move || reply.opened(FileHandle(handle), how));
        }
        Some(Reuse::Pending(handle)) => {
            let own = guest.clone();
            guest.when_open(handle, move || reuse_or_ask(&own, (user, tid), node, flags, reply));
        }
        None => ask_home(guest, (user, tid), node, flags, reply),
    }
}

fn ask_home(guest: &Arc<Guest>, (user, tid): (Caller, u32), node: u64, flags: i32, reply: ReplyOpen) {
    let (file, handle) = (some!(guest.place(node, None), reply), guest.new_handle());
    let changed = if flags & libc::O_TRUNC != 0 { vec![node] } else { Vec::new() };
    let executes = flags & EXECUTES != 0;
    let mut names = lock(&guest.names);
    let is_known = only_reads(flags) && guest.trusts(user) && names.grant_open(node, user.uid, handle);
    let defers_close = may_defer(guest, user, flags) && names.request_deferral(node, *user, handle, false);
    let call = Call::Open { file, flags, handle, is_new: names.is_new(node), defers_close, is_read_ahead: false };
    if is_known {
        // Under the lock: whoever finds the granted open must be able to wait for it.
        guest.open_later(handle);
        drop(names);
        let how = opened(guest, user, (node, handle), true, flags);
        guest.when_readable(node, move || reply.opened(FileHandle(handle), how));
        // Reads that have locked pages wait for this answer.
        return guest.call_with(Delivery::AtOnce, user, call, move |guest, moment, result| {
            let mut names = lock(&guest.names);
            names.confirm_open(handle);
            settle(&mut names, (node, handle), moment, &result);
            if let Ok(Value::Opened { attributes, .. }) = result {
                // The attributes of a file that has changed meanwhile must reach the guest in order.
                let as_of = if names.shown(node).is_some() { moment.as_of } else { 0 };
                names.refresh(node, Moment { as_of, ..moment }, attributes);
            }
            drop(names);
            guest.has_opened(handle);
        });
    }
    drop(names);
    guest.change(user, changed, call, move |guest, moment, mut result| {
        let contents = record(&mut lock(&guest.names), (node, handle), (user, flags), moment, &mut result);
        match result {
            Ok(Value::Opened { attributes, .. }) if executes && programs::changes_ids(&attributes, *user) => {
                guest.call(user, Call::Close(handle), |_, _, _| ());
                programs::refer(guest, (user, tid), node, reply);
            }
            Err(Errno::EACCES) if executes => programs::refer(guest, (user, tid), node, reply),
            Ok(Value::Opened { attributes, is_watched, .. }) => {
                contents.into_iter().for_each(|contents| guest.keep_contents(handle, contents));
                let how = opened(guest, user, (node, handle), is_watched, flags);
                if is_watched {
                    guest.may_write((node, handle), user, flags, attributes, flags & libc::O_TRUNC != 0);
                }
                guest.when_readable(node, move || reply.opened(FileHandle(handle), how));
            }
            result => reply.error(result.err().unwrap_or(Errno::EIO)),
        }
    });
}

/// Opens a small file before the guest does.
fn read_ahead(guest: &Arc<Guest>, user: Caller, node: u64) {
    let (mut names, handle) = (lock(&guest.names), guest.new_handle());
    let Some(file) = names.place(node).filter(|_| names.request_deferral(node, *user, handle, true)) else { return };
    // Under the lock: an open that finds the request must be able to wait for it.
    guest.open_later(handle);
    drop(names);
    let call = Call::Open { file, flags: libc::O_RDONLY, handle, is_new: true, defers_close: true, is_read_ahead: true };
    guest.call(user, call, move |guest, moment, mut result| {
        let mut names = lock(&guest.names);
        let contents = record(&mut names, (node, handle), (user, libc::O_RDONLY), moment, &mut result);
        let is_deferred = names.deferred.defer(node, handle, contents, Instant::now());
        if !is_deferred {
            names.read_ahead.pause();
        }
        drop(names);
        if result.is_ok() && !is_deferred {
            guest.call(user, Call::Close(handle), |_, _, _| ());
        }
        guest.has_opened(handle);
        guest.close_due();
    });
}

/// Records whether home has consented to a deferred close, and returns that.
fn settle(names: &mut Names, (node, handle): (u64, u64), moment: Moment, result: &Result<Value, Errno>) -> bool {
    let is_granted = matches!(result, Ok(Value::Opened { is_close_deferred: true, .. })) && names.is_as_of(node, moment);
    names.deferred.settle(node, handle, is_granted);
    is_granted
}

/// Records all of an answer that was delivered in order, and takes the contents out of it.
fn record(
    names: &mut Names,
    (node, handle): (u64, u64),
    (user, flags): (Caller, i32),
    moment: Moment,
    result: &mut Result<Value, Errno>,
) -> Option<Contents> {
    let is_granted = settle(names, (node, handle), moment, result);
    let Ok(Value::Opened { attributes, is_watched, contents, .. }) = result else { return None };
    if flags & libc::O_TRUNC == 0 {
        names.compare(node, attributes);
    }
    names.refresh(node, moment, *attributes);
    if only_reads(flags) && *is_watched {
        names.read_by(node, user.uid, moment);
    }
    let moment = names.set_own_watch(node, is_granted && attributes.links > 1, moment);
    contents.take().filter(|_| flags & libc::O_DIRECT == 0 && !names.is_also_served(node)).map(|bytes| (moment, bytes.into_vec()))
}

/// The guest has closed the last descriptor of a description.
pub(super) fn release(guest: &Arc<Guest>, user: Caller, node: u64, handle: u64) {
    guest.long_writes.release(handle);
    let file = guest.remove(handle);
    let may_drop = file.is_some_and(|file| !file.is_written);
    lock(&guest.names).close(node, handle, file.is_some_and(|file| file.is_cached));
    let guest = guest.clone();
    guest.clone().when_open(handle, move || {
        let mut names = lock(&guest.names);
        if names.deferred.defer(node, handle, None, Instant::now()) {
            drop(names);
            return guest.close_due();
        }
        let call = if may_drop && names.drop_if_contended(node) { Call::CloseUncached(handle) } else { Call::Close(handle) };
        drop(names);
        guest.close(user, handle, call);
    });
}

impl Guest {
    /// Calls `then` when the kernel has the size of a file that has just been opened. An overlapping open may have asked for it.
    fn when_readable(&self, node: u64, then: impl FnOnce() + Send + 'static) {
        let mut names = lock(&self.names);
        let tasks = names.before_reading(node);
        let waits = !tasks.is_empty() || self.invalidator.has_tasks(Lane::File(node));
        if !tasks.is_empty() {
            // Under the lock: an open that finds nothing to ask for must find these tasks.
            self.invalidator.add(tasks, None);
        }
        drop(names);
        if waits { self.invalidator.wait(Box::new(then)) } else { then() }
    }

    /// The guest does more than read this file, so home must see each of its closes.
    pub(super) fn revoke_deferral(self: &Arc<Self>, node: u64) {
        lock(&self.names).deferred.revoke(node);
        self.close_due();
    }

    /// Sends the deferred closes that were revoked or have expired.
    pub(super) fn close_due(self: &Arc<Self>) {
        let due = lock(&self.names).deferred.take_due(Instant::now());
        for (user, handle) in due {
            self.call(user.into(), Call::Close(handle), |guest, _, _| {
                lock(&guest.names).deferred.closed();
                guest.close_due();
            });
        }
    }

    /// Calls `then` when no deferred close keeps the space of a large file that is about to lose a name.
    pub(super) fn before_unlink(self: &Arc<Self>, node: Option<u64>, then: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let mut names = lock(&self.names);
        let idle = node.filter(|node| !names.is_small(*node)).and_then(|node| names.deferred.take(node));
        drop(names);
        match idle {
            Some((user, handle)) => self.call(user.into(), Call::Close(handle), |guest, _, _| then(guest)),
            None => then(self),
        }
    }
}
