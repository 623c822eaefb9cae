//! Gives a process at home the real description of a served file when it opens that file again.
//!
//! The record locks on a served file are the stub's. Those through the new descriptor would be the process's own, and conflict with them. So the
//! opener is stopped as its `open` returns, and the locks change their owner as in a [`homecoming`](super::homecoming). From then on the process
//! stays at home until it has closed the file. On any obstacle it keeps the served file.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;
use std::sync::{Arc, Weak};
use std::thread;

use mosix_sys::procfs::{self, innermost_pid};
use mosix_sys::sys::{fd_of, kill};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::fanotify::{Fanotify, FanotifyEvent, InitFlags, MarkFlags, MaskFlags, Response};

use super::guards::{Claimant, answer};
use super::rivals::Rivals;
use super::service::Held;
use super::visitor::Visitor;
use crate::holder::maps;
use crate::holder::shared_descriptors::filesystem::process_of;
use crate::holder::shared_descriptors::handles::name_of;
use crate::home::fanotify_groups;
use crate::home::lock_gate;
use crate::protocol::{Lock, Owner};
use crate::trees::openers::{FileId, id_of, openers};

/// A served file with one description, which only the group has.
#[derive(Debug, Clone, Copy)]
pub struct ServedFile {
    /// Its number in the group.
    number: u16,
    /// PID and descriptor of the stub that has it.
    stub: (i32, i32),
    id: FileId,
}

impl ServedFile {
    /// The description `file`, which has this `number` in the group, and this PID and descriptor in its stub.
    ///
    /// # Errors
    /// The file cannot be examined.
    pub fn new(number: u16, stub: (i32, i32), file: &File) -> io::Result<Self> {
        Ok(Self { number, stub, id: id_of(file)? })
    }

    /// The PID at home of the process that had it.
    pub(super) fn pid(&self) -> i32 {
        self.stub.0
    }

    /// `None`: the guest has closed it.
    fn description(&self) -> Option<File> {
        fd_of(self.stub.0, self.stub.1).ok().filter(|file| id_of(file).is_ok_and(|id| id == self.id)).map(File::from)
    }

    /// The descriptors that a guest's process has of the served file.
    fn descriptors(&self, pid: i32) -> Vec<i32> {
        let name = format!("/{}", name_of(self.number));
        let is_it = |fd: &i32| fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|path| path.as_os_str() == name.as_str());
        procfs::fds(pid).unwrap_or_default().into_iter().filter(is_it).collect()
    }

    /// Whether this process of the guest is the one that had it, and still has it.
    fn is_of(&self, pid: i32) -> bool {
        innermost_pid(pid) == Some(self.pid()) && !self.descriptors(pid).is_empty()
    }

    /// Whether that process has the real file open, too.
    pub(super) fn is_open_twice(&self, held: &Held) -> bool {
        openers(self.id).iter().any(|opener| held.guards.is_own(opener.pid) && self.is_of(opener.pid))
    }

    /// Replaces the served descriptors of the stopped process `pid`.
    ///
    /// # Errors
    /// The process may have lost a lock, and must not run.
    pub(super) fn replace(&self, held: &Held, pid: i32, visitor: &Visitor) -> io::Result<()> {
        let (fds, locks) = (self.descriptors(pid), record_locks(self.stub.0, self.stub.1));
        let Some(file) = self.description().filter(|_| !fds.is_empty()).map(Arc::new) else { return Ok(()) };
        let (claimant, mut rivals) = (Claimant::Homecoming(held.numbers.fetch_add(1, Ordering::Relaxed)), Rivals::default());
        let exchange = || {
            // Closing the served file releases the stub's locks.
            fds.iter().try_for_each(|fd| visitor.replace(*fd, file.clone()))?;
            locks.iter().try_for_each(|lock| visitor.lock(fds[0], *lock))
        };
        let stop_rivals = |()| if locks.is_empty() { Ok(()) } else { rivals.stop_patiently(held, &file, claimant) };
        let result = match self.check_replaceable(held, pid, &fds).and_then(stop_rivals) {
            Ok(()) if locks.is_empty() => exchange(),
            Ok(()) => lock_gate::close_except(self.pid(), exchange),
            Err(why) => {
                self.stays_served(&why);
                Ok(())
            }
        };
        held.guards.end(claimant, None);
        result
    }

    fn stays_served(&self, why: &str) {
        tracing::debug!(pid = self.pid(), "a file that the process has opened again stays served, so its locks can conflict: {why}");
    }

    /// Others could not share the position, a mapping would keep the served file in use, and the process's own locks would end.
    fn check_replaceable(&self, held: &Held, pid: i32, fds: &[i32]) -> Result<(), String> {
        let uses_it = |other: i32| other != pid && !self.descriptors(other).is_empty() || maps::has_mapped(other, self.number);
        // Those that have restored the guest still have its files when it begins to run.
        let is_restorer = |other: i32| procfs::text(other, "comm").is_ok_and(|name| ["mosix-agent\n", "criu\n"].contains(&name.as_str()));
        let is_guest = |other: i32| held.guards.is_own(other) && innermost_pid(other) != Some(1) && !is_restorer(other);
        let mut own = procfs::fds(pid).unwrap_or_default().into_iter().filter(|fd| procfs::inode_of(pid, *fd) == Some(self.id.1));
        if !fds.windows(2).all(|pair| mosix_sys::sys::is_same_description((pid, pair[0]), (pid, pair[1]))) {
            Err("it has several open file descriptions".into())
        } else if maps::anybody(|other| is_guest(other) && uses_it(other)) {
            Err("it is mapped, or shared with a relative".into())
        } else if own.any(|fd| !record_locks(pid, fd).is_empty()) {
            Err("the process has locked it through a new descriptor".into())
        } else {
            Ok(())
        }
    }
}

