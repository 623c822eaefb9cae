//! Writes to served descriptors.

use std::sync::Arc;

use fuser::{Errno, FileHandle, OpenFlags, ReplyWrite, Request};

use super::filesystem::{patience, process_of};
use super::handles::Bound;
use super::size_limit;
use crate::holder::long_writes::{Action, Piece};
use crate::holder::order::Target;
use crate::holder::shared::Shared;
use crate::protocol::{Done, Place, UserCall, What};
use crate::trees::user_of;

pub(super) fn write(shared: &Arc<Shared>, request: &Request, piece: Piece<'_>, flags: OpenFlags, reply: ReplyWrite) {
    let (file, at) = match shared.place(Some(piece.tid), FileHandle(piece.handle), piece.offset, true, flags) {
        Ok(place) => place,
        Err(error) => return reply.error(error),
    };
    shared.before_change(piece.tid, Target::Description(file));
    if shared.is_stream(file) {
        return to_pipe(shared, request, file, piece, flags, reply);
    }
    shared.writes(file);
    if shared.is_input(file) {
        // The guest has reopened it with more access.
        let call = UserCall::Write { offset: (flags.0 & libc::O_APPEND == 0).then_some(piece.offset), bytes: piece.bytes.to_vec() };
        let result = shared.ask_as(user_of(request), file, call).unwrap_or(Err(libc::EBADF));
        shared.writes(file);
        answer(reply, count(result));
    } else if shared.is_cached(file) {
        shared.ask_or_wait(file, What::Write { at, bytes: piece.bytes.to_vec() }, None, move |shared, result| {
            shared.writes(file);
            answer(reply, count(result));
        });
    } else {
        to_shared_file(shared, request, (file, at), piece, flags, reply);
    }
}

fn to_shared_file(
    shared: &Arc<Shared>,
    request: &Request,
    (file, at): (u16, Place),
    piece: Piece<'_>,
    flags: OpenFlags,
    reply: ReplyWrite,
) {
    let mut bytes = match shared.long_writes.begin(piece, flags.0 & libc::O_DIRECT != 0) {
        Action::Write(bytes) => bytes.into_owned(),
        Action::Acknowledge(count) => return reply.written(count),
    };
    let (handle, offset, requested) = (FileHandle(piece.handle), piece.offset, piece.bytes.len());
    let finish = move |shared: &Shared, result| answer(reply, shared.long_writes.finish(handle.0, requested, result));
    let moves_position = matches!(at, Place::Here(_));
    match size_limit::allowed_bytes(shared, piece.tid, file, at, bytes.len()) {
        0 if !bytes.is_empty() => {
            let _ = crate::sys::signal_thread(process_of(piece.tid), piece.tid.cast_signed(), libc::SIGXFSZ);
            return finish(shared, Err(libc::EFBIG));
        }
        allowed => bytes.truncate(allowed),
    }
    let is_queued = shared.outputs.takes(file, user_of(request), bytes.len());
    shared.home.rooms.spend(bytes.len() as u64);
    if is_queued {
        let (own, length) = (shared.clone(), bytes.len() as u32);
        if moves_position {
            // The next one may come before home has written this.
            let _ = shared.with(handle, |bound| bound.went_on(offset, length.into()));
        }
        return shared.outputs.write(file, at, bytes, move |result| {
            if result.is_err() {
                let _ = own.with(handle, Bound::lost_track);
            }
            finish(&own, result.map(|()| length));
        });
    }
    // `before_change` has left that to the queue of an output.
    if shared.outputs.has(file) {
        shared.flush_writes();
    }
    let appends = flags.0 & libc::O_APPEND != 0;
    shared.ask_or_wait(file, What::Write { at, bytes }, patience(request, flags, libc::POLLOUT), move |shared, result| {
        let result = count(result);
        if let Some(count) = result.ok().filter(|_| moves_position).map(u64::from) {
            let _ = shared.with(handle, |bound| if appends { bound.appended(offset + count) } else { bound.went_on(offset, count) });
        }
        finish(shared, result);
    });
}

fn to_pipe(shared: &Arc<Shared>, request: &Request, file: u16, piece: Piece<'_>, flags: OpenFlags, reply: ReplyWrite) {
    let (tid, handle, length, bytes) = (piece.tid, FileHandle(piece.handle), piece.bytes.len(), piece.bytes.to_vec());
    let then = move |shared: &Shared, result| {
        let result = count(result);
        if result == Err(libc::EAGAIN) || result.is_ok_and(|count| (count as usize) < length) {
            shared.notify_later(handle, file, libc::POLLOUT);
        } else if result == Err(libc::EPIPE) {
            let _ = crate::sys::signal_thread(process_of(tid), tid.cast_signed(), libc::SIGPIPE);
        }
        answer(reply, result);
    };
    match patience(request, flags, libc::POLLOUT) {
        Some(_) => shared.fill_pipe(tid, file, bytes, 0, Box::new(then)),
        None => shared.ask_or_wait(file, What::Write { at: Place::Here(None), bytes }, None, then),
    }
}

fn count(result: Result<Done, i32>) -> Result<u32, i32> {
    if let Done::Count(count) = result? { Ok(count) } else { Err(libc::EIO) }
}

fn answer(reply: ReplyWrite, result: Result<u32, i32>) {
    match result {
        Ok(count) => reply.written(count),
        Err(error) => reply.error(Errno::from_i32(error)),
    }
}
