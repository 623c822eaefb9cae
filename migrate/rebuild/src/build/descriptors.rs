//! The file descriptor table of a stub.
//!
//! Closing any descriptor of a file releases the process's record locks on it. So a descriptor that is already right stays, and a locked file must
//! have no other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::IoSlice;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mosix_criu::images::messages::{EventpollFile, EventpollTfd};
use mosix_files::protocol::Lock;
use mosix_protocol::local::MoveError;
use mosix_sys::{fd_table, procfs, sys};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

use super::calls::{Thread, syscall};
use crate::files::{Key, Opened, epoll_sets};
use crate::images::{Process, Tree, is_polled_ring};

/// Descriptors in one message; the kernel's limit is 253.
const BATCH: usize = 250;
/// How long home may still hold a lock for a call of the guest that is just ending.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Table {
    /// The stub's descriptors and its limit on their number, before the build.
    before: Option<(BTreeSet<i32>, Vec<u8>)>,
    /// Those of them that stay.
    kept: BTreeSet<i32>,
    /// A descriptor for each file: a kept one, or one whose number the process does not use.
    sources: BTreeMap<Key, i32>,
}

impl Table {
    pub(super) fn fd(&self, key: Key) -> Result<i32> {
        self.sources.get(&key).copied().with_context(|| format!("the stub lacks {key:?}"))
    }

    /// Gives the stub all files of the process, and closes none of its own.
    pub(super) fn receive(&mut self, stub: &mut Thread, tree: &Tree, process: &Process, files: &Opened) -> Result<()> {
        let (pid, shim) = (process.pid, fd_table::own());
        let own: BTreeSet<i32> = procfs::fds(pid)?.into_iter().collect();
        let mut missing = Key::used_by(process, tree);
        for descriptor in &process.descriptors {
            let (key, fd) = (Key::File(descriptor.id), descriptor.fd.cast_signed());
            missing.insert(key);
            if !is_polled_ring(tree.file(descriptor.id)?) && sys::is_same_description((shim, files.get(key)?.as_raw_fd()), (pid, fd)) {
                self.kept.insert(fd);
                self.sources.insert(key, fd);
            }
        }
        let missing: Vec<Key> = missing.into_iter().filter(|key| !self.sources.contains_key(key)).collect();
        self.expect_locks_survive(pid, &own, &missing, files)?;
        let targets: BTreeSet<i32> = process.descriptors.iter().map(|descriptor| descriptor.fd.cast_signed()).collect();
        let limit = self.raise_limit(stub, &own)?;
        ensure!(targets.last().is_none_or(|last| (*last as u64) < limit), "it has a descriptor above its limit");
        let is_ring = |key: &Key| matches!(key, Key::File(id) if tree.file(*id).is_ok_and(|file| file.uring.is_some()));
        let (rings, others): (Vec<Key>, Vec<Key>) = missing.into_iter().partition(is_ring);
        let mut received = pass(stub, &others.iter().map(|key| Ok(files.get(*key)?.as_raw_fd())).collect::<Result<Vec<_>>>()?)?;
        for ring in &rings {
            received.push(match ring {
                Key::File(id) if is_polled_ring(tree.file(*id)?) => {
                    create_polled_ring(stub).context("the stub cannot create its io_uring")?
                }
                _ => pass_ring(stub, process, files.get(*ring)?).context("the stub cannot take its io_uring")?,
            });
        }
        let taken: BTreeSet<i32> = own.iter().chain(&targets).chain(&received).copied().collect();
        let mut spare = (0..).filter(|fd| !taken.contains(fd));
        for (key, mut fd) in others.into_iter().chain(rings).zip(received) {
            if targets.contains(&fd) {
                let old = std::mem::replace(&mut fd, spare.next().unwrap_or(i32::MAX));
                ensure!(
                    (fd as u64) < limit,
                    "a rebuild needs each of its descriptors twice, which exceeds its hard limit of {limit} open files"
                );
                stub.queue(syscall!(SYS_dup3, old, fd, 0))?;
            }
            self.sources.insert(key, fd);
        }
        Ok(())
    }