/// The record locks that a process has taken through a descriptor.
fn record_locks(pid: i32, fd: i32) -> Vec<Lock> {
    let parse = |line: &str| {
        let ["lock:", _, "POSIX", _, kind, _, _, start, end] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] else { return None };
        let (kind, start) = (if kind == "WRITE" { libc::F_WRLCK } else { libc::F_RDLCK }, start.parse().ok()?);
        let length = end.parse::<i64>().map_or(0, |end| end - start + 1);
        Some(Lock { owner: Owner::Process(pid), kind: kind as i16, start, length })
    };
    procfs::fdinfo(pid, fd).unwrap_or_default().lines().filter_map(parse).collect()
}

/// Watches who opens these files, until the agent with this pidfd has exited.
pub(super) fn watch(held: &Arc<Held>, agent: OwnedFd, files: Vec<ServedFile>) -> io::Result<()> {
    // With a full queue the kernel would admit an opener.
    let flags = InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK | InitFlags::FAN_UNLIMITED_QUEUE;
    let group = Arc::new(fanotify_groups::with_files(flags)?);
    for file in files.iter().filter_map(ServedFile::description) {
        group.mark(MarkFlags::FAN_MARK_ADD, MaskFlags::FAN_OPEN_PERM, &file, None::<&str>)?;
    }
    let held = Arc::downgrade(held);
    let work = move || {
        let mut fds = [PollFd::new(agent.as_fd(), PollFlags::POLLIN), PollFd::new(group.as_fd(), PollFlags::POLLIN)];
        while poll(&mut fds, PollTimeout::NONE).is_err() || fds[0].any() == Some(false) {
            group.read_events().unwrap_or_default().into_iter().for_each(|event| admit(&held, &group, &files, event));
        }
    };
    thread::Builder::new().name("second open".into()).spawn(work).map(drop)
}

fn admit(held: &Weak<Held>, group: &Arc<Fanotify>, files: &[ServedFile], event: FanotifyEvent) {
    let Some(opened) = event.fd() else { return };
    let pid = process_of(event.pid().cast_unsigned());
    let file = id_of(opened).ok().and_then(|id| files.iter().find(|file| file.id == id)).filter(|file| file.description().is_some());
    if file.is_none() {
        // A mark that stays only costs time.
        let _ = group.mark(MarkFlags::FAN_MARK_REMOVE, MaskFlags::FAN_OPEN_PERM, opened, None::<&str>);
    }
    let wanted = file.copied().zip(held.upgrade()).filter(|(file, held)| file.is_of(pid) && held.guards.is_own(pid));
    let Some((file, held)) = wanted else { return answer(group, &event, Response::FAN_ALLOW) };
    // Further openers must pass meanwhile: the replacement may depend on them.
    let (interrupted, is_interrupted) = channel::<()>();
    let replace = move || match Visitor::stop_blocked(pid, || drop(interrupted)) {
        Ok(visitor) => {
            if let Err(error) = file.replace(&held, pid, &visitor) {
                tracing::error!(pid = file.pid(), "the process is killed, because it may have lost a file lock: {error}");
                let _ = kill(pid, libc::SIGKILL);
            }
        }
        Err(error) => file.stays_served(&error.to_string()),
    };
    let _ = thread::Builder::new().spawn(replace);
    // The opener can stop only when it has its answer. A failure drops the sender, too.
    let _ = is_interrupted.recv();
    answer(group, &event, Response::FAN_ALLOW);
}
