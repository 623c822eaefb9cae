//! Names of the guest's Unix sockets. What is bound to them at home stays there, and is what others find; so here a path is one that nobody sees, and an abstract
//! name another one if this node has it in use.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{UnixAddr, bind, connect, getsockname};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{chdir, chroot, fchdir};

use crate::{sys, workshop};

/// How a socket can be reached that is bound.
pub(crate) enum Address {
    Path(Made),
    /// An abstract name.
    Name(Vec<u8>),
}

/// The file of a socket, and the folder in the workshop that goes with it.
pub(crate) struct Made {
    file: OwnedFd,
    folder: PathBuf,
}

impl Drop for Made {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

impl Address {
    /// Binds a socket to a path, or to an abstract name with a zero in front.
    pub(crate) fn bind(socket: &OwnedFd, name: &[u8]) -> Result<Self> {
        match name.strip_prefix(&[0]) {
            Some(name) => bind_abstract(socket, name).map(Self::Name),
            None => bind_alone(socket, Path::new(OsStr::from_bytes(name))).map(Self::Path),
        }
    }

    /// Connects a socket to it.
    pub(crate) fn connect(&self, socket: &OwnedFd) -> nix::Result<()> {
        connect(socket.as_raw_fd(), &self.resolve()?)
    }

    /// Where to send.
    pub(crate) fn resolve(&self) -> nix::Result<UnixAddr> {
        match self {
            Self::Path(made) => UnixAddr::new(&made.handle()),
            Self::Name(name) => UnixAddr::new_abstract(name),
        }
    }

    /// Has the guest find it at `place`, where there must be a file: it is hidden, for the guest alone.
    pub(crate) fn show(&self, place: &Path) -> nix::Result<()> {
        const NONE: Option<&str> = None;
        let Self::Path(made) = self else { return Ok(()) };
        mount(Some(&made.handle()), place, NONE, MsFlags::MS_BIND, NONE)
    }

    /// Whether the guest finds it there.
    pub(crate) fn is_at(&self, place: &Path) -> bool {
        let Self::Path(made) = self else { return true };
        let (Ok(own), Ok(found)) = (fs::metadata(made.handle()), fs::metadata(place)) else { return false };
        (own.dev(), own.ino()) == (found.dev(), found.ino())
    }
}

impl Made {
    fn handle(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.file.as_raw_fd()))
    }
}

/// Binds to an abstract name; if another has it on this node, to any. Returns the name that it has.
fn bind_abstract(socket: &OwnedFd, name: &[u8]) -> Result<Vec<u8>> {
    match bind(socket.as_raw_fd(), &UnixAddr::new_abstract(name)?) {
        Err(Errno::EADDRINUSE) => bind(socket.as_raw_fd(), &UnixAddr::new_unnamed())?,
        result => result?,
    }
    let bound: UnixAddr = getsockname(socket.as_raw_fd())?;
    Ok(bound.as_abstract().context("a socket without a name")?.to_vec())
}

/// Binds to a path as it would be if there were nothing else: whoever asks for the name gets this, but the real one is home's.
fn bind_alone(socket: &OwnedFd, path: &Path) -> Result<Made> {
    let folder = workshop::path(nix::sys::stat::fstat(socket)?.st_ino.to_string());
    workshop::create(&folder)?;
    let bound = within(&folder, || bind_below(socket, path)).flatten();
    let file = bound.and_then(|()| Ok(sys::file_of_socket(socket.as_fd())?));
    if file.is_err() {
        fs::remove_dir_all(&folder)?;
    }
    Ok(Made { file: file.with_context(|| format!("cannot bind a socket to {}", path.display()))?, folder })
}

/// Does something with another root. Other threads keep theirs.
fn within<T>(root: &Path, act: impl FnOnce() -> T) -> Result<T> {
    unshare(CloneFlags::CLONE_FS)?;
    let (before, folder) = (File::open("/")?, File::open(".")?);
    chroot(root)?;
    let result = chdir("/").map(|()| act());
    fchdir(&before)?;
    chroot(".")?;
    fchdir(&folder)?;
    Ok(result?)
}

fn bind_below(socket: &OwnedFd, path: &Path) -> Result<()> {
    // Whoever connects does so as another user.
    let before = umask(Mode::empty());
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let made = folder.map_or(Ok(()), |folder| fs::DirBuilder::new().recursive(true).mode(0o755).create(folder));
    let bound = made.map_err(anyhow::Error::from).and_then(|()| Ok(bind(socket.as_raw_fd(), &UnixAddr::new(path)?)?));
    umask(before);
    bound
}
