//! Keeps a long write(2) in one piece on a file that other processes append to, or whose position they share.
//!
//! FUSE splits a write into requests of at most 64 pages, and each buffer of writev(2) takes at least one. Writers on other nodes could get between
//! these. So the first request reads all of the call's data from the writer's memory, home writes that with one call, and the other requests are
//! only acknowledged. The kernel locks the inode meanwhile, so the requests of two calls never alternate.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Mutex;

use mosix_sys::{procfs, sys};

use super::call::Call;
use crate::fragments::MAX_WRITE_BYTES;
use crate::lock;

/// Shorter requests are not examined, because that takes as long as serving them.
const MIN_EXAMINED_BYTES: usize = 256;
/// Minimum number of short buffers that fit into one request.
const MIN_BUFFERS: usize = 16;

/// A FUSE write request on a handle with `FOPEN_DIRECT_IO`.
#[derive(Clone, Copy)]
pub(crate) struct Piece<'a> {
    pub(crate) tid: u32,
    pub(crate) handle: u64,
    pub(crate) offset: u64,
    pub(crate) bytes: &'a [u8],
}

/// What a request needs.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action<'a> {
    /// Write this, which begins with the request's data, and pass the result to [`LongWrites::finish`].
    Write(Cow<'a, [u8]>),
    /// Answer with this count.
    Acknowledge(u32),
}

/// The long writes in progress, at most one for each open handle.
#[derive(Default)]
pub(crate) struct LongWrites(Mutex<HashMap<u64, State>>);

enum State {
    /// Bytes that the kernel has yet to request, and those of them that home has written.
    Writing { tid: u32, unrequested: usize, written: usize },
    /// A call could not be examined, so its next request would be mistaken for the first one.
    Disabled,
}

impl LongWrites {
    /// `is_direct`: the description has `O_DIRECT`, so its writes stay in pieces.
    pub(crate) fn begin<'a>(&self, piece: Piece<'a>, is_direct: bool) -> Action<'a> {
        self.begin_with(piece, || whole_data(piece, is_direct))
    }

    fn begin_with<'a>(&self, piece: Piece<'a>, whole_data: impl FnOnce() -> Option<Cow<'a, [u8]>>) -> Action<'a> {
        let mut all = lock(&self.0);
        match all.get(&piece.handle) {
            Some(State::Disabled) => return Action::Write(piece.bytes.into()),
            Some(State::Writing { tid, .. }) if *tid == piece.tid => {
                return Action::Acknowledge(advance(&mut all, piece.handle, piece.bytes.len()));
            }
            // The previous writer was killed.
            Some(State::Writing { .. }) => drop(all.remove(&piece.handle)),
            None => {}
        }
        drop(all);
        let data = whole_data();
        let state = match &data {
            Some(Cow::Borrowed(_)) => return Action::Write(piece.bytes.into()),
            Some(Cow::Owned(whole)) => State::Writing { tid: piece.tid, unrequested: whole.len(), written: 0 },
            None => State::Disabled,
        };
        lock(&self.0).insert(piece.handle, state);
        Action::Write(data.unwrap_or(piece.bytes.into()))
    }

    /// Turns the result of an [`Action::Write`] into the answer to its request of `length` bytes.
    pub(crate) fn finish<E>(&self, handle: u64, length: usize, result: Result<u32, E>) -> Result<u32, E> {
        let mut all = lock(&self.0);
        let Some(State::Writing { written, .. }) = all.get_mut(&handle) else { return result };
        *written = result.as_ref().map_or(0, |count| *count as usize);
        let count = advance(&mut all, handle, length);
        result.map(|_| count)
    }

    pub(crate) fn release(&self, handle: u64) {
        lock(&self.0).remove(&handle);
    }
}

/// Returns the count for the next request. A short one ends the call.
fn advance(all: &mut HashMap<u64, State>, handle: u64, length: usize) -> u32 {
    let Some(State::Writing { unrequested, written, .. }) = all.get_mut(&handle) else { return 0 };
    let count = length.min(*written);
    (*unrequested, *written) = (unrequested.saturating_sub(length), *written - count);
    if count < length || *unrequested == 0 {
        all.remove(&handle);
    }
    count as u32
}

/// The data of the writer's call; `None` if it cannot be read or sent. Each reason to return only the piece holds for all requests of a call.
fn whole_data(piece: Piece<'_>, is_direct: bool) -> Option<Cow<'_, [u8]>> {
    if piece.bytes.len() < MIN_EXAMINED_BYTES {
        return Some(piece.bytes.into());
    }
    let buffers = Call::of(piece.tid)?.written_buffers(piece.tid)?;
    let length_of = |count| buffers.iter().take(count).fold(0, |sum: usize, (_, length)| sum.saturating_add(*length));
    let length = length_of(buffers.len());
    let is_long = (piece.bytes.len() + 1..=MAX_WRITE_BYTES).contains(&length) && length_of(MIN_BUFFERS) >= MIN_EXAMINED_BYTES;
    if !is_long || piece.offset + length as u64 > file_size_limit(piece.tid)? {
        return Some(piece.bytes.into());
    }
    let (mut whole, mut start) = ((!is_direct).then(|| vec![0; length])?, 0);
    for (address, length) in buffers {
        sys::read_memory(piece.tid.cast_signed(), address, &mut whole[start..start + length]).ok().filter(|count| *count == length)?;
        start += length;
    }
    whole.starts_with(piece.bytes).then_some(whole.into())
}

/// `RLIMIT_FSIZE`, at which the kernel shortens the call.
pub(crate) fn file_size_limit(tid: u32) -> Option<u64> {
    let limits = procfs::text(tid, "limits").ok()?;
    let soft = limits.lines().find_map(|line| line.strip_prefix("Max file size"))?.split_ascii_whitespace().next()?;
    Some(soft.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: Piece<'_> = Piece { tid: 7, handle: 1, offset: 0, bytes: b"abcd" };

    fn begin<'a>(writes: &LongWrites, piece: Piece<'a>) -> Action<'a> {
        writes.begin_with(piece, || Some(PIECE.bytes.repeat(3).into()))
    }

    #[test]
    fn the_answers_add_up_to_what_home_has_written() {
        let writes = LongWrites::default();
        for (result, first, others) in [(Ok(12), Ok(4), &[4, 4][..]), (Ok(8), Ok(4), &[4, 0]), (Ok(3), Ok(3), &[]), (Err(5), Err(5), &[])] {
            assert_eq!(begin(&writes, PIECE), Action::Write(b"abcdabcdabcd".into()));
            assert_eq!(writes.finish(1, 4, result), first);
            others.iter().for_each(|count| assert_eq!(begin(&writes, PIECE), Action::Acknowledge(*count)));
            assert!(lock(&writes.0).is_empty());
        }
    }

    #[test]
    fn a_killed_writer_swallows_no_later_write() {
        let writes = LongWrites::default();
        begin(&writes, PIECE);
        assert_eq!(writes.finish::<i32>(1, 4, Ok(12)), Ok(4));
        assert!(matches!(begin(&writes, Piece { tid: 8, ..PIECE }), Action::Write(_)));
    }

    #[test]
    fn a_call_that_began_in_pieces_is_not_written_again() {
        let writes = LongWrites::default();
        assert_eq!([writes.begin_with(PIECE, || None), begin(&writes, PIECE)], [(); 2].map(|()| Action::Write(PIECE.bytes.into())));
    }
}
