//! The environment's end of a [seat](super::seat).

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use mosix_sys::{descriptors, procfs};

use super::link::Link;
use crate::Mount;
use crate::environment::OutputProbe;
use crate::holder::order::counter::{Counter, is_zero};
use crate::holder::requests::{ToJob, result_of};
use crate::protocol::receive;

/// Maximum length of a chain of parents.
const MAX_DEPTH: usize = 4096;

/// A PID namespace directly below the environment's, with the server of its present job.
pub(crate) struct Member {
    pub(crate) link: Arc<Link>,
    /// Inode number of the namespace.
    pub(crate) namespace: u64,
    /// Keeps the kernel from reusing that number.
    _pinned: OwnedFd,
    /// That of its [`Fence`](crate::Fence).
    pub(crate) behind: Counter,
    outputs: Counter,
    output: OutputProbe,
}

impl Member {
    /// Answers [`Seat::connect`](super::seat::Seat::connect).
    pub(super) fn accept(mut socket: UnixStream, mount: &Mount, folders: &[String]) -> io::Result<Self> {
        let next = || descriptors::receive(socket.as_fd())?.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof));
        let (_pinned, behind, outputs) = (next()?, next()?.into(), next()?.into());
        let output = OutputProbe::new([next()?, next()?]);
        // The file system has the trees by their places in this list.
        if receive::<Vec<String>>(&mut socket)? != folders {
            return Err(io::Error::other("this node's directories have changed"));
        }
        descriptors::send(socket.as_fd(), mount.clone_tree()?.as_fd())?;
        Ok(Self { link: Link::new(socket), namespace: rustix::fs::fstat(&_pinned)?.st_ino, _pinned, behind, outputs, output })
    }

    /// The number that a thread has here. `None`: it has exited, or is of the node's own namespace.
    pub(crate) fn thread(&self, tid: u32) -> Option<u32> {
        numbers(tid, "NSpid").get(1).copied()
    }

    /// The same for its process.
    pub(crate) fn process(&self, tid: u32) -> Option<i32> {
        numbers(tid, "NStgid").get(1).map(|pid| pid.cast_signed())
    }

    /// The environment's number of the process that has `pid` here. Takes some ms for each hundred processes, and may wait for an execve(2).
    pub(crate) fn find(&self, pid: i32) -> Option<i32> {
        let is_it = |other: u32| self.process(other) == Some(pid) && namespaces_of(other).any(|namespace| namespace == self.namespace);
        procfs::pids().unwrap_or_default().into_iter().find(|other| is_it(other.cast_unsigned()))
    }

    /// Whether home lacks a write to one of the job's descriptions.
    pub(crate) fn has_queued_outputs(&self) -> bool {
        !is_zero(&self.outputs)
    }

    /// Whether home may lack that, or other output.
    pub(crate) fn has_output(&self) -> bool {
        !self.output.is_clear() || self.has_queued_outputs()
    }

    /// See [`Hooks::before_change`](crate::Hooks::before_change).
    pub(super) fn before_change(&self, caller: Option<u32>) {
        if !self.has_output() {
            return;
        }
        let inner = caller.and_then(|tid| self.thread(tid));
        if inner.is_some() == caller.is_some() {
            let _ = result_of(|then| self.link.ask(ToJob::BeforeChange(inner), then));
        }
    }
}

/// A number of a thread in each of its namespaces, beginning with the environment's.
fn numbers(tid: u32, field: &str) -> Vec<u32> {
    procfs::list(procfs::field(&procfs::text(tid, "status").unwrap_or_default(), field).unwrap_or_default()).collect()
}

/// The PID namespaces of a thread and of its ancestors: a job may have created further ones.
///
/// This waits while execve(2) closes the thread's files, so it must not be called for a request of that.
pub(crate) fn namespaces_of(tid: u32) -> impl Iterator<Item = u64> {
    let mut last = None;
    let next = move || {
        let pid = match last {
            None => tid.cast_signed(),
            // The node's own namespace is below no seat.
            Some(child) if numbers(i32::cast_unsigned(child), "NSpid").len() > 2 => procfs::status(child).ok()?.ppid,
            Some(_) => return None,
        };
        last = Some(pid);
        Some(fs::metadata(format!("/proc/{pid}/ns/pid")).ok()?.ino())
    };
    std::iter::from_fn(next).take(MAX_DEPTH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_found_in_its_own_namespace_first() {
        let own = fs::metadata("/proc/self/ns/pid").unwrap().ino();
        assert_eq!(namespaces_of(rustix::thread::gettid().as_raw_pid().cast_unsigned()).next(), Some(own));
        assert_eq!(namespaces_of(0).next(), None);
    }
}
