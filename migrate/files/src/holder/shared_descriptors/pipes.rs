//! What other programs of the holder can learn of a served pipe, by its link in `/proc/PID/fd`.

use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, getxattr, statvfs, statx};

use crate::protocol::UserCall;
use crate::trees::protocol::User;

/// Reading the attribute `PREFIX.UID` or `PREFIX.UID.BYTES` makes the call of [`pipe_size`]. Only root can do that, and unlike setxattr(2) it does not
/// wait for a blocked write.
const SIZE_PREFIX: &str = "trusted.mosix.pipe-size.";

/// `st_blocks` of a served pipe, which no real file has. The guest's supervisor gives such a file the type of a pipe.
pub const PIPE_BLOCKS: u64 = u64::MAX - 1;

/// Asks neither the server nor home.
#[must_use]
pub fn is_served_pipe(link: &Path) -> bool {
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::BLOCKS).is_ok_and(|found| found.stx_blocks == PIPE_BLOCKS)
}

/// The number of bytes in a served pipe. The kernel answers `FIONREAD` itself, so this goes by statfs(2).
#[must_use]
pub fn unread_bytes(link: &Path) -> u64 {
    statvfs(link).map_or(0, |space| space.f_blocks)
}

/// Makes `F_SETPIPE_SZ` at home for user `uid`, or `F_GETPIPE_SZ` without `bytes`.
///
/// # Errors
/// The `errno` of the call.
pub fn pipe_size(link: &Path, uid: u32, bytes: Option<u32>) -> Result<u32, i32> {
    let (name, mut size) = (format!("{SIZE_PREFIX}{uid}{}", bytes.map(|bytes| format!(".{bytes}")).unwrap_or_default()), [0; 4]);
    getxattr(link, name, &mut size).map_err(rustix::io::Errno::raw_os_error)?;
    Ok(u32::from_ne_bytes(size))
}

/// The call for which this attribute stands.
pub(super) fn size_call(name: &[u8]) -> Option<(User, UserCall)> {
    let mut numbers = std::str::from_utf8(name).ok()?.strip_prefix(SIZE_PREFIX)?.split('.').flat_map(str::parse);
    // The group does not matter for the limits of pipes.
    Some((User { uid: numbers.next()?, gid: 0 }, UserCall::PipeSize(numbers.next())))
}
