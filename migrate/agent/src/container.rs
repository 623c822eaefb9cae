//! Gives a guest the user namespace of its container, and at home also its mounts. Elsewhere home serves these.
//!
//! CRIU's restorer enters the user namespace before it creates threads (patch 0050). It then lacks the privileges for two steps, which a
//! [`Helper`] takes for it.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use mosix_protocol::agent::Setup;
use mosix_protocol::agent::container::Container;
use mosix_sys::container::differs;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::wait::waitpid;
use rustix::fs::CWD;
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::sys::{self, Fork};

/// CRIU's keys of the user namespace, and of the socket to the helper.
pub(crate) const USERS: &str = "mosix-users";
const HELPER: &str = "mosix-helper";

/// The parts of a container that are made before the guest's namespaces.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) users: Option<OwnedFd>,
    /// At home: a detached copy of its mounts.
    pub(crate) root: Option<OwnedFd>,
}

impl Parts {
    /// At home they are those of the stub. The caller must have one thread.
    pub(crate) fn of(setup: &Setup, is_home: bool) -> Result<Self> {
        let Some(container) = Container::among(&setup.names)? else { return Ok(Self::default()) };
        if !is_home {
            let users = (!container.maps.is_empty()).then(|| create_users(&container)).transpose();
            return Ok(Self { users: users.context("cannot create a user namespace for the container")?, root: None });
        }
        let users = differs(setup.pid, "user").then(|| File::open(format!("/proc/{}/ns/user", setup.pid))).transpose()?;
        Ok(Self { users: users.map(OwnedFd::from), root: Some(copy_mounts(setup.pid).context("cannot copy the mounts of the container")?) })
    }
}

/// The namespace belongs to root, so no process of the user has privileges in it.
fn create_users(container: &Container) -> io::Result<OwnedFd> {
    let (mut ours, mut theirs) = UnixStream::pair()?;
    let Fork::Parent(child) = sys::fork()? else {
        drop(ours);
        let errno = unshare(CloneFlags::CLONE_NEWUSER).err().map_or(0, |errno| errno as u8);
        std::process::exit(i32::from(theirs.write_all(&[errno]).and_then(|()| theirs.read(&mut [0])).is_err()))
    };
    drop(theirs);
    let (mut errno, path) = ([0], |name: &str| format!("/proc/{child}/{name}"));
    let created = ours.read_exact(&mut errno).and_then(|()| {
        if errno != [0] {
            return Err(io::Error::from_raw_os_error(errno[0].into()));
        }
        for name in ["setgroups", "uid_map", "gid_map"] {
            fs::write(path(name), &container.maps.iter().find(|(known, _)| known == name).ok_or(io::ErrorKind::InvalidData)?.1)?;
        }
        File::open(path("ns/user"))
    });
    drop(ours);
    waitpid(child, None)?;
    created.map(OwnedFd::from)
}

fn copy_mounts(pid: i32) -> io::Result<OwnedFd> {
    const NONE: Option<&str> = None;
    let (own, theirs) = (File::open("/proc/self/ns/mnt")?, File::open(format!("/proc/{pid}/ns/mnt"))?);
    let (root, directory) = (File::open("/")?, File::open(".")?);
    setns(theirs, CloneFlags::CLONE_NEWNS)?;
    // Apptainer's root is unbindable. That is changed only in a copy of its namespace.
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    let copy = open_tree(CWD, "/", OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE)?;
    setns(own, CloneFlags::CLONE_NEWNS)?;
    nix::unistd::fchdir(root).and_then(|()| nix::unistd::chroot(".")).and_then(|()| nix::unistd::fchdir(directory))?;
    Ok(copy)
}

/// A thread that serves CRIU's restorers until it is dropped.
pub(crate) struct Helper {
    theirs: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Helper {
    pub(crate) fn start() -> io::Result<Self> {
        let (mut ours, theirs) = UnixStream::pair()?;
        let serve = move || {
            let mut request = [[0; 4]; 2];
            while ours.read_exact(request.as_flattened_mut()).is_ok() {
                let done = match request.map(i32::from_ne_bytes) {
                    [tid, ..0] => fs::write(crate::processes::pid_cursor::PATH, (tid - 1).to_string()),
                    [pid, fd] => mosix_sys::sys::fd_of(pid, fd)
                        .and_then(|it| mosix_sys::sys::set_socket_option(it, libc::SOL_TCP, libc::TCP_REPAIR, 0)),
                };
                // The restore has failed then.
                let _ = ours.write_all(&[done.is_err().into()]);
            }
        };
        Ok(Self { theirs, thread: Some(std::thread::Builder::new().spawn(serve)?) })
    }

    pub(crate) fn for_criu(&self) -> (String, BorrowedFd<'_>) {
        (HELPER.to_owned(), self.theirs.as_fd())
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.theirs.shutdown(std::net::Shutdown::Both);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
