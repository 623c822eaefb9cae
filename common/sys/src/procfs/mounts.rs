//! `/proc/PID/mountinfo`, as in proc_pid_mountinfo(5).

use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use crate::path_text::{bytes_of, text_of};

/// A line of `mountinfo`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MountEntry<'a> {
    /// The mount ID, which is `mnt_id` in `fdinfo`.
    pub id: i32,
    /// The ID of the parent mount.
    pub parent: i32,
    /// The device of the file system, as an `st_dev`.
    pub device: u64,
    root: &'a str,
    mount_point: &'a str,
    /// Options of the mount, separated by commas.
    pub options: &'a str,
    /// The file system type, such as `ext4` or `fuse.sshfs`.
    pub kind: &'a str,
    source: &'a str,
    /// Options of the file system, separated by commas.
    pub super_options: &'a str,
}

/// Reads `/proc/PID/mountinfo`. Bytes that are not UTF-8 are preserved as in [`crate::path_text`].
///
/// # Errors
/// The file cannot be read.
pub fn mountinfo(pid: impl Display) -> io::Result<String> {
    std::fs::read(format!("/proc/{pid}/mountinfo")).map(text_of)
}

/// The entries in the text of [`mountinfo`].
pub fn mounts(text: &str) -> impl DoubleEndedIterator<Item = MountEntry<'_>> {
    text.lines().filter_map(MountEntry::parse)
}

impl<'a> MountEntry<'a> {
    /// The source of the mounts [for overlays](Self::is_for_overlays).
    pub const OVERLAY_SOURCE: &'static str = "mosix";

    /// Parses a line.
    #[must_use]
    pub fn parse(line: &'a str) -> Option<Self> {
        // The source can be empty, so blanks must not be merged.
        let mut fields = line.split(' ');
        let (id, parent) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let device = super::device(fields.next()?, 10)?;
        let (root, mount_point, options) = (fields.next()?, fields.next()?, fields.next()?);
        // The number of optional fields varies.
        fields.find(|field| *field == "-")?;
        Some(Self {
            id,
            parent,
            device,
            root,
            mount_point,
            options,
            kind: fields.next()?,
            source: fields.next()?,
            super_options: fields.next()?,
        })
    }

    /// Whether this is an overlay that `mosixd` has put on a stub's file in `/proc`, or one of the two file systems that it needs for them.
    #[must_use]
    pub fn is_for_overlays(&self) -> bool {
        self.source == Self::OVERLAY_SOURCE && ["bpf", "proc"].contains(&self.kind)
    }

    /// The directory of the file system that is mounted.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        unescape(self.root)
    }

    /// The mount point, relative to the root directory of the process.
    #[must_use]
    pub fn mount_point(&self) -> PathBuf {
        unescape(self.mount_point)
    }
}

/// The kernel writes blanks, tabs, newlines and backslashes as a backslash and three octal digits.
fn unescape(field: &str) -> PathBuf {
    let escaped = bytes_of(field);
    let (mut path, mut rest) = (Vec::with_capacity(escaped.len()), &*escaped);
    loop {
        let (byte, length) = match *rest {
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => (((a & 7) << 6) | ((b & 7) << 3) | (c & 7), 4),
            [byte, ..] => (byte, 1),
            [] => return OsString::from_vec(path).into(),
        };
        path.push(byte);
        rest = &rest[length..];
    }
}
