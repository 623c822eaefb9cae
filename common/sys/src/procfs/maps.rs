//! `/proc/PID/maps`, as in proc_pid_maps(5).
//!
//! A process can have tens of thousands of mappings, and they are read during the downtime. So nothing here allocates, and numbers are
//! parsed on demand. The functions are `#[inline]` so that they get the optimisation level of the calling crate.

use std::ops::Range;

/// A line of `maps`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapEntry<'a> {
    /// The addresses as printed, such as `00400000-00401000`.
    pub range: &'a str,
    /// Four letters, such as `r-xp`.
    pub permissions: &'a str,
    offset: &'a str,
    /// The device as printed, such as `08:01`.
    pub printed_device: &'a str,
    inode: &'a str,
    /// A path, a name such as `[heap]`, or empty. A newline appears as `\012`; the kernel does not escape backslashes, so this is ambiguous.
    pub name: &'a str,
}

/// The entries in the text of `maps` or `smaps`.
#[inline]
pub fn maps(text: &str) -> impl DoubleEndedIterator<Item = MapEntry<'_>> {
    // `lines` would drop a carriage return at the end of a name.
    text.split('\n').filter_map(MapEntry::parse)
}

/// The link below `/proc/PID` for a [range](MapEntry::range). Unlike `maps`, `map_files` has no leading zeros.
#[must_use]
pub fn map_file(range: &str) -> String {
    let (start, end) = range.split_once('-').unwrap_or_default();
    let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap_or(0));
    format!("map_files/{start:x}-{end:x}")
}

impl<'a> MapEntry<'a> {
    /// Parses a line; `None` for the additional lines of `smaps`.
    #[inline]
    #[must_use]
    pub fn parse(line: &'a str) -> Option<Self> {
        let (range, rest) = word(line)?;
        let (permissions, rest) = word(rest).filter(|(permissions, _)| permissions.len() == 4)?;
        let (offset, rest) = word(rest)?;
        let (printed_device, rest) = word(rest)?;
        let (inode, name) = word(rest).unwrap_or((rest, ""));
        Some(Self { range, permissions, offset, printed_device, inode, name: name.trim_ascii_start() })
    }

    /// Start and end address.
    #[inline]
    #[must_use]
    pub fn addresses(&self) -> Option<Range<u64>> {
        let (start, end) = self.range.split_once('-')?;
        Some(u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?)
    }

    /// Offset in the file, in bytes.
    #[inline]
    #[must_use]
    pub fn offset(&self) -> Option<u64> {
        u64::from_str_radix(self.offset, 16).ok()
    }

    /// The device of the file system, as in `mountinfo`. On some file systems stat(2) reports another one.
    #[inline]
    #[must_use]
    pub fn device(&self) -> Option<u64> {
        super::device(self.printed_device, 16)
    }

    /// The inode number; `None` for anonymous memory.
    #[inline]
    #[must_use]
    pub fn inode(&self) -> Option<u64> {
        self.inode.parse().ok().filter(|inode| *inode != 0)
    }

    /// Whether the mapping has `PROT_READ`.
    #[inline]
    #[must_use]
    pub fn is_readable(&self) -> bool {
        self.has(0, b'r')
    }

    /// Whether the mapping has `PROT_WRITE`.
    #[inline]
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.has(1, b'w')
    }

    /// Whether the mapping has `PROT_EXEC`.
    #[inline]
    #[must_use]
    pub fn is_executable(&self) -> bool {
        self.has(2, b'x')
    }

    /// Whether the mapping has `MAP_SHARED`.
    #[inline]
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.has(3, b's')
    }

    /// Whether it is a shared mapping of a file that has a name.
    #[must_use]
    pub fn is_shared_file(&self) -> bool {
        self.is_shared() && self.name.starts_with('/') && !self.name.ends_with(" (deleted)")
    }

    /// Whether writes to the mapping reach its file.
    #[inline]
    #[must_use]
    pub fn writes_to_file(&self) -> bool {
        self.is_shared() && self.is_writable()
    }

    /// The link to the mapped file. Unlike `maps`, `map_files` has no leading zeros.
    #[must_use]
    pub fn link(&self, pid: i32) -> String {
        format!("/proc/{pid}/{}", map_file(self.range))
    }

    #[inline]
    fn has(&self, index: usize, letter: u8) -> bool {
        self.permissions.as_bytes().get(index) == Some(&letter)
    }
}

/// Splits at the first blank.
#[inline]
fn word(text: &str) -> Option<(&str, &str)> {
    let end = text.as_bytes().iter().position(|byte| *byte == b' ')?;
    Some((&text[..end], &text[end + 1..]))
}
