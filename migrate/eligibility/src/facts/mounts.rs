//! What is mounted.

use std::fs;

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

impl Mount {
    /// Those that this process sees, later ones above earlier ones.
    #[must_use]
    pub fn all() -> Vec<Self> {
        fs::read_to_string("/proc/self/mountinfo").unwrap_or_default().lines().filter_map(Self::parse).collect()
    }

    /// Reads a line; `None` if it is none.
    #[must_use]
    pub fn parse(line: &str) -> Option<Self> {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ').skip(4);
        let (path, own) = (left.next()?, left.next()?);
        let mut right = right.split(' ');
        let (kind, whole) = (right.next()?, right.nth(1)?);
        // The kernel writes these characters so.
        let path = path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\");
        Some(Self { path, kind: kind.to_owned(), options: own.split(',').chain(whole.split(',')).map(str::to_owned).collect() })
    }

    /// It has this option.
    #[must_use]
    pub fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own == option)
    }
}
