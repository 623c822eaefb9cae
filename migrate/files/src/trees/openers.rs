//! Finds the processes of this node that have a file open or mapped, in `/proc`.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::{fs, io};

use mosix_sys::job_namespace::outsiders;
use mosix_sys::{fd_table, procfs};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// Maximum number of looks for processes that were forked during the search.
const MAX_ROUNDS: usize = 8;
/// The PID of a process outside the caller's PID namespace, as the kernel reports it.
pub(crate) const OUTSIDER: i32 = 0;

/// Device and inode number.
pub(crate) type FileId = (u64, u64);

pub(crate) fn id_of(file: impl AsFd) -> io::Result<FileId> {
    let found = rustix::fs::fstat(file)?;
    Ok((found.st_dev, found.st_ino))
}

/// A reference to an open file description.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Opener {
    pub(crate) pid: i32,
    /// `None`: a mapping.
    pub(crate) fd: Option<i32>,
    pub(crate) writes: bool,
    pub(crate) reads: bool,
}

/// All processes, followed by those that were forked while the caller examined these. A parent may have passed a file on, and closed it.
pub(crate) fn all_pids() -> impl Iterator<Item = i32> {
    rounds().flatten()
}

/// The same in an order that reaches a guest's processes before its helpers.
pub(crate) fn highest_pids_first() -> impl Iterator<Item = i32> {
    rounds().flat_map(|pids| pids.into_iter().rev())
}

fn rounds() -> impl Iterator<Item = Vec<i32>> {
    let mut seen = BTreeSet::new();
    let new = move |_| procfs::pids().unwrap_or_default().into_iter().filter(|pid| seen.insert(*pid)).collect::<Vec<_>>();
    (0..MAX_ROUNDS).map(new).take_while(|new| !new.is_empty())
}

/// All descriptors and mappings of a file, but for mere paths. Takes some ms for each hundred processes.
pub(crate) fn openers(file: FileId) -> Vec<Opener> {
    let mut found = Vec::new();
    for pid in all_pids() {
        // Descriptors first: a file is mapped before it is closed.
        let tid = fd_table::owner(pid);
        let fds = procfs::fds(tid).unwrap_or_default().into_iter();
        found.extend(fds.filter_map(|fd| opener(file, &format!("/proc/{tid}/fd/{fd}"), pid, Some(fd))));
        let maps = procfs::memory_text(pid, "maps");
        // A process that waits for a silent file server may have mapped anything.
        let is_unknown = maps.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
        found.extend(is_unknown.then_some(Opener { pid, fd: None, writes: true, reads: true }));
        let maps = maps.unwrap_or_default();
        let mapped = procfs::maps(&maps).filter(|mapping| mapping.inode() == Some(file.1));
        found.extend(mapped.filter_map(|mapping| opener(file, &mapping.link(pid), pid, None)));
    }
    found.extend(outsiders::uses([file]).iter().map(|used| Opener { pid: OUTSIDER, fd: used.fd, writes: used.writes, reads: used.reads }));
    found
}

fn opener(file: FileId, link: &str, pid: i32, fd: Option<i32>) -> Option<Opener> {
    // No file server is asked.
    let found = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    let is_it = (libc::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino) == file;
    let (reads, writes) = is_it.then(|| access(link))??;
    Some(Opener { pid, fd, writes, reads })
}

/// Whether the description behind a link in `/proc` is open for writing, which the link's mode shows. `None`: it is a mere path, or has gone.
pub(crate) fn is_written(link: &str) -> Option<bool> {
    access(link).map(|(_, writes)| writes)
}

/// Whether it is open for reading, and for writing.
fn access(link: &str) -> Option<(bool, bool)> {
    let mode = fs::symlink_metadata(link).ok()?.mode();
    (mode & (libc::S_IRUSR | libc::S_IWUSR) != 0).then_some((mode & libc::S_IRUSR != 0, mode & libc::S_IWUSR != 0))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use rustix::fs::{Mode, OFlags};

    use super::*;

    #[test]
    fn descriptors_are_found_with_their_access_mode() {
        let writer = tempfile::NamedTempFile::new().unwrap();
        let reader = fs::File::open(writer.path()).unwrap();
        let _path = rustix::fs::open(writer.path(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).unwrap();
        let pid = std::process::id().cast_signed();
        let own = openers(id_of(&reader).unwrap()).into_iter().filter(|opener| opener.pid == pid);
        let found: BTreeSet<_> = own.map(|opener| (opener.fd, opener.writes)).collect();
        assert_eq!(found, [(Some(writer.as_raw_fd()), true), (Some(reader.as_raw_fd()), false)].into());
    }
}
