//! Flush of written data to network file systems: a file's data must be on the server before the copy of the process opens it.
//!
//! The kernel writes cached data back when the file is closed, or after up to half a minute (nfs(5)), and the body at home or at the former
//! holder keeps the file open. File systems on local disks need no flush: other nodes access them only through this node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_eligibility::facts::is_network_file_system;
use mosix_files::TREES;
use mosix_sys::procfs::{self, MapEntry};

/// A process must not stay frozen because a server does not answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Flushes all files on network file systems to which these processes write. Files that are only read are not touched.
///
/// # Errors
/// The data could not be written, or not in time.
pub fn flush(pids: &[i32]) -> Result<()> {
    let Some(first) = pids.first() else { return Ok(()) };
    // All processes of a tree have the same mounts.
    let mounts = Mounts::served(&procfs::mountinfo(first).unwrap_or_default());
    if mounts.devices.is_empty() {
        return Ok(());
    }
    let mut files = Vec::new();
    for pid in pids {
        match mounts.open_written_files(*pid, &mut files) {
            // The process has exited, which has closed its files.
            Err(error) if error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH) => {}
            result => result.with_context(|| format!("cannot determine to which files process {pid} writes"))?,
        }
    }
    if files.is_empty() {
        return Ok(());
    }
    let (sender, receiver) = mpsc::sync_channel(1);
    let flush = move || drop(sender.send(files.iter().try_for_each(File::sync_all)));
    std::thread::Builder::new().name("written".into()).spawn(flush).context("cannot start a thread")?;
    let flushed = receiver.recv_timeout(TIMEOUT).context("a file server of the process does not answer")?;
    flushed.context("cannot flush the file writes of the process")
}

/// Mounts, by mount ID and by device.
#[derive(Debug, Default, PartialEq)]
struct Mounts {
    ids: BTreeSet<i32>,
    devices: BTreeSet<u64>,
}

impl Mounts {
    /// Mounts of network file systems. Folders that home serves to a guest are listed by device only: just writes through mappings need a flush.
    fn served(mountinfo: &str) -> Self {
        let home = Self::of(mountinfo, |kind| kind == TREES);
        let all = Self::of(mountinfo, is_network_file_system);
        Self { ids: all.ids.difference(&home.ids).copied().collect(), ..all }
    }

    fn of(mountinfo: &str, is_wanted: impl Fn(&str) -> bool) -> Self {
        let (ids, devices) = procfs::mounts(mountinfo).filter(|mount| is_wanted(mount.kind)).map(|mount| (mount.id, mount.device)).unzip();
        Self { ids, devices }
    }

    /// Opens the files on these mounts that a process has open for writing or mapped shared.
    fn open_written_files(&self, pid: i32, files: &mut Vec<File>) -> io::Result<()> {
        for fd in procfs::fds(pid)? {
            // The file was closed meanwhile, which has flushed it.
            if self.is_written(&procfs::fdinfo(pid, fd).unwrap_or_default()) {
                open(pid, &format!("fd/{fd}"), files)?;
            }
        }
        for mapping in procfs::maps(&procfs::text(pid, "maps")?).filter(|mapping| self.is_mapped_shared(mapping)) {
            open(pid, &procfs::map_file(mapping.range), files)?;
        }
        Ok(())
    }

    fn is_written(&self, fdinfo: &str) -> bool {
        let flags = procfs::open_flags(fdinfo).unwrap_or(libc::O_PATH);
        let mount = procfs::number::<i32>(fdinfo, "mnt_id");
        flags & libc::O_PATH == 0 && flags & libc::O_ACCMODE != libc::O_RDONLY && mount.is_some_and(|id| self.ids.contains(&id))
    }

    fn is_mapped_shared(&self, mapping: &MapEntry<'_>) -> bool {
        mapping.is_shared() && mapping.device().is_some_and(|device| self.devices.contains(&device))
    }
}

/// Reopens the file instead of sharing the program's open file, so that a write error is still reported to the program, e.g. by fsync(2).
fn open(pid: i32, link: &str, files: &mut Vec<File>) -> io::Result<()> {
    let path = &format!("/proc/{pid}/{link}");
    let opened =
        fs::metadata(path).and_then(|found| if found.is_file() { mosix_sys::user::open_link(pid, link).map(Some) } else { Ok(None) });
    match opened {
        Ok(file) => files.extend(file),
        // The file has just been closed or unmapped.
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn only_network_mounts_are_selected() {
        let text = "36 35 0:47 / /mnt rw master:1 - nfs4 server:/ rw\n37 35 8:1 / / rw - ext4 /dev/sda1 rw\n39 35 0:51 /0 /home rw - fuse.mosix mosix-home rw\n38 35 0:50 / /s rw - fuse.sshfs s: rw\n\n";
        let wanted = Mounts { ids: [36, 38].into(), devices: [47, 50, 51].map(|minor| libc::makedev(0, minor)).into() };
        assert_eq!(Mounts::served(text), wanted);
        let is_flushed = |line| wanted.is_mapped_shared(&MapEntry::parse(line).unwrap());
        assert!(is_flushed("7f00-7f10 rw-s 00000000 00:2f 5   /mnt/data"));
        assert!(!is_flushed("7f00-7f10 rw-p 00000000 00:2f 5   /mnt/data"));
        assert!(!is_flushed("7f00-7f10 rw-s 00000000 08:01 5   /data"));
    }

    #[test]
    fn files_that_are_written_are_found() {
        let own = i32::try_from(std::process::id()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (written, read) = (dir.path().join("written"), dir.path().join("read"));
        let _open = (File::create(&written).unwrap(), File::create(&read).map(drop).and_then(|()| File::open(&read)).unwrap());
        // Treats all mounts as network file systems.
        let all = Mounts::of(&procfs::mountinfo("self").unwrap(), |_| true);
        let mut files = Vec::new();
        all.open_written_files(own, &mut files).unwrap();
        let has = |path: &std::path::Path| files.iter().any(|file| file.metadata().unwrap().ino() == fs::metadata(path).unwrap().ino());
        assert!(has(&written) && !has(&read));
        flush(&[own]).unwrap();
    }
}
