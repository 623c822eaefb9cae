//! Programs open their standard streams once more by name (`/dev/stdout`). The kernel allows that to the owner of a pipe or terminal, which is who has made it: here root, so the
//! guest gets what it has.

use std::fs;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::{Gid, Uid, chown, fchown};

use crate::processes::descendants;

/// To be called when the processes from `root` on have their users back, and do not run yet. Fails only for who has just been killed.
pub(crate) fn hand_over(root: i32, images_dir: &str, terminal: Option<BorrowedFd<'_>>) {
    for pid in [root].into_iter().chain(descendants::restored_with(root, images_dir).unwrap_or_default()) {
        let Ok(process) = fs::metadata(format!("/proc/{pid}")) else { continue };
        let (user, group) = (Some(Uid::from_raw(process.uid())), Some(Gid::from_raw(process.gid())));
        if let Some(terminal) = terminal.filter(|_| pid == root) {
            // Its group is that of all terminals.
            let _ = fchown(terminal, user, None);
        }
        let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|entry| entry.path());
        for pipe in open.filter(|_| process.uid() != 0).filter(|path| is_pipe(path)) {
            let _ = chown(&pipe, user, group);
        }
    }
}

fn is_pipe(descriptor: &Path) -> bool {
    fs::read_link(descriptor).is_ok_and(|link| link.as_os_str().as_bytes().starts_with(b"pipe:["))
}
