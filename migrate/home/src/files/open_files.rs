//! Closes in a stub the files that its remote process has closed. Otherwise the space of a deleted log would be freed only when the process ends, and
//! the file system could not be unmounted.
//!
//! This covers files that the process has open by path on its node. Channels and served files are handled by [`super::handlers`].

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::read_link;
use std::os::unix::ffi::OsStrExt;

use anyhow::Result;
use mosix_api::stored::layout::Descriptor;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, MAX_WATCHED_FILES, Opening};
use mosix_runtime::shared_connections;
use mosix_sys::procfs::{inode_of, numbers};
use mosix_wire::frame;
use tokio::task::spawn_blocking;

use super::FileEvent;
use crate::Event;
use crate::{Home, handle_of};

/// Path prefixes of descriptors that are not regular files of home.
const NO_FILES: [&[u8]; 4] = [b"/dev/", b"/proc/", b"/sys/", b"/memfd:"];

/// Forwards the holder's reports of closed files to the group's deputy, until the stream fails.
pub(crate) async fn follow(home: &Home, group: u64, holder: &str) -> Result<Infallible> {
    let stubs: Vec<i32> = {
        let deputies = home.deputies.borrow();
        deputies.iter().filter(|(_, deputy)| deputy.info.borrow().group == group).map(|(pid, _)| *pid).collect()
    };
    let Some(deputy) = stubs.first().and_then(|pid| handle_of(home, *pid)) else { return std::future::pending().await };
    let mut files = spawn_blocking(move || stubs.into_iter().flat_map(files_of).take(MAX_WATCHED_FILES).collect::<Vec<_>>()).await?;
    if files.is_empty() {
        return std::future::pending().await;
    }
    let mut stream = shared_connections::ask(
        &home.node,
        holder,
        &Opening::OpenFiles { group, files: files.iter().map(|file| (file.pid, file.fd)).collect() },
    )
    .await?;
    while !files.is_empty() {
        let closed: Vec<(i32, i32)> = frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await?;
        let closed = files.extract_if(.., |file| closed.contains(&(file.pid, file.fd))).collect();
        // On an error the deputy has ended, and the caller is about to be aborted.
        let _ = deputy.send(Event::File(FileEvent::Closed(closed))).await;
    }
    drop(stream);
    std::future::pending().await
}

fn files_of(pid: i32) -> Vec<Descriptor> {
    let is_file = |fd: &i32| {
        let link = read_link(format!("/proc/{pid}/fd/{fd}")).unwrap_or_default();
        let name = link.as_os_str().as_bytes();
        name.starts_with(b"/") && !NO_FILES.iter().any(|other| name.starts_with(other))
    };
    let fds = numbers(&format!("/proc/{pid}/fd")).unwrap_or_default();
    fds.into_iter().filter(is_file).filter(|fd| !mosix_stub::ShownFiles::has(pid, *fd)).map(|fd| Descriptor { pid, fd }).collect()
}

/// A stub's descriptors of the file with this inode number.
pub(crate) fn descriptors_of(pid: i32, inode: u64) -> impl Iterator<Item = Descriptor> {
    files_of(pid).into_iter().filter(move |file| inode_of(pid, file.fd) == Some(inode))
}

/// Splits the descriptors that the guest has closed into those that the stub may close now and those that must wait. Closing any descriptor of a file
/// releases all the stub's record locks on it, so a file is closed only with its last descriptor.
pub(crate) fn to_close(pid: i32, closed: &BTreeSet<i32>) -> (Vec<i32>, Vec<i32>) {
    let inode = |fd: &i32| inode_of(pid, *fd);
    let open = numbers(&format!("/proc/{pid}/fd")).unwrap_or_default();
    let in_use: BTreeSet<u64> = open.iter().filter(|fd| !closed.contains(fd)).filter_map(inode).collect();
    open.iter().filter(|fd| closed.contains(fd)).partition(|fd| inode(fd).is_some_and(|inode| !in_use.contains(&inode)))
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_file_is_closed_with_its_last_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let files = [std::fs::File::create(&path).unwrap(), std::fs::File::open(&path).unwrap()];
        let pid = std::process::id().cast_signed();
        let [first, second] = files.each_ref().map(|file| file.as_raw_fd());
        assert!(files_of(pid).contains(&Descriptor { pid, fd: first }));
        assert_eq!(to_close(pid, &[first].into()), (vec![], vec![first]));
        let (mut now, later) = to_close(pid, &[first, second].into());
        now.sort_unstable();
        assert_eq!((now, later), (vec![first, second], vec![]));
    }
}
