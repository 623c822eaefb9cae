//! How connections of other nodes reach the shim that has a group: `PID.sock` in [`guests_dir`] or [`sessions_dir`] takes them, and a link to it is named after each
//! group. So whoever has the node's port need not know who came before.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_link::local::{guests_dir, pid_of_socket, sessions_dir, shim_dir};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    SocketAddrUnix, SocketFlags, SocketType, connect, recvmsg, sendmsg, socket_with,
};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};

/// The names of this shim.
#[derive(Debug)]
pub struct Routes {
    dir: PathBuf,
    socket: String,
}

impl Routes {
    /// Makes the socket of this process in one of the two folders.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn bind(dir: PathBuf) -> Result<(Self, UnixListener)> {
        let socket = format!("{}.sock", std::process::id());
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let path = dir.join(&socket);
        // Of a process that had the same number.
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path).with_context(|| format!("cannot make the socket {}", path.display()))?;
        Ok((Self { dir, socket }, listener))
    }

    /// This shim has a group from now on. An earlier one may have had it before.
    ///
    /// # Errors
    /// The state folder cannot be written.
    pub fn add(&self, group: u64) -> io::Result<()> {
        let (link, new) = (link_of(&self.dir, group), self.dir.join(format!("{group:x}.new")));
        let _ = fs::remove_file(&new);
        symlink(&self.socket, &new)?;
        fs::rename(&new, link)
    }

    /// The group has ended.
    pub fn drop_group(&self, group: u64) {
        let link = link_of(&self.dir, group);
        if fs::read_link(&link).is_ok_and(|socket| socket == Path::new(&self.socket)) {
            let _ = fs::remove_file(link);
        }
    }
}

fn dirs(state_dir: &Path) -> [PathBuf; 2] {
    [guests_dir(state_dir), sessions_dir(state_dir)]
}

fn link_of(dir: &Path, group: u64) -> PathBuf {
    dir.join(format!("{group:x}"))
}

fn find(state_dir: &Path, group: u64) -> Option<PathBuf> {
    dirs(state_dir).iter().map(|dir| link_of(dir, group)).find(|link| link.is_symlink())
}

/// The groups of shims that live.
pub fn groups(state_dir: &Path) -> BTreeSet<u64> {
    let of_dir = |dir: &PathBuf| {
        let live: BTreeSet<PathBuf> =
            shims(dir).into_iter().filter(|pid| lives(dir, *pid)).map(|pid| format!("{pid}.sock").into()).collect();
        links(dir).into_iter().filter(move |(_, socket)| live.contains(socket)).map(|(group, _)| group)
    };
    dirs(state_dir).iter().flat_map(of_dir).collect()
}

/// Process numbers of the shims of one of the two folders, also of those that were killed and have left their sockets.
pub fn shims(dir: &Path) -> Vec<i32> {
    names(dir).iter().filter_map(|name| pid_of_socket(name)).collect()
}

/// One of these still listens, however busy it is.
pub fn lives(dir: &Path, pid: i32) -> bool {
    let calling = || {
        let caller = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
        connect(&caller, &SocketAddrUnix::new(dir.join(format!("{pid}.sock")))?)
    };
    matches!(calling(), Ok(()) | Err(rustix::io::Errno::AGAIN))
}

/// Shims of login sessions live.
pub fn has_sessions(state_dir: &Path) -> bool {
    let dir = sessions_dir(state_dir);
    shims(&dir).into_iter().any(|pid| lives(&dir, pid))
}

/// Some shim has, or had, this group.
pub fn has(state_dir: &Path, group: u64) -> bool {
    find(state_dir, group).is_some()
}

