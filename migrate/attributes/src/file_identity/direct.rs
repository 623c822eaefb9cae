//! Calls of the `stat` family that no thunk corrects: those of static programs, Go programs and other C libraries.
//!
//! The guest's seccomp filter holds them by their addresses. It can do so for all programs at their usual addresses, but a static position-independent
//! program lies among the libraries. So the source names the code of each process that gets no thunk.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;

use mosix_files::trees::identity::{FILE_ATTRIBUTE, PLAIN_BLOCK_BYTES, as_in_statx, block_bytes_at_home};
use mosix_sys::procfs;

use crate::patch::{LIBC, LOADER};
use crate::sys;

/// In the image directory: JSON, a list of pairs of a first address and an end.
const FILE: &str = "direct-stat-calls";

/// Address ranges of code whose calls are not corrected.
#[derive(Debug, Clone, Default)]
pub(super) struct Code(BTreeSet<(u64, u64)>);

impl Code {
    /// Adds glibc, or all code of a process without it. The loader's calls are never corrected, and a process may not have loaded glibc yet.
    pub(super) fn add_process(&mut self, pid: i32) {
        let maps = procfs::text(pid, "maps").unwrap_or_default();
        let code =
            || procfs::maps(&maps).filter(|entry| entry.is_executable() && !entry.name.starts_with("[v") && !entry.name.ends_with(LOADER));
        let has_glibc = code().any(|entry| entry.name.ends_with(LIBC));
        code().filter(|entry| !has_glibc || entry.name.ends_with(LIBC)).filter_map(|entry| entry.addresses()).for_each(|it| self.add(it));
    }

    pub(super) fn add(&mut self, range: Range<u64>) {
        self.0.insert((range.start, range.end));
    }

    pub(super) fn store(&self, dir: &Path) -> io::Result<()> {
        if self.0.is_empty() { Ok(()) } else { fs::write(dir.join(FILE), serde_json::to_vec(&self.0)?) }
    }
}

/// The code without a thunk that the source has named in the image directory.
///
/// # Errors
/// The file exists and cannot be read.
pub fn code_in(dir: &Path) -> io::Result<Vec<Range<u64>>> {
    let pairs: Vec<(u64, u64)> = match fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        text => serde_json::from_slice(&text?)?,
    };
    Ok(pairs.into_iter().map(|(start, end)| start..end).collect())
}

/// The structure that a call returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// `struct stat`.
    Stat,
    /// `struct statx`.
    Statx {
        /// Its `AT_STATX_SYNC_TYPE` flags.
        flags: i32,
        /// The wanted fields.
        mask: u32,
    },
}

/// The status of a file as a thunk would return it. The caller must have the guest's root directory, whose `devices` are those of
/// [`devices_of`](mosix_files::trees::identity::devices_of).
///
/// # Errors
/// Those of stat(2).
pub fn status(path: &str, form: Form, devices: &[(u64, u64)]) -> io::Result<Vec<u8>> {
    let path = CString::new(path)?;
    let bytes = match form {
        Form::Stat => sys::stat(&path)?,
        Form::Statx { flags, mask } => sys::statx(&path, flags, mask)?,
    };
    Ok(corrected(bytes, form, devices))
}

/// Makes the same corrections in a structure that the kernel has written to the memory of a thread.
///
/// # Errors
/// The thread has ended, or has unmapped the memory.
pub fn correct_in(tid: i32, address: u64, form: Form, devices: &[(u64, u64)]) -> io::Result<()> {
    let mut bytes = vec![0; if form == Form::Stat { size_of::<libc::stat>() } else { size_of::<libc::statx>() }];
    mosix_sys::sys::read_memory(tid, address, &mut bytes)?;
    mosix_sys::sys::write_memory(tid, address, &corrected(bytes, form, devices))
}

fn corrected(mut bytes: Vec<u8>, form: Form, devices: &[(u64, u64)]) -> Vec<u8> {
    use std::mem::offset_of;

    use libc::{stat, statx};
    let ([device_at, inode_at, block_at], encode): (_, fn(u64) -> u64) = match form {
        Form::Stat => ([offset_of!(stat, st_dev), offset_of!(stat, st_ino), offset_of!(stat, st_blksize)], |device| device),
        Form::Statx { .. } => ([offset_of!(statx, stx_dev_major), offset_of!(statx, stx_ino), offset_of!(statx, stx_blksize)], as_in_statx),
    };
    match form {
        Form::Stat => super::pipes::correct(&mut bytes, offset_of!(stat, st_mode), offset_of!(stat, st_blocks)),
        Form::Statx { .. } => super::pipes::correct(&mut bytes, offset_of!(statx, stx_mode), offset_of!(statx, stx_blocks)),
    }
    let word = |at: usize| bytes[at..].first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
    let Some(place) = devices.iter().position(|(own, _)| encode(*own) == word(device_at)) else { return bytes };
    let mark = word(block_at) as u32;
    let is_plain = place != 0 || mark == PLAIN_BLOCK_BYTES;
    let (device, inode) = if is_plain { None } else { numbers_at_home(word(inode_at)) }.unwrap_or((devices[place].1, word(inode_at)));
    bytes[device_at..][..8].copy_from_slice(&encode(device).to_le_bytes());
    bytes[inode_at..][..8].copy_from_slice(&inode.to_le_bytes());
    if place == 0 {
        bytes[block_at..][..4].copy_from_slice(&block_bytes_at_home(mark).to_le_bytes());
    }
    bytes
}

/// Device and inode of the served file that has the inode number `node` here.
fn numbers_at_home(node: u64) -> Option<(u64, u64)> {
    let letters = (0..16).map(|digit| b'a' + (node >> (4 * digit) & 15) as u8);
    let name: Vec<u8> = FILE_ATTRIBUTE.iter().copied().chain(letters).collect();
    let mut value = [0; 24];
    let length = rustix::fs::getxattr("/", name, &mut value).ok()?;
    let [device, inode, _] = value[..length].as_chunks().0 else { return None };
    Some((u64::from_le_bytes(*device), u64::from_le_bytes(*inode)))
}
