//! write(2) and copy_file_range(2) on files in home's directories.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use fuser::{Errno, ReplyWrite};

use super::behind::Answer;
use super::guest::Guest;
use super::job::Caller;
use crate::environment::JobId;
use crate::holder::long_writes::{Action, Piece};
use crate::lock;
use crate::trees::protocol::{Call, Value};

/// Maximum size of one copy at home, during which the guest's other calls lack a thread there.
const MAX_STEP_BYTES: u64 = 64 << 20;
/// The kernel's `MAX_RW_COUNT`.
const MAX_COPY_BYTES: u64 = 0x7fff_f000;

/// Answers a write(2). `flags` are those of the description.
pub(super) fn write(guest: &Arc<Guest>, user: Caller, node: u64, piece: Piece<'_>, flags: i32, reply: ReplyWrite) {
    let Piece { handle, offset, bytes, .. } = piece;
    let (length, appends) = (bytes.len() as u32, flags & libc::O_APPEND != 0);
    if appends && flags & libc::O_DIRECT == 0 && !is_cached(guest, handle) {
        match guest.long_writes.begin(piece, false) {
            Action::Acknowledge(count) => return reply.written(count),
            Action::Write(Cow::Owned(whole)) => return write_through(guest, user, node, piece, (None, whole), false, reply),
            Action::Write(Cow::Borrowed(_)) => {}
        }
    }
    let answer = guest.write_behind((node, handle), flags, offset, bytes);
    // The file may be an array that the guest has mapped.
    let is_elsewhere = || guest.place(node, None).is_ok_and(|place| !Path::new(OsStr::from_bytes(&place.path)).starts_with("/dev/shm"));
    if guest.shared().home.arrays.get().is_some() && !is_elsewhere() {
        guest.shared().home.expire_arrays();
    }
    match answer {
        Answer::Written { waits: true } => {
            let last = lock(&guest.behind).last_by(handle);
            guest.store_then(last, move || reply.written(length));
        }
        Answer::Written { waits: false } => {
            reply.written(length);
            guest.store_if_urgent();
        }
        Answer::Failed(error) => reply.error(Errno::from_i32(error)),
        // Others may have appended, too: only home knows the end.
        Answer::AskHome => write_through(guest, user, node, piece, ((!appends).then_some(offset), bytes.to_vec()), false, reply),
    }
}

/// Answers `piece` when home has written `bytes` at `offset`, or else at the end of the file. `is_write_back`: they come from a mapping.
pub(super) fn write_through(
    guest: &Arc<Guest>,
    user: Caller,
    node: u64,
    piece: Piece<'_>,
    (offset, bytes): (Option<u64>, Vec<u8>),
    is_write_back: bool,
    reply: ReplyWrite,
) {
    let is_cached = is_write_back || is_cached(guest, piece.handle);
    let (handle, requested, is_long) = (piece.handle, piece.bytes.len(), bytes.len() > piece.bytes.len());
    let mode = lock(&guest.names).shown(node).map(|shown| shown.attributes.mode);
    guest.spend(bytes.len() as u64);
    guest.change(user, vec![node], Call::Write { handle, offset, bytes }, move |guest, moment, result| {
        let mut is_stale = false;
        let result = result.and_then(|value| {
            let Value::Written { count, attributes } = value else { return Err(Errno::EIO) };
            if mode.is_some_and(|mode| mode != attributes.mode) {
                guest.drop_attributes(node);
            }
            let mut names = lock(&guest.names);
            names.refresh(node, moment, attributes);
            is_stale = !is_cached && names.bypass(node);
            Ok(count)
        });
        match if is_long { guest.long_writes.finish(handle, requested, result) } else { result } {
            Ok(count) if is_stale => forget_contents_then(guest, user, (node, handle), move || reply.written(count)),
            Ok(count) => reply.written(count),
            // The job has ended. After an error of its write-back, the kernel would fail the next close(2) of a sibling.
            Err(Errno::ESRCH | Errno::EBADF | Errno::EINTR) if is_write_back && user.job != JobId::NONE => {
                guest.discard(node);
                reply.written(requested as u32);
            }
            Err(error) => reply.error(error),
        }
    });
}

/// Drops the cache that a write has bypassed. It may be a sibling's, which gets its earlier signals and input first: a read that blocks the
/// invalidation would not wait for them.
fn forget_contents_then(guest: &Arc<Guest>, user: Caller, (node, handle): (u64, u64), then: impl FnOnce() + Send + 'static) {
    match guest.place(node, Some(handle)) {
        Ok(file) if guest.has_siblings() => guest.call(user, Call::Stat(file), move |guest, _, _| guest.forget_contents_then(node, then)),
        _ => guest.forget_contents_then(node, then),
    }
}

fn is_cached(guest: &Guest, handle: u64) -> bool {
    lock(&guest.files).get(&handle).is_some_and(|file| file.is_cached)
}

/// A copy_file_range(2) into the file `node`.
#[derive(Clone, Copy)]
pub(super) struct RangeCopy {
    pub(super) user: Caller,
    pub(super) node: u64,
    /// Handle and offset.
    pub(super) from: (u64, u64),
    pub(super) to: (u64, u64),
    pub(super) bytes: u64,
}

impl RangeCopy {
    /// Copies all but the first `done` bytes.
    pub(super) fn resume(self, guest: &Arc<Guest>, done: u64, reply: ReplyWrite) {
        let left = self.bytes.min(MAX_COPY_BYTES) - done;
        let [from, to] = [self.from, self.to].map(|(handle, offset)| (handle, offset + done));
        let call = Call::Copy { from, to, bytes: left.min(MAX_STEP_BYTES) };
        guest.spend(left.min(MAX_STEP_BYTES));
        guest.change(self.user, vec![self.node], call, move |guest, _, result| match result {
            Ok(Value::Count(MAX_STEP_BYTES)) if left > MAX_STEP_BYTES => self.resume(guest, done + MAX_STEP_BYTES, reply),
            Ok(Value::Count(count)) => reply.written((done + count.min(left)) as u32),
            _ if done > 0 => reply.written(done as u32),
            result => reply.error(result.err().unwrap_or(Errno::EIO)),
        });
    }
}
