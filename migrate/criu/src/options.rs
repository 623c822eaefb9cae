//! Options of dumps and restores beyond those every request has, most of them switches of our patches.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use crate::rpc;

/// The memory whose contents a dump leaves out, because the caller carries them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Skeleton {
    /// Private memory.
    Private,
    /// Shared memory, too.
    All,
}

/// What moves ask for as [`DumpOptions::ghost_limit_bytes`]. Larger deleted files are refused before anything is stopped.
pub const GHOST_LIMIT_BYTES: u32 = 64 << 20;

/// Options of a dump.
#[derive(Debug, Clone, Copy, Default)]
pub struct DumpOptions<'a> {
    /// Leave out the contents of memory; without it the images have everything.
    pub skeleton: Option<Skeleton>,
    /// File written by [`write_trusted`]: memory that CRIU does not even look at. Read while the processes are stopped, so it
    /// may be written until [`crate::Stage::PreDump`] is answered.
    pub trust: Option<&'a Path>,
    /// Folder filled by [`copy_smaps`]. May be filled until [`crate::Stage::PreDump`] is answered.
    pub smaps: Option<&'a Path>,
    /// File for the cache of kernel features; on a tmpfs.
    pub kerndat: Option<&'a Path>,
    /// Stop tasks without hardware breakpoints, which may take 15 ms.
    pub no_breakpoints: bool,
    /// Carry established TCP connections.
    pub tcp_established: bool,
    /// Carry file locks held inside the tree.
    pub file_locks: bool,
    /// Largest deleted file that is carried along, in bytes; CRIU's own limit is 1 MiB.
    pub ghost_limit_bytes: Option<u32>,
}

impl DumpOptions<'_> {
    /// Environment of the worker.
    pub(crate) fn env(&self) -> Vec<(&'static str, OsString)> {
        let mut env = Vec::new();
        match self.skeleton {
            Some(Skeleton::Private) => env.push(("CRIU_SKELETON", "private".into())),
            Some(Skeleton::All) => env.push(("CRIU_SKELETON", "all".into())),
            None => {}
        }
        let paths = [("CRIU_SKELETON_TRUST", self.trust), ("CRIU_SMAPS", self.smaps), ("CRIU_KERNDAT", self.kerndat)];
        env.extend(paths.into_iter().filter_map(|(name, path)| Some((name, path?.into()))));
        if self.no_breakpoints {
            env.push(("CRIU_NO_BREAKPOINTS", "1".into()));
        }
        env
    }

    /// Adds these options to those of a request.
    pub(crate) fn complete(&self, opts: rpc::CriuOpts) -> rpc::CriuOpts {
        rpc::CriuOpts {
            tcp_established: self.tcp_established.then_some(true),
            file_locks: self.file_locks.then_some(true),
            ghost_limit: self.ghost_limit_bytes,
            ..opts
        }
    }
}

/// Options of a restore.
#[derive(Debug, Clone, Copy, Default)]
pub struct RestoreOptions<'a> {
    /// File for the cache of kernel features; on a tmpfs.
    pub kerndat: Option<&'a Path>,
    /// Stop tasks without hardware breakpoints, which may take 15 ms.
    pub no_breakpoints: bool,
    /// Existing process group of the caller's session in which the restored root is to be, if not that of the caller.
    pub group: Option<i32>,
    /// Make established TCP connections again; the network must be as it was.
    pub tcp_established: bool,
    /// Take the file locks that the images list.
    pub file_locks: bool,
}

impl RestoreOptions<'_> {
    pub(crate) fn env(&self) -> Vec<(&'static str, OsString)> {
        let mut env = Vec::new();
        if let Some(path) = self.kerndat {
            env.push(("CRIU_KERNDAT", path.into()));
        }
        if self.no_breakpoints {
            env.push(("CRIU_NO_BREAKPOINTS", "1".into()));
        }
        env
    }
}

/// Memory that a dump does not look at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrustedRange {
    /// Process as the worker sees it; 0: the range is one of inode numbers, see [`TrustedRange::shared`].
    pub pid: i32,
    /// First address.
    pub start: u64,
    /// First address after it.
    pub end: u64,
}

impl TrustedRange {
    /// A piece of shared memory without a file system.
    pub fn shared(inode: u64) -> Self {
        let id = shared_id(inode);
        Self { pid: 0, start: id, end: id + 1 }
    }
}

/// By which CRIU knows shared memory: the lower half of its inode number.
pub fn shared_id(inode: u64) -> u64 {
    inode & u64::from(u32::MAX)
}

/// CRIU compares each mapping with each range, and refuses more.
pub const MAX_TRUSTED_RANGES: usize = 4096;

/// Writes the file for [`DumpOptions::trust`].
///
/// # Errors
/// From the file system, or more than [`MAX_TRUSTED_RANGES`].
pub fn write_trusted(path: &Path, ranges: &[TrustedRange]) -> io::Result<()> {
    if ranges.len() > MAX_TRUSTED_RANGES {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("too many trusted ranges ({})", ranges.len())));
    }
    let mut text = Vec::new();
    for range in ranges {
        writeln!(text, "{} {:x} {:x}", range.pid, range.start, range.end)?;
    }
    fs::write(path, text)
}

/// Copies `/proc/PID/smaps` to where [`DumpOptions::smaps`] (`folder`) wants it, and returns the text. The kernel needs about 13 ms a GiB of
/// 4 KiB pages for it: do it before the freeze, but shortly before.
///
/// # Errors
/// The process has ended, or from the file system.
pub fn copy_smaps(folder: &Path, pid: i32) -> io::Result<String> {
    let text = fs::read(format!("/proc/{pid}/smaps"))?;
    fs::write(folder.join(pid.to_string()), &text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_dump_has_no_switches() {
        let options = DumpOptions::default();
        assert!(options.env().is_empty());
        assert_eq!(options.complete(rpc::CriuOpts::default()), rpc::CriuOpts::default());
    }

    #[test]
    fn too_many_ranges_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("trust");
        let range = TrustedRange { pid: 7, start: 0x1000, end: 0x3000 };
        write_trusted(&path, &[range, range]).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "7 1000 3000\n7 1000 3000\n");
        assert!(write_trusted(&path, &vec![range; MAX_TRUSTED_RANGES + 1]).is_err());
    }
}
