//! Writes to disk what a saved job has written. A checkpoint that outlives a power cut must not be ahead of the job's files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;

use mosix_sys::procfs;

/// They keep their data on local disks, but `/proc/filesystems` lists them as `nodev`.
const WITHOUT_DEVICE: [&str; 2] = ["overlay", "zfs"];

/// Syncs the file systems of the job's `open` files, and all other local ones: nothing tells which files the job has closed.
pub(crate) fn flush(open: impl Iterator<Item = File>) -> io::Result<()> {
    let mut synced = BTreeSet::new();
    for file in open {
        if synced.insert(file.metadata()?.dev()) {
            rustix::fs::syncfs(file)?;
        }
    }
    let known = fs::read_to_string("/proc/filesystems")?;
    let on_disk: Vec<&str> = known.lines().filter_map(|line| line.strip_prefix('\t')).chain(WITHOUT_DEVICE).collect();
    for mount in procfs::mounts(&procfs::mountinfo("self")?) {
        let is_local = on_disk.contains(&mount.kind) && !mount.kind.starts_with("fuse");
        if is_local && mount.options.starts_with("rw") && synced.insert(mount.device) {
            // The failure of a disk that the job may never have used must not prevent its checkpoints.
            let _ = File::open(mount.mount_point()).map(rustix::fs::syncfs);
        }
    }
    Ok(())
}
