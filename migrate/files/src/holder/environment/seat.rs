//! A job's end of its environment.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use mosix_sys::descriptors;

use super::link::Link;
use crate::Mount;
use crate::environment::OutputProbe;
use crate::holder::order::counter::{self, Counter, is_zero};
use crate::holder::order::fence::Fenced;
use crate::holder::requests::{Then, ToJob, ToTrees};
use crate::holder::shared::{FolderTrees, Present};
use crate::protocol::{Done, send};
use crate::trees::protocol::News;

/// The connection of a PID namespace to an environment, for [`Server::run_in_environment`](crate::Server::run_in_environment). It serves one job at a
/// time.
#[derive(Debug)]
pub struct Seat {
    socket: UnixStream,
    fence: Fenced,
    /// Counts the job's descriptions with queued writes.
    outputs: Counter,
}

impl Seat {
    /// Connects the caller's PID namespace to the environment at the other end of `socket`. Also returns a new mount of the environment's file
    /// system, which must not be used before [`Orders::join`](crate::Orders::join).
    ///
    /// # Errors
    /// The environment has ended, or serves other `folders`.
    pub fn connect(mut socket: UnixStream, fence: Fenced, output: &OutputProbe, folders: &[String]) -> io::Result<(Self, Mount)> {
        let (namespace, outputs) = (File::open("/proc/self/ns/pid")?, counter::new()?);
        for fd in [namespace.as_fd(), fence.behind.as_fd(), outputs.as_fd()].into_iter().chain(output.descriptors()) {
            descriptors::send(socket.as_fd(), fd)?;
        }
        send(&mut socket, &folders)?;
        let mount = descriptors::receive(socket.as_fd())?.ok_or_else(|| io::Error::other("it has ended, or serves other directories"))?;
        Ok((Self { socket, fence, outputs }, Mount::from_tree(mount)))
    }

    /// What the server must keep open.
    pub fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        [self.socket.as_raw_fd(), self.outputs.as_raw_fd()].into_iter().chain(self.fence.descriptors())
    }

    /// Starts to answer the environment. The process exits when that has gone, which ends the job. Also returns the fence, and the counters for
    /// the job's descriptions.
    pub(crate) fn start(self, present: Present) -> io::Result<(Arc<dyn FolderTrees>, UnixStream, Vec<Counter>)> {
        let (link, behind) = (Link::new(self.socket), self.fence.behind);
        let trees = Arc::new(RemoteTrees { link: link.clone(), behind: behind.clone() });
        std::thread::Builder::new().name("environment".into()).spawn(move || {
            link.serve(|request: ToJob, then| {
                let shared = present.get();
                shared.waiters.clone().take(move || shared.obey(request, then));
            });
            std::process::exit(1)
        })?;
        Ok((trees, self.fence.socket, vec![behind, self.outputs]))
    }
}

struct RemoteTrees {
    link: Arc<Link>,
    behind: Counter,
}

impl FolderTrees for RemoteTrees {
    fn ask(self: Arc<Self>, request: ToTrees, then: Then) {
        match request {
            ToTrees::Flush if is_zero(&self.behind) => then(Ok(Done::Nothing)),
            ToTrees::Mark(_) => self.link.tell(request),
            // Whoever waits for the environment must not go on without it.
            request => {
                self.link.ask(request, Box::new(|result| if result == Err(libc::ESRCH) { std::process::exit(1) } else { then(result) }))
            }
        }
    }

    /// Home pushes the changes on the environment's stream.
    fn accept(self: Arc<Self>, _news: News) {}
}
