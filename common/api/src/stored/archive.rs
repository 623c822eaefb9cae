//! Directories and files that are saved with a job.
//!
//! An archive has format 1. tar can read it, because it ignores what follows its end.
//!
//! | part | content |
//! |---|---|
//! | archive | in the pax format |
//! | index | an [`Index`], encoded with postcard |
//! | footer | the index's length and XXH3 as little-endian `u64`, and [`MAGIC`] |

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::manifest::{History, Manifest, Name};

/// The last bytes of an archive.
pub const MAGIC: [u8; 8] = *b"MOSIXcp1";

/// User and group.
pub type Owner = (u32, u32);

/// What an archive beside the images holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Archive {
    /// An absolute path without symbolic links.
    #[serde(with = "crate::checkpoint::any_path")]
    pub path: PathBuf,
    /// The owner and mode of each directory that leads to it, itself included, from the top.
    pub directories: Vec<(Owner, u32)>,
    /// Otherwise it is a single file.
    pub is_directory: bool,
    /// The access ACLs of `directories`.
    #[serde(default)]
    pub acls: Vec<Option<Vec<u8>>>,
    /// The job's groups; `None` for those of the user database.
    #[serde(default)]
    pub groups: Option<Vec<u32>>,
    /// What was at `path` when it was packed.
    #[serde(default)]
    pub original: Option<Identity>,
}

impl Archive {
    /// The directory and the name of a single file.
    pub fn single_file(&self) -> Option<(&Path, &OsStr)> {
        self.path.parent().zip(self.path.file_name()).filter(|_| !self.is_directory)
    }
}

/// Tells a file or directory from a later one at its path, also after a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its inode number.
    pub inode: u64,
    /// Its birth time.
    pub born: SystemTime,
}

/// `files-N.unpacked`, in JSON: when the original of an archive was last known to be in place.
#[derive(Debug, Serialize, Deserialize)]
pub struct Seen {
    /// The boot of that time.
    pub boot: String,
    /// What was at its path.
    pub identity: Option<Identity>,
    /// Somebody has deleted all of it.
    pub is_deleted: bool,
}

/// `taken/N.backing`, in postcard: whether the files of a directory exist elsewhere.
#[derive(Debug, Default, Serialize, Deserialize)]
pub enum Backing {
    /// This is their only copy.
    #[default]
    None,
    /// This is the original, or it was fetched without proof. The job may be removed, but the directory stays.
    Assumed,
    /// These files are on disk elsewhere.
    Verified(Manifest),
    /// The copy is gone, and whatever has its path is not the job's.
    Removed,
}

/// What follows the members of an archive.
#[derive(Debug, Serialize, Deserialize)]
pub struct Index {
    /// The tree as it was packed.
    pub manifest: Manifest,
    /// Where the data of its regular files are.
    pub locations: BTreeMap<Name, Location>,
    /// The earlier versions of the tree.
    pub history: History,
}

/// The place of a regular file in an archive.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Location {
    /// From here on, the extents follow each other.
    pub offset: u64,
    /// The parts of the file that are no holes.
    pub extents: Vec<Range<u64>>,
}
