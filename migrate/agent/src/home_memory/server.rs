//! The supervisor's thread for faults on stand-ins, waits on semaphores and new mappings of arrays.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::Instant;

use anyhow::{Context, Result};
use mosix_protocol::agent::HeldCall;
use mosix_shm::guest::{Faults, Link, Registers, Surroundings};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::arrays::{self, Arrays};
use super::waits::{Waits, semaphore_of};
use crate::order::outbound::Fence;
use crate::recall::notifier::{Held, Notifier};
use crate::recall::register;

/// What the supervisor inherits from init.
pub(crate) struct Ends {
    from_init: OwnedFd,
    link: UnixStream,
    fence: Fence,
    /// Readable when a call has been queued, or the queue is closed.
    bell: Arc<EventFd>,
}

/// A held call.
enum Request {
    /// It waits on the semaphore with this number.
    Wait(Held, u16),
    MapArray(Held),
}

/// Passes held calls to the thread, which ends when this is dropped.
pub(crate) struct Queue {
    /// Holds at most one call of each thread.
    requests: Option<Sender<Request>>,
    bell: Arc<EventFd>,
}

impl Queue {
    /// Takes a call if it waits on a semaphore of home, or maps an array.
    pub(crate) fn take(&self, call: &Held) -> bool {
        let wait = semaphore_of(call).map(|object| Request::Wait(*call, object));
        let request = wait.or_else(|| arrays::is_mapping(call).then_some(Request::MapArray(*call)));
        let is_taken = request.zip(self.requests.as_ref()).is_some_and(|(request, requests)| requests.send(request).is_ok());
        is_taken && self.bell.write(1).is_ok()
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.requests = None;
        let _ = self.bell.write(1);
    }
}

impl Ends {
    pub(super) fn new(from_init: OwnedFd, link: UnixStream, fence: Fence) -> io::Result<Self> {
        Ok(Self { from_init, link, fence, bell: Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?) })
    }

    pub(crate) fn descriptors(&self) -> [RawFd; 4] {
        [self.from_init.as_fd(), self.link.as_fd(), self.fence.as_fd(), self.bell.as_fd()].map(|fd| fd.as_raw_fd())
    }

    /// Returns the queue, and the thread's function.
    pub(crate) fn into_server(self, notifier: &Notifier) -> (Queue, impl FnOnce() + Send) {
        let (requests, queued) = channel();
        (Queue { requests: Some(requests), bell: self.bell.clone() }, move || self.serve(&queued, notifier))
    }

    fn serve(self, queued: &Receiver<Request>, notifier: &Notifier) {
        // Each forked process takes a descriptor.
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        let Self { from_init, link, fence, bell } = self;
        let mut server =
            Server { from_init, bell, link: Link::new(link), fence, faults: Faults::default(), waits: Waits::default(), arrays: None };
        loop {
            match server.step(queued, notifier) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) if server.faults.interests().next().is_some() => {
                    eprintln!("mosix-agent: the guest is terminated, because its semaphores cannot be served: {error:#}");
                    // Before the userfaultfds are closed. This reaches all processes of the namespace but init and the caller.
                    let _ = mosix_sys::sys::kill(-1, libc::SIGKILL);
                    return;
                }
                // The guest has no stand-ins, and init or the file server has ended.
                Err(_) => return,
            }
        }
    }
}

struct Server {
    from_init: OwnedFd,
    bell: Arc<EventFd>,
    link: Link,
    fence: Fence,
    faults: Faults,
    waits: Waits,
    /// `None` until the guest is restored with stand-ins.
    arrays: Option<Arrays>,
}

impl Server {
    /// Returns false when all processes of the guest have ended.
    fn step(&mut self, queued: &Receiver<Request>, notifier: &Notifier) -> Result<bool> {
        let ready = self.wait()?;
        let [from_init, bell, link, spaces @ ..] = &ready[..] else { return Ok(true) };
        if *link {
            self.link.receive().context("the server of home's files has ended")?;
        }
        self.faults.serve(spaces, &mut self.link, &mut Supervisor { fence: &mut self.fence, notifier })?;
        if *from_init {
            self.faults.add(mosix_sys::descriptors::receive(self.from_init.as_fd())?.context("init has ended")?);
            self.arrays.get_or_insert_with(Arrays::new);
        }
        let is_open = !*bell || self.take_requests(queued, notifier)?;
        self.arrays.iter_mut().try_for_each(|arrays| arrays.advance(&mut self.link))?;
        self.waits.advance(&self.link.take_woken(), notifier);
        Ok(is_open)
    }

    /// Returns false if the queue is closed.
    fn take_requests(&mut self, queued: &Receiver<Request>, notifier: &Notifier) -> Result<bool> {
        let _ = self.bell.read();
        loop {
            match queued.try_recv() {
                Ok(Request::Wait(call, object)) => self.waits.add(call, object, notifier, &mut self.link)?,
                Ok(Request::MapArray(call)) => {
                    self.arrays.get_or_insert_with(Arrays::new).answer(&call, notifier, &mut self.link, &mut self.faults);
                }
                Err(error) => return Ok(error == TryRecvError::Empty),
            }
        }
    }

    fn wait(&self) -> Result<Vec<bool>> {
        let all = [self.from_init.as_fd(), self.bell.as_fd(), self.link.as_fd()].into_iter().chain(self.faults.interests());
        let mut fds: Vec<PollFd<'_>> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let due = self.faults.due().into_iter().chain(self.waits.due()).chain(self.arrays.as_ref().and_then(Arrays::due)).min();
        match ppoll(&mut fds, due.map(|due| due.saturating_duration_since(Instant::now()).into()), None) {
            Ok(_) | Err(Errno::EINTR) => Ok(fds.iter().map(|fd| fd.any().unwrap_or(false)).collect()),
            Err(errno) => Err(errno).context("ppoll"),
        }
    }
}

struct Supervisor<'a> {
    fence: &'a mut Fence,
    notifier: &'a Notifier,
}

impl Surroundings for Supervisor<'_> {
    fn stop(&mut self, tid: i32) -> Option<Registers> {
        self.notifier.stop(tid)
    }

    fn resume(&mut self, registers: Option<Registers>) {
        self.notifier.resume(registers);
    }

    fn has_output_arrived(&mut self, tid: i32) -> bool {
        self.fence.has_output_arrived(tid)
    }

    fn is_recalled(&self, tid: i32) -> bool {
        register::has(tid)
    }

    fn recall(&mut self, tid: i32, name: &str) {
        // The thread repeats its instruction after any stop, and so needs no suspension.
        let _ = register::add(tid, HeldCall::new("a bulk or atomic access", &format!("/dev/shm/{name}"), false), 0);
    }
}
