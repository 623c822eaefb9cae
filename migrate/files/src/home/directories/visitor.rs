//! Keeps a process stopped under ptrace, and makes it take locks and descriptors.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mosix_sys::sys::{fd_of, write_memory};
use mosix_sys::{Stopped, Threads, VisitError, descriptors, procfs, visit_blocked};
use rustix::fs::{SeekFrom, fcntl_getfl, fcntl_setfl, seek, tell};

use crate::protocol::{Lock, Owner};

/// For the threads to stop, and for each call.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long a lock may still be held for the guest by a call that is just ending.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another tracer may keep the process. CRIU, the agent and the shims trace it for some ms.
const TRACER_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(1);

type Job = Box<dyn FnOnce(&mut Stopped) + Send>;

/// The process runs again when this is dropped.
pub(super) struct Visitor {
    pid: i32,
    jobs: Option<Sender<Job>>,
    tracer: Option<JoinHandle<Result<(), VisitError>>>,
}

impl Visitor {
    /// Stops all threads of a process, which may be frozen. Waits for another tracer to detach.
    pub(super) fn stop(pid: i32) -> io::Result<Self> {
        let started = Instant::now();
        loop {
            match Self::stop_within(pid, TIMEOUT) {
                Err(_) if started.elapsed() < TRACER_TIMEOUT && procfs::status(pid).is_ok_and(|status| status.state != 'Z') => {
                    std::thread::sleep(PAUSE);
                }
                result => return result,
            }
        }
    }

    pub(super) fn stop_within(pid: i32, limit: Duration) -> io::Result<Self> {
        Self::start(pid, limit, || ())
    }

    /// Stops a process that waits for the caller's answer: see [`visit_blocked`].
    pub(super) fn stop_blocked(pid: i32, unblock: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        Self::start(pid, TIMEOUT, unblock)
    }

    fn start(pid: i32, limit: Duration, unblock: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (jobs, queue) = channel::<Job>();
        let work = move |stopped: &mut Stopped| {
            queue.into_iter().for_each(|job| job(stopped));
            stopped.extend(TIMEOUT);
            Ok(())
        };
        let tracer =
            std::thread::Builder::new().name("visitor".into()).spawn(move || visit_blocked(pid, Threads::All, limit, unblock, work))?;
        let mut visitor = Self { pid, jobs: Some(jobs), tracer: Some(tracer) };
        match visitor.run(|_| Ok(())) {
            Ok(()) => Ok(visitor),
            Err(error) => Err(visitor.end().map_or(error, io::Error::other)),
        }
    }

    fn end(&mut self) -> Option<VisitError> {
        self.jobs = None;
        self.tracer.take()?.join().ok()?.err()
    }

    fn run(&self, work: impl FnOnce(&mut Stopped) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        let (tell, told) = channel();
        let job = move |stopped: &mut Stopped| {
            stopped.extend(TIMEOUT);
            drop(tell.send(work(stopped)));
        };
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(Box::new(job)));
        told.recv().unwrap_or_else(|_| Err(io::Error::other(format!("cannot stop PID {}", self.pid))))
    }

    /// The same with memory in the process, whose address `work` gets.
    fn run_with_memory(&self, work: impl FnOnce(&mut Stopped, u64) -> io::Result<()> + Send + 'static) -> io::Result<()> {
        self.run(|stopped| stopped.with_scratch(|stopped, memory| Ok(work(stopped, memory))).map_err(io::Error::other)?)
    }

    /// A duplicate of one of its descriptors.
    pub(super) fn descriptor(&self, fd: i32) -> io::Result<OwnedFd> {
        fd_of(self.pid, fd)
    }

    /// Makes it take a lock that no other process can have.
    pub(super) fn lock(&self, fd: i32, lock: Lock) -> io::Result<()> {
        let (pid, fd) = (self.pid, fd as u64);
        self.run_with_memory(move |stopped, memory| {
            // `struct flock`: type, whence and padding, start, length, PID and padding.
            write_words(pid, memory, &[lock.kind as u64, lock.start.cast_unsigned(), lock.length.cast_unsigned(), 0])?;
            let operation = if i32::from(lock.kind) == libc::F_WRLCK { libc::LOCK_EX } else { libc::LOCK_SH };
            let (number, arguments) = match lock.owner {
                Owner::Process(_) => (libc::SYS_fcntl, [fd, libc::F_SETLK as u64, memory]),
                Owner::Description => (libc::SYS_fcntl, [fd, libc::F_OFD_SETLK as u64, memory]),
                Owner::Flock => (libc::SYS_flock, [fd, (operation | libc::LOCK_NB) as u64, 0]),
            };
            let started = Instant::now();
            loop {
                match call(stopped, number, &arguments) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock && started.elapsed() < LOCK_TIMEOUT => {
                        std::thread::sleep(PAUSE)
                    }
                    result => return result.map(drop),
                }
            }
        })
    }

    /// Makes a descriptor refer to `file`, with the position and the flags that it has now.
    pub(super) fn replace(&self, fd: i32, file: Arc<File>) -> io::Result<()> {
        let old = self.descriptor(fd)?;
        seek(&*file, SeekFrom::Start(tell(&old)?))?;
        fcntl_setfl(&*file, fcntl_getfl(&old)?)?;
        let pid = self.pid;
        self.run(move |stopped| {
            let closes = call(stopped, libc::SYS_fcntl, &[fd as u64, libc::F_GETFD as u64])? & libc::FD_CLOEXEC as u64 != 0;
            let new = descriptors::pass(stopped, pid, file.as_fd())?;
            call(stopped, libc::SYS_dup3, &[new, fd as u64, if closes { libc::O_CLOEXEC as u64 } else { 0 }])?;
            call(stopped, libc::SYS_close, &[new]).map(drop)
        })
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        self.end();
    }
}

fn call(stopped: &mut Stopped, number: libc::c_long, arguments: &[u64]) -> io::Result<u64> {
    stopped.call(number, arguments).map_err(io::Error::other)?
}

fn write_words(pid: i32, address: u64, words: &[u64]) -> io::Result<()> {
    write_memory(pid, address, &words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<u8>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_stopped_when_its_other_tracer_has_detached() {
        let mut child = std::process::Command::new("sleep").arg("100").spawn().unwrap();
        let pid = child.id().cast_signed();
        let other = Visitor::stop(pid).unwrap();
        assert!(Visitor::stop_within(pid, TIMEOUT).is_err());
        let waiting = std::thread::spawn(move || Visitor::stop(pid).map(drop));
        std::thread::sleep(Duration::from_millis(100));
        drop(other);
        let result = waiting.join().unwrap();
        child.kill().and_then(|()| child.wait()).unwrap();
        result.unwrap();
    }
}
