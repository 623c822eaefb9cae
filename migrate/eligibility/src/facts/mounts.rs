//! What is mounted.

use mosix_sys::procfs::{self, MountEntry};

/// A line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Where.
    pub path: String,
    /// Type of the file system.
    pub kind: String,
    /// Of the mount and of its file system.
    pub options: Vec<String>,
}

impl From<MountEntry<'_>> for Mount {
    fn from(entry: MountEntry<'_>) -> Self {
        let options = entry.options.split(',').chain(entry.super_options.split(',')).map(str::to_owned).collect();
        Self { path: entry.mount_point().to_string_lossy().into_owned(), kind: entry.kind.to_owned(), options }
    }
}

impl Mount {
    /// Those that this process sees, later ones above earlier ones.
    #[must_use]
    pub fn all() -> Vec<Self> {
        procfs::mounts(&procfs::mountinfo("self").unwrap_or_default()).map(Self::from).collect()
    }

    /// Reads a line; `None` if it is none.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        MountEntry::parse(line).map(Self::from)
    }

    /// It has this option.
    #[must_use]
    pub fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }
}
