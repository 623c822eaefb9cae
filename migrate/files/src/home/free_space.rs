//! How much a guest may write to a file before home has done it: see [`crate::holder::room`].

use std::os::fd::BorrowedFd;

use rustix::io::{Errno, Result};

use crate::sys::{self, Quota};

/// Bounds of the space that must stay free for other writers, and for the writes that guests have queued. In between it is a 16th of all space.
const MIN_RESERVE_BYTES: u64 = 16 << 20;
const MAX_RESERVE_BYTES: u64 = 1 << 30;

/// The bytes that can be added to a file without coming near the end of its file system, or of the quota of its owner or group.
pub(crate) fn spare_bytes(file: BorrowedFd<'_>) -> Result<u64> {
    let (system, found) = (rustix::fs::fstatvfs(file)?, rustix::fs::fstat(file)?);
    let on_disk = spare([system.f_blocks, system.f_bavail].map(|blocks| blocks.saturating_mul(system.f_frsize)));
    let in_quota = |(kind, id)| match sys::quota(file, kind, id) {
        Ok(Some(Quota { limit_bytes, used_bytes })) => spare([limit_bytes, limit_bytes.saturating_sub(used_bytes)]),
        // That of another user cannot be read.
        Err(Errno::PERM) => 0,
        Ok(None) | Err(_) => u64::MAX,
    };
    Ok([(sys::USER_QUOTA, found.st_uid), (sys::GROUP_QUOTA, found.st_gid)].into_iter().map(in_quota).fold(on_disk, u64::min))
}

/// A total of 0 stands for no limit.
fn spare([total_bytes, free_bytes]: [u64; 2]) -> u64 {
    if total_bytes == 0 { u64::MAX } else { free_bytes.saturating_sub((total_bytes / 16).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_stays_free() {
        let spare_mib = |total: u64, free: u64| spare([total << 20, free << 20]) >> 20;
        assert_eq!([spare_mib(8, 8), spare_mib(64, 20), spare_mib(1600, 150), spare_mib(1 << 20, 1030)], [0, 4, 50, 6]);
        assert_eq!(spare([0, 0]), u64::MAX);
    }
}
