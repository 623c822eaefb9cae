//! `RLIMIT_FSIZE` for a description that others share. The guest's kernel knows neither its position nor the end of its file.

use crate::holder::long_writes::file_size_limit;
use crate::holder::room::Key;
use crate::holder::shared::Shared;
use crate::protocol::{Done, Jump, Place, What};

/// Within this distance of the limit each write asks home for its place. The distance is left for other writers.
const RESERVE_BYTES: u64 = 16 << 20;

/// How many of the `bytes` the thread may write there. May wait for home.
pub(super) fn allowed_bytes(shared: &Shared, tid: u32, file: u16, at: Place, bytes: usize) -> usize {
    let distance = || {
        let limit = file_size_limit(tid).filter(|limit| *limit < u64::MAX);
        limit.and_then(|limit| Some(limit.saturating_sub(offset(shared, file, at)?))).unwrap_or(u64::MAX)
    };
    let is_far = || shared.home.rooms.fit(Key::SizeLimit { file, tid }, bytes, || distance().saturating_sub(RESERVE_BYTES));
    // The kernel has checked a write at an explicit offset.
    if matches!(at, Place::At(_)) || is_far() { bytes } else { distance().min(bytes as u64) as usize }
}

/// Where home would write, if it is a regular file.
fn offset(shared: &Shared, file: u16, at: Place) -> Option<u64> {
    shared.outputs.finish(file);
    let Ok(Done::Stat(stat)) = shared.home.ask(file, &What::Stat) else { return None };
    let position = || if let Ok(Done::Offset(at)) = shared.home.ask(file, &What::Move(Jump::By(0))) { Some(at) } else { None };
    match at {
        _ if stat.mode & libc::S_IFMT != libc::S_IFREG => None,
        Place::End | Place::Here(Some(Jump::End)) => Some(stat.bytes),
        Place::At(offset) | Place::Here(Some(Jump::To(offset))) => Some(offset),
        Place::Here(Some(Jump::By(bytes))) => position()?.checked_add_signed(bytes),
        Place::Here(None) => position(),
    }
}
