//! Routes connections of other nodes to the shim that has a group. Each shim listens on `PID.sock` in [`guests_dir`] or [`sessions_dir`], with a
//! symbolic link to it named after each of its groups. The shim that has the node's port therefore needs no state from its predecessors.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_protocol::local::{guests_dir, pid_of_socket, sessions_dir, shim_dir};
use mosix_wire::transport;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use tokio::net::{UnixListener, UnixStream};

/// This shim's socket and the links to it.
#[derive(Debug)]
pub struct Routes {
    dir: PathBuf,
    socket: String,
}

impl Routes {
    /// Creates this shim's socket in `dir`, the folder of guest shims or of session shims.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn bind(dir: PathBuf) -> Result<(Self, UnixListener)> {
        let socket = format!("{}.sock", std::process::id());
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join(&socket);
        // An earlier process with the same pid may have left its socket.
        let _ = fs::remove_file(&path);
        let listener = UnixListener::bind(&path).with_context(|| format!("cannot create the socket {}", path.display()))?;
        Ok((Self { dir, socket }, listener))
    }

    /// Routes a group to this shim, replacing any earlier route.
    ///
    /// # Errors
    /// The state folder cannot be written.
    pub fn add(&self, group: u64) -> io::Result<()> {
        let (link, new) = (link_of(&self.dir, group), self.dir.join(format!("{group:x}.new")));
        let _ = fs::remove_file(&new);
        symlink(&self.socket, &new)?;
        fs::rename(&new, link)
    }

    /// Removes the route of a group that has ended, unless another shim has replaced it.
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

/// The groups of all running shims.
pub fn groups(state_dir: &Path) -> BTreeSet<u64> {
    let of_dir = |dir: &PathBuf| {
        let live: BTreeSet<PathBuf> =
            shims(dir).into_iter().filter(|pid| lives(dir, *pid)).map(|pid| format!("{pid}.sock").into()).collect();
        links(dir).into_iter().filter(move |(_, socket)| live.contains(socket)).map(|(group, _)| group)
    };
    dirs(state_dir).iter().flat_map(of_dir).collect()
}

/// Pids of the shims with a socket in `dir`, including killed shims that have left theirs behind.
pub fn shims(dir: &Path) -> Vec<i32> {
    names(dir).iter().filter_map(|name| pid_of_socket(name)).collect()
}

/// Whether the shim `pid` still listens on its socket in `dir`, however busy it is.
pub fn lives(dir: &Path, pid: i32) -> bool {
    let calling = || {
        let caller = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)?;
        connect(&caller, &SocketAddrUnix::new(dir.join(format!("{pid}.sock")))?)
    };
    matches!(calling(), Ok(()) | Err(rustix::io::Errno::AGAIN))
}

/// Whether any session shim is running.
pub fn has_sessions(state_dir: &Path) -> bool {
    let dir = sessions_dir(state_dir);
    shims(&dir).into_iter().any(|pid| lives(&dir, pid))
}

/// Whether the group has a route; its shim may have exited.
pub fn has(state_dir: &Path, group: u64) -> bool {
    find(state_dir, group).is_some()
}

/// Removes the sockets and routes of an exiting shim. Returns the groups that were still routed to it.
pub fn remove(state_dir: &Path, pid: i32) -> BTreeSet<u64> {
    let groups = groups_of(state_dir, pid);
    for dir in dirs(state_dir) {
        groups_in(&dir, pid).iter().for_each(|group| drop(fs::remove_file(link_of(&dir, *group))));
        let _ = fs::remove_file(dir.join(format!("{pid}.sock")));
    }
    // The shim may have removed its control socket itself.
    let _ = fs::remove_file(shim_dir(state_dir).join(format!("{pid}.sock")));
    groups
}

/// The groups routed to a shim; for a guest shim, these include groups that have moved on.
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

/// All routes in `dir`: the group and the socket of its shim.
fn links(dir: &Path) -> Vec<(u64, PathBuf)> {
    let link = |name: &PathBuf| Some((u64::from_str_radix(name.to_str()?, 16).ok()?, fs::read_link(dir.join(name)).ok()?));
    names(dir).iter().filter_map(link).collect()
}

/// Passes a connection to the shim that has a group.
///
/// # Errors
/// The group has no route, or its shim does not accept connections.
pub async fn pass(state_dir: &Path, group: u64, connection: BorrowedFd<'_>) -> io::Result<()> {
    let shim = UnixStream::connect(find(state_dir, group).ok_or(io::ErrorKind::NotFound)?).await?;
    transport::pass_descriptor(&shim, connection).await
}

/// Receives a connection that is passed over `from`; `None`: the peer only checked that this shim is running.
///
/// # Errors
/// Reading from the socket fails.
pub async fn take(from: &UnixStream) -> io::Result<Option<OwnedFd>> {
    transport::take_descriptor(from).await
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_connection_reaches_the_shim_that_has_the_group() {
        for dir in dirs(Path::new("")) {
            check_routing_in(&dir).await;
        }
    }

    async fn check_routing_in(folder: &Path) {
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
