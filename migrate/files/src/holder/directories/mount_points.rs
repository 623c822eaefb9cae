//! Names in served directories on which the agent mounts something.
//!
//! Home need not have such a name. The kernel unmounts what is on a name that it is told to forget, or that leads to another node: so these names
//! are answered here, always alike, and changes at home do not affect them.
//!
//! A directory that only home can show is declared in the same way. Each lookup of it is a [`SpecialLookup`](super::special::SpecialLookup).

use std::io;
use std::os::fd::AsFd;
use std::os::fd::AsRawFd;
use std::sync::{PoisonError, RwLock};

use fuser::Errno;
use mosix_sys::fd_table;
use rustix::fs::XattrFlags;

use super::names::Shown;
use crate::trees::protocol::Attributes;

/// Extended attribute by which the agent declares the mount points in a directory: for each a byte for its type, its name, and a slash.
pub(super) const ATTRIBUTE: &str = "trusted.mosix.mount_points";
/// Maximum number of mount points of one guest.
const MAX_MOUNT_POINTS: usize = 1024;
/// Node of the first mount point. No file of home gets such a number.
const FIRST_NODE: u64 = u64::MAX - MAX_MOUNT_POINTS as u64;
const DIRECTORY: u8 = b'd';
const FILE: u8 = b'f';
const HOME_ONLY: u8 = b'h';

/// Makes names in a served directory usable as mount points, each for a directory (`true`) or for another file. For PID 1 of the guest's namespace.
///
/// # Errors
/// The directory is not served, or the guest has too many mount points.
pub fn declare_mount_points(directory: impl AsFd, names: &[(&[u8], bool)]) -> io::Result<()> {
    let entry = |(name, is_directory): &(&[u8], bool)| [&[if *is_directory { DIRECTORY } else { FILE }], *name, b"/"].concat();
    declare(directory, &names.iter().flat_map(entry).collect::<Vec<u8>>())
}

/// Makes each lookup of a name in a served directory a [`SpecialLookup`](super::special::SpecialLookup) that `is_home_only`.
///
/// # Errors
/// As [`declare_mount_points`].
pub fn declare_home_only(directory: impl AsFd, name: &[u8]) -> io::Result<()> {
    declare(directory, &[&[HOME_ONLY], name, b"/"].concat())
}

fn declare(directory: impl AsFd, value: &[u8]) -> io::Result<()> {
    let path = fd_table::link(directory.as_fd().as_raw_fd());
    Ok(rustix::fs::setxattr(path, ATTRIBUTE, value, XattrFlags::empty())?)
}

#[derive(Debug)]
struct MountPoint {
    directory: u64,
    name: Vec<u8>,
    kind: u8,
}

/// The mount points of one guest.
#[derive(Debug, Default)]
pub(super) struct MountPoints(RwLock<Vec<MountPoint>>);

impl MountPoints {
    /// Adds those in a value of [`ATTRIBUTE`].
    pub(super) fn declare(&self, directory: u64, value: &[u8]) -> Result<(), Errno> {
        let mut all = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for (kind, name) in value.split(|byte| *byte == b'/').filter_map(<[u8]>::split_first) {
            // Each job of an environment declares the same ones.
            if all.iter().any(|point| point.directory == directory && point.name == name) {
                continue;
            }
            if all.len() >= MAX_MOUNT_POINTS {
                return Err(Errno::ENOSPC);
            }
            all.push(MountPoint { directory, name: name.to_vec(), kind: *kind });
        }
        Ok(())
    }

    /// The mount point with this name.
    pub(super) fn find(&self, directory: u64, name: &[u8]) -> Option<Shown> {
        let all = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let index = all.iter().position(|point| point.directory == directory && point.name == name)?;
        Some(shown(index, all.get(index)?))
    }

    /// The directory and name of a node that only home can show.
    pub(super) fn home_only(&self, node: u64) -> Option<(u64, Vec<u8>)> {
        let index = usize::try_from(node.checked_sub(FIRST_NODE)?).ok()?;
        let all = self.0.read().unwrap_or_else(PoisonError::into_inner);
        all.get(index).filter(|point| point.kind == HOME_ONLY).map(|point| (point.directory, point.name.clone()))
    }

    /// The mount point with this node.
    pub(super) fn shown(&self, node: u64) -> Option<Shown> {
        let index = usize::try_from(node.checked_sub(FIRST_NODE)?).ok()?;
        Some(shown(index, self.0.read().unwrap_or_else(PoisonError::into_inner).get(index)?))
    }
}

/// Whether this node is a mount point.
pub(super) fn is_mount_point(node: u64) -> bool {
    node >= FIRST_NODE
}

fn shown(index: usize, point: &MountPoint) -> Shown {
    let mode = if point.kind == FILE { libc::S_IFREG } else { libc::S_IFDIR };
    let attributes = Attributes { mode, links: 1, ..Attributes::default() };
    Shown { node: FIRST_NODE + index as u64, attributes, keeps_name: point.kind != HOME_ONLY, keeps_attributes: true }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_names_have_nodes_of_their_own() {
        let points = MountPoints::default();
        points.declare(7, b"dusr/fbin/").unwrap();
        let (usr, bin) = (points.find(7, b"usr").unwrap(), points.find(7, b"bin").unwrap());
        assert!(usr.attributes.is_folder() && !bin.attributes.is_folder());
        assert!(usr.node != bin.node && is_mount_point(usr.node) && !is_mount_point(7));
        assert_eq!((points.shown(bin.node), points.shown(7), points.find(8, b"usr")), (Some(bin), None, None));
        points.declare(7, &b"dusr/".repeat(MAX_MOUNT_POINTS)).unwrap();
        assert!((0..MAX_MOUNT_POINTS).any(|number| points.declare(7, format!("f{number}/").as_bytes()).is_err()));
    }
}
