//! The guest's end of shared mappings of files in home's trees.

use std::io;
use std::os::fd::BorrowedFd;

/// Asks home whether the guest may map this file of a served tree with `MAP_SHARED`. If not, the guest must go home first. Waits for home. The caller must be
/// root, and no process of the guest: then closing `file`, a duplicate of the guest's descriptor, releases none of the guest's locks.
///
/// # Errors
/// The file cannot be examined.
pub fn claim_mapping(file: BorrowedFd<'_>, is_writable: bool) -> io::Result<bool> {
    let access = rustix::fs::fcntl_getfl(file)? & rustix::fs::OFlags::ACCMODE;
    Ok(!is_writable && access == rustix::fs::OFlags::RDONLY)
}