    fn expect_locks_survive(&self, pid: i32, own: &BTreeSet<i32>, missing: &[Key], files: &Opened) -> Result<()> {
        let id = |found: std::fs::Metadata| (found.dev(), found.ino());
        let id_at = |fd: &i32| std::fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok().map(id);
        let is_locked = |fd: &&i32| procfs::fdinfo(pid, **fd).is_ok_and(|info| info.contains(": POSIX "));
        let locked: BTreeSet<_> = own.iter().filter(is_locked).filter_map(id_at).collect();
        let passed = missing.iter().filter_map(|key| files.get(*key).ok()?.metadata().ok().map(id));
        let survive = locked.is_empty() || own.difference(&self.kept).filter_map(id_at).chain(passed).all(|file| !locked.contains(&file));
        ensure!(survive, MoveError::transient("it has a record lock on a file that it has mapped, reopened or renumbered"));
        Ok(())
    }

    /// Returns the hard limit.
    fn raise_limit(&mut self, stub: &mut Thread, own: &BTreeSet<i32>) -> Result<u64> {
        let old = stub.words(&[0; 2]);
        stub.call(syscall!(SYS_getrlimit, libc::RLIMIT_NOFILE, old))?;
        let old = stub.read(old, 16)?;
        let hard = old.last_chunk().map_or(0, |bytes| u64::from_ne_bytes(*bytes));
        self.before = Some((own.clone(), old));
        let new = stub.words(&[hard; 2]);
        stub.queue(syscall!(SYS_setrlimit, libc::RLIMIT_NOFILE, new)).map(|()| hard)
    }

    /// Undoes [`Self::receive`]. An error means that the stub was killed.
    pub(super) fn discard(&self, stub: &mut Thread) {
        if let Some((own, limit)) = &self.before {
            let _ = close_all_but(stub, own).and_then(|()| {
                let limit = stub.buffer(limit);
                stub.call(syscall!(SYS_setrlimit, libc::RLIMIT_NOFILE, limit))
            });
        }
    }

    /// Makes the table that of the process.
    pub(super) fn install(&self, stub: &mut Thread, tree: &Tree, process: &Process) -> Result<()> {
        for descriptor in &process.descriptors {
            if !self.kept.contains(&descriptor.fd.cast_signed()) {
                stub.queue(syscall!(SYS_dup3, self.fd(Key::File(descriptor.id))?, descriptor.fd, 0))?;
            }
            stub.queue(syscall!(SYS_fcntl, descriptor.fd, libc::F_SETFD, descriptor.flags))?;
        }
        close_all_but(stub, &process.descriptors.iter().map(|descriptor| descriptor.fd.cast_signed()).collect())?;
        epoll_sets(tree, process).into_iter().try_for_each(|(fd, set)| fill_epoll(stub, fd, set))?;
        stub.flush()
    }
}

fn close_all_but(stub: &mut Thread, kept: &BTreeSet<i32>) -> Result<()> {
    let mut first = 0;
    for fd in kept {
        if first < *fd {
            stub.queue(syscall!(SYS_close_range, first, fd - 1, 0))?;
        }
        first = fd + 1;
    }
    stub.queue(syscall!(SYS_close_range, first, u32::MAX, 0))
}

fn integers(bytes: &[u8]) -> Vec<i32> {
    bytes.as_chunks().0.iter().map(|bytes| i32::from_ne_bytes(*bytes)).collect()
}

/// Sends descriptors of this process to the stub, and returns their numbers there.
fn pass(stub: &mut Thread, ours: &[i32]) -> Result<Vec<i32>> {
    const HEADER_BYTES: usize = size_of::<libc::cmsghdr>();
    let pair = stub.words(&[0]);
    stub.call(syscall!(SYS_socketpair, libc::AF_UNIX, libc::SOCK_DGRAM, 0, pair))?;
    let pair = integers(&stub.read(pair, 8)?);
    let (sender, mut received) = (sys::fd_of(stub.tid(), pair[0])?, Vec::new());
    for some in ours.chunks(BATCH) {
        sendmsg::<()>(sender.as_raw_fd(), &[IoSlice::new(&[0])], &[ControlMessage::ScmRights(some)], MsgFlags::MSG_DONTWAIT, None)?;
        let length = HEADER_BYTES + size_of_val(some);
        let control = stub.buffer(&vec![0; length]);
        // `struct msghdr`: name, data and control buffer, each with its length; flags.
        let message = stub.words(&[0, 0, 0, 0, control, length as u64, 0]);
        stub.call(syscall!(SYS_recvmsg, pair[1], message, libc::MSG_DONTWAIT))?;
        let control = stub.read(control, length)?;
        ensure!(control.starts_with(&length.to_ne_bytes()), "it is too close to its limit of open files");
        received.extend(integers(&control[HEADER_BYTES..]));
    }
    pair.into_iter().try_for_each(|fd| stub.queue(syscall!(SYS_close, fd)))?;
    Ok(received)
}

