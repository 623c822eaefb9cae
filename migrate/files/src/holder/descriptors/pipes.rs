//! What other programs of the holder can learn of a served pipe, by its link in `/proc/PID/fd`.

use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statvfs, statx};

/// `st_blocks` of a served pipe, which no real file has. `mosix_attributes::file_identity` gives such a file the type of a pipe.
pub const PIPE_BLOCKS: u64 = u64::MAX - 1;

/// Asks neither the server nor home.
#[must_use]
pub fn is_served_pipe(link: &Path) -> bool {
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::BLOCKS).is_ok_and(|found| found.stx_blocks == PIPE_BLOCKS)
}

/// The number of bytes in a served pipe; 0 if its home is too old to tell. The kernel answers `FIONREAD` itself, so this goes by statfs(2).
#[must_use]
pub fn unread_bytes(link: &Path) -> u64 {
    statvfs(link).map_or(0, |space| space.f_blocks)
}
