//! The description of a tree. These types are stored with postcard, so a change needs a new version of the [archive's](super::archive) format.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Maximum number of failed returns that are remembered. Files of earlier ones count as conflicts.
const MAX_RETURNS: usize = 4;

/// A path relative to the top of a tree, whose own name is empty. A directory sorts before its entries.
pub type Name = OsString;
/// The files of a tree.
pub type Entries = BTreeMap<Name, Entry>;

/// The names, checksums and attributes of all files in a tree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Its files.
    pub entries: Entries,
    /// The inode number of the top directory.
    pub inode: u64,
}

/// One name in a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its type and data.
    pub contents: Contents,
    /// Its metadata.
    pub attributes: Attributes,
    /// A hash of all names of the inode, if the tree has several.
    pub links: Option<u128>,
}

/// What a name stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// Its entries have names of their own.
    Directory,
    /// A regular file.
    File {
        /// In bytes.
        size: u64,
        /// Of its data.
        checksum: u128,
    },
    /// A symbolic link to this path.
    Symlink(OsString),
    /// A named pipe.
    Fifo,
    /// A socket, a device, or a file that was not read. No archive has one.
    Unknown,
}

/// What is copied besides the contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// Its permissions.
    pub mode: u32,
    /// `None` if it is not known.
    pub gid: Option<u32>,
    /// Seconds and nanoseconds.
    pub mtime: (i64, i64),
    /// Includes POSIX ACLs.
    pub xattrs: BTreeMap<OsString, Vec<u8>>,
}

/// The past of a copy. It travels with the job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// The job's supplementary groups, if they are known.
    pub groups: Option<Vec<u32>>,
    /// The original when it was taken. Older releases record none.
    pub base: Option<Manifest>,
    /// Later versions, of which the original may have received any part.
    pub returns: Vec<Manifest>,
    /// Attributes that the copy could not get: the intended ones, and those that it got instead.
    pub substitutes: BTreeMap<Name, (Attributes, Attributes)>,
}

impl Manifest {
    /// Whether the tree has nothing but its top directory.
    pub fn is_empty(&self) -> bool {
        self.entries.keys().all(|name| name.is_empty())
    }

    /// Whether no name leads out of the tree, directly or through a symbolic link.
    pub fn is_confined(&self) -> bool {
        self.entries.keys().filter(|name| !name.is_empty()).all(|name| {
            let is_plain = name.as_bytes().split(|byte| *byte == b'/').all(|part| !matches!(part, b"" | b"." | b".."));
            is_plain && (parent(name).is_empty() || self.entries.get(parent(name)).is_some_and(Entry::is_directory))
        })
    }
}

impl History {
    /// Starts the history of a copy of `original`.
    pub fn new(original: Manifest) -> Self {
        Self { base: Some(original), ..Self::default() }
    }

    /// Whether the original's manifest is known. Otherwise a merge relies on timestamps.
    pub fn is_exact(&self) -> bool {
        self.base.is_some()
    }

    /// Records that this version is about to be merged into the original, while the job may yet continue in the copy.
    pub fn record_return(&mut self, copy: &Manifest) {
        if self.returns.len() == MAX_RETURNS {
            self.returns.remove(0);
        }
        self.returns.push(Manifest { entries: self.intended(copy), inode: copy.inode });
    }

    /// The entries of a copy, without the substitutes.
    pub fn intended(&self, copy: &Manifest) -> Entries {
        let mut entries = copy.entries.clone();
        for (name, (intended, substitute)) in &self.substitutes {
            if let Some(entry) = entries.get_mut(name) {
                entry.attributes = intended.with_changes(substitute, &entry.attributes);
            }
        }
        entries
    }

    /// Whether all versions agree with the job's entry, so that the local file is irrelevant.
    pub fn is_unchanged(&self, name: &OsStr, job: Option<&Entry>) -> bool {
        self.is_exact() && self.base.iter().chain(&self.returns).all(|version| version.entries.get(name) == job)
    }
}

impl Entry {
    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.contents == Contents::Directory
    }
}

impl Attributes {
    /// Applies the changes from `before` to `after`, attribute by attribute.
    pub fn with_changes(&self, before: &Self, after: &Self) -> Self {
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
pub fn parent(name: &OsStr) -> &OsStr {
    Path::new(name).parent().map_or(name, Path::as_os_str)
}

/// The contents of the entry with this name.
pub fn contents_of<'a>(entries: &'a Entries, name: &OsStr) -> Option<&'a Contents> {
    entries.get(name).map(|entry| &entry.contents)
}