/// Forgets a shim that ends. Returns the groups that it still had names for.
pub fn remove(state_dir: &Path, pid: i32) -> BTreeSet<u64> {
    let groups = groups_of(state_dir, pid);
    for dir in dirs(state_dir) {
        groups_in(&dir, pid).iter().for_each(|group| drop(fs::remove_file(link_of(&dir, *group))));
        let _ = fs::remove_file(dir.join(format!("{pid}.sock")));
    }
    // It may have removed it itself.
    let _ = fs::remove_file(shim_dir(state_dir).join(format!("{pid}.sock")));
    groups
}

/// The groups of a shim; if it has a guest, also those that have moved on.
pub fn groups_of(state_dir: &Path, pid: i32) -> BTreeSet<u64> {
    dirs(state_dir).iter().flat_map(|dir| groups_in(dir, pid)).collect()
}

fn groups_in(dir: &Path, pid: i32) -> BTreeSet<u64> {
    let socket = PathBuf::from(format!("{pid}.sock"));
    links(dir).into_iter().filter(|(_, other)| *other == socket).map(|(group, _)| group).collect()
}

fn names(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name().into()).collect()
}

/// Groups, and the socket of the shim that has them.
fn links(dir: &Path) -> Vec<(u64, PathBuf)> {
    let link = |name: &PathBuf| Some((u64::from_str_radix(name.to_str()?, 16).ok()?, fs::read_link(dir.join(name)).ok()?));
    names(dir).iter().filter_map(link).collect()
}

/// Passes a connection to the shim that has a group.
///
/// # Errors
/// None has it, or it does not take connections.
pub async fn pass(state_dir: &Path, group: u64, connection: BorrowedFd<'_>) -> io::Result<()> {
    let shim = UnixStream::connect(find(state_dir, group).ok_or(io::ErrorKind::NotFound)?).await?;
    shim.async_io(Interest::WRITABLE, || {
        let (connections, mut space) = ([connection], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&connections));
        // Without data there would be no message.
        Ok(sendmsg(shim.as_fd(), &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?)
    })
    .await
    .map(drop)
}

/// Takes a connection that is passed by this one; `None`: somebody has only looked whether this process lives.
///
/// # Errors
/// It failed.
pub async fn take(from: &UnixStream) -> io::Result<Option<OwnedFd>> {
    from.async_io(Interest::READABLE, || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(from.as_fd(), &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        Ok(control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut connections) => connections.next(),
            _ => None,
        }))
    })
    .await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_connection_reaches_the_shim_that_has_the_group() {
        for dir in dirs(Path::new("")) {
            reaches_it_by(&dir).await;
        }
    }

    async fn reaches_it_by(folder: &Path) {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join(folder);
        let (routes, listener) = Routes::bind(folder.clone()).unwrap();
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        pass(dir.path(), 0x2a, theirs.as_fd()).await.unwrap_err();
        routes.add(0x2a).unwrap();
        routes.add(0x2a).unwrap();
        assert!(has(dir.path(), 0x2a) && !has(dir.path(), 0x2b));
        pass(dir.path(), 0x2a, theirs.as_fd()).await.unwrap();
        drop(theirs);
        let (from, _) = listener.accept().await.unwrap();
        let passed = std::os::unix::net::UnixStream::from(take(&from).await.unwrap().unwrap());
        UnixStream::from_std(passed).unwrap().write_all(b"here").await.unwrap();
        let mut said = String::new();
        ours.read_to_string(&mut said).await.unwrap();
        assert_eq!(said, "here");

        let own = std::process::id() as i32;
        assert_eq!((groups(dir.path()), shims(&folder)), ([0x2a].into(), vec![own]));
        let (from, _) = listener.accept().await.unwrap();
        assert!(take(&from).await.unwrap().is_none(), "somebody has only looked");
        drop(listener);
        assert_eq!(groups(dir.path()), [].into(), "it has been killed");
        routes.add(0x2b).unwrap();
        routes.drop_group(0x2b);
        assert_eq!(remove(dir.path(), own), [0x2a].into());
        assert!(fs::read_dir(folder).unwrap().next().is_none());
    }
}
