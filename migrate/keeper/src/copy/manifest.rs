//! The description of a tree. These types are stored with postcard, so a change needs a new version of the bundle's format.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// A path relative to the top of a tree, whose own name is empty. A directory sorts before its entries.
pub(crate) type Name = OsString;
pub(crate) type Entries = BTreeMap<Name, Entry>;

/// The names, checksums and attributes of all files in a tree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) entries: Entries,
    /// The inode number of the top directory.
    pub(crate) inode: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) contents: Contents,
    pub(crate) attributes: Attributes,
    /// A hash of all names of the inode, if the tree has several.
    pub(crate) links: Option<u128>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Contents {
    Directory,
    File {
        size: u64,
        checksum: u128,
    },
    Symlink(OsString),
    Fifo,
    /// A socket, a device, or a file that was not read. No bundle has one.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attributes {
    pub(crate) mode: u32,
    /// `None` if it is not known.
    pub(crate) gid: Option<u32>,
    /// Seconds and nanoseconds.
    pub(crate) mtime: (i64, i64),
    /// Includes POSIX ACLs.
    pub(crate) xattrs: BTreeMap<OsString, Vec<u8>>,
}

impl Manifest {
    /// Whether the tree has nothing but its top directory.
    pub fn is_empty(&self) -> bool {
        self.entries.keys().all(|name| name.is_empty())
    }

    /// Whether no name leads out of the tree, directly or through a symbolic link.
    pub(crate) fn is_confined(&self) -> bool {
        self.entries.keys().filter(|name| !name.is_empty()).all(|name| {
            let is_plain = name.as_bytes().split(|byte| *byte == b'/').all(|part| !matches!(part, b"" | b"." | b".."));
            is_plain && (parent(name).is_empty() || self.entries.get(parent(name)).is_some_and(Entry::is_directory))
        })
    }
}

impl Entry {
    pub(crate) fn is_directory(&self) -> bool {
        self.contents == Contents::Directory
    }
}

impl Attributes {
    /// Applies the changes from `before` to `after`, attribute by attribute.
    pub(crate) fn with_changes(&self, before: &Self, after: &Self) -> Self {
        fn pick<T: PartialEq>(own: T, before: T, after: T) -> T {
            if before == after { own } else { after }
        }
        let xattr = |key: &OsString| {
            let value = pick(self.xattrs.get(key), before.xattrs.get(key), after.xattrs.get(key))?;
            Some((key.clone(), value.clone()))
        };
        Self {
            mode: pick(self.mode, before.mode, after.mode),
            gid: pick(self.gid, before.gid, after.gid).or(self.gid),
            mtime: pick(self.mtime, before.mtime, after.mtime),
            xattrs: self.xattrs.keys().chain(after.xattrs.keys()).filter_map(xattr).collect(),
        }
    }
}

/// The top is its own parent.
pub(crate) fn parent(name: &OsStr) -> &OsStr {
    Path::new(name).parent().map_or(name, Path::as_os_str)
}

pub(crate) fn contents_of<'a>(entries: &'a Entries, name: &OsStr) -> Option<&'a Contents> {
    entries.get(name).map(|entry| &entry.contents)
}