/// A Unix socket carries no io_uring. So the stub takes it by pidfd_getfd(2) from a process of its user, which Yama can forbid.
fn pass_ring(stub: &mut Thread, process: &Process, ring: &File) -> Result<i32> {
    let (user, mut command) = (&process.leader.credentials, Command::new("/bin/cat"));
    command.env_clear().current_dir("/").uid(user.fsuid).gid(user.fsgid);
    // It waits for its input, and so ends with this process.
    let mut lender = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(ring.try_clone()?).spawn()?;
    let taken = stub.call(syscall!(SYS_pidfd_open, lender.id(), 0)).and_then(|pidfd| {
        let fd = stub.call(syscall!(SYS_pidfd_getfd, pidfd, libc::STDERR_FILENO, 0))?;
        stub.queue(syscall!(SYS_close, pidfd)).map(|()| fd as i32)
    });
    let _ = lender.kill().and_then(|()| lender.wait());
    taken
}

/// As libuv creates it.
fn create_polled_ring(stub: &mut Thread) -> Result<i32> {
    /// `IORING_SETUP_SQPOLL` and `IORING_SETUP_NO_SQARRAY`.
    const FLAGS: u64 = 1 << 1 | 1 << 16;
    const IDLE_MS: u64 = 10;
    const ENTRIES: u64 = 64;
    // `struct io_uring_params`.
    let mut parameters = [0; 15];
    (parameters[1], parameters[2]) = (FLAGS, IDLE_MS);
    let parameters = stub.words(&parameters);
    Ok(stub.call(syscall!(SYS_io_uring_setup, ENTRIES, parameters))? as i32)
}

/// The process must do this itself: a signalfd in a set reports the signals of the process that has added it.
fn fill_epoll(stub: &mut Thread, epoll: i32, set: &EventpollFile) -> Result<()> {
    let add = |stub: &mut Thread, entry: &EventpollTfd, more: i32| {
        let event = stub.buffer(&[&(entry.events | more.cast_unsigned()).to_ne_bytes()[..], &entry.data.to_ne_bytes()].concat());
        stub.queue(syscall!(SYS_epoll_ctl, epoll, libc::EPOLL_CTL_ADD, entry.tfd, event))
    };
    // Only firing disarms a one-shot entry completely, so that is tried while the set has no other.
    let has_fired = |entry: &&EventpollTfd| entry.events.cast_signed() & (libc::EPOLLONESHOT | libc::EPOLLHUP) == libc::EPOLLONESHOT;
    let (fired, mut armed): (Vec<_>, Vec<_>) = set.tfd.iter().partition(has_fired);
    for entry in fired {
        add(stub, entry, libc::EPOLLIN | libc::EPOLLOUT)?;
        let event = stub.words(&[0; 2]);
        if stub.call(syscall!(SYS_epoll_wait, epoll, event, 1, 0))? == 0 {
            stub.queue(syscall!(SYS_epoll_ctl, epoll, libc::EPOLL_CTL_DEL, entry.tfd, 0))?;
            armed.push(entry);
        }
    }
    armed.into_iter().try_for_each(|entry| add(stub, entry, 0))
}

/// Takes a record lock that no other process can have.
pub(super) fn lock(stub: &mut Thread, fd: i32, lock: Lock) -> Result<()> {
    let started = Instant::now();
    loop {
        let range = stub.words(&[lock.kind as u64, lock.start.cast_unsigned(), lock.length.cast_unsigned(), 0]);
        match stub.try_call(syscall!(SYS_fcntl, fd, libc::F_SETLK, range))? {
            Err(_) if started.elapsed() < LOCK_TIMEOUT => std::thread::sleep(Duration::from_millis(1)),
            result => return result.map(drop).context("cannot regain a file lock"),
        }
    }
}
