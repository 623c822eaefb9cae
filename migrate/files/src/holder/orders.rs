//! What the agent tells the [server](super::server) of its guest's files.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mosix_model::MigrationId;
use mosix_protocol::local::MoveError;
use rustix::fs::fsync;
use serde::{Deserialize, Serialize};

use super::server::Shown;
use super::shared_descriptors::filesystem::MET;
use crate::protocol::{Placed, receive, send};
use crate::trees::nameless::Nameless;
use crate::trees::{Descriptor, locked_descriptors, locked_file, locked_mapping};

const FOREVER: Duration = Duration::MAX;

/// From the agent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Order {
    /// All is restored and nothing has run. The next fsync(2) will be on this description, by a copy with this number in the agent.
    Expect(Placed, i32),
    /// The guest begins to run.
    Run,
    /// The guest is frozen: what has it open?
    List,
    /// It is about to hear from others, and must see what they have changed before.
    Refresh,
    /// It is frozen, and its copy needs the locks of these descriptors.
    HandOver { descriptors: Vec<Descriptor>, is_mapped: bool },
    /// Home is to keep these objects of shared memory, and the supervisor will use them.
    Attach(Vec<Nameless>),
    /// The next job of the environment has these files, on the agent's FUSE `devices`.
    BeginJob { files: Vec<Shown>, devices: Vec<i32> },
    /// The guest has got the signals and input up to this mark. There is no report.
    Mark(u64),
    /// The job is the group of this move, and joins the environment.
    Join(MigrationId),
}

/// To the agent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    Done,
    Open(Vec<Placed>),
    Refused(String),
    /// Refuses an [`Order::HandOver`].
    Unmovable(MoveError),
}

/// The agent's way to its server. Readable when that has ended.
#[derive(Debug)]
pub struct Orders {
    socket: UnixStream,
    /// Of the guest's descriptions. They must not be in the server: see `handles::Copy`.
    copies: Vec<OwnedFd>,
    /// [`Self::refresh`] has not been answered.
    refreshes: bool,
}

impl AsFd for Orders {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Orders {
    /// See [`Server::run`](crate::Server::run).
    pub fn new(socket: UnixStream) -> Self {
        Self { socket, copies: Vec::new(), refreshes: false }
    }

    /// Tells which descriptor is which description. Nothing of the guest may run before this, nor after [`Self::list`] before it has been called again.
    ///
    /// # Errors
    /// One of them is not there, or the server has ended.
    pub fn settle(&mut self, placed: &[Placed]) -> io::Result<()> {
        for placed in placed {
            let (pid, fd) = (placed.pid, placed.fd);
            let taken = mosix_sys::sys::fd_of(pid, fd);
            let copy = taken.map_err(|error| io::Error::other(format!("descriptor {fd} of process {pid} was not restored: {error}")))?;
            self.order(&Order::Expect(*placed, copy.as_raw_fd()))?;
            if fsync(&copy).err().map(rustix::io::Errno::raw_os_error) != Some(MET) {
                return Err(io::Error::other(format!("descriptor {fd} of process {pid} is not a served file")));
            }
            // The kernel asks for the size, and keeps it if the file is cached.
            rustix::fs::fstat(&copy)?;
            self.copies.push(copy);
        }
        self.order(&Order::Run).map(drop)
    }

    /// The guest has ended: closes the agent's copies of its descriptions.
    pub fn end_job(&mut self) {
        self.copies.clear();
    }

    /// Serves another job in the same trees, with its own `files` on new `devices`. It sees all
    /// changes that were made before this call.
    ///
    /// # Errors
    /// The server has ended, or home has not answered within `patience`.
    pub fn begin_job(&mut self, files: Vec<Shown>, devices: &[OwnedFd], patience: Duration) -> io::Result<()> {
        self.is_refreshed(patience)?;
        self.socket.set_read_timeout(Some(patience))?;
        self.order(&Order::BeginJob { files, devices: devices.iter().map(AsRawFd::as_raw_fd).collect() })?;
        self.socket.set_read_timeout(None)
    }

    /// Makes the present job of a [`Seat`](crate::environment::Seat) known to its environment and to home. It sees all changes that were made before
    /// this call.
    ///
    /// # Errors
    /// Home has not offered the job in this move, or has not answered within `patience`.
    pub fn join(&mut self, id: MigrationId, patience: Duration) -> io::Result<()> {
        self.order_within(&Order::Join(id), patience)
    }

    /// What the frozen guest has open, for the next [`Orders::settle`]. Home knows its positions when this returns.
    ///
    /// # Errors
    /// The server has ended.
    pub fn list(&mut self) -> io::Result<Vec<Placed>> {
        match self.order(&Order::List)? {
            Report::Open(placed) => Ok(placed),
            Report::Done | Report::Refused(_) | Report::Unmovable(_) => Err(io::Error::other("the server of home's files is out of sync")),
        }
    }

    /// Asks home to give the locks that these frozen processes have in its trees to their copies. That is possible on a move home only.
    ///
    /// # Errors
    /// They must not move now: the error wraps a [`MoveError`] that names a file and the reason.
    pub fn hand_over_locks(&mut self, pids: &[i32]) -> io::Result<()> {
        let order = Order::HandOver { descriptors: locked_descriptors(pids)?, is_mapped: locked_mapping(pids).is_some() };
        let Report::Unmovable(error) = self.order(&order)? else { return Ok(()) };
        let path = locked_file(pids).unwrap_or_default();
        let context = format!("cannot move {path}, which is locked, or deleted and shared");
        Err(io::Error::other(error.context(context)))
    }

    /// Makes home keep these objects of [shared memory](crate::memory), and serves the calls on them that come by [`Hooks::with_memory`](crate::Hooks::with_memory).
    ///
    /// # Errors
    /// Home refuses one, or has not answered within `patience`.
    pub fn attach(&mut self, objects: Vec<Nameless>, patience: Duration) -> io::Result<()> {
        self.order_within(&Order::Attach(objects), patience)
    }

    fn order_within(&mut self, order: &Order, patience: Duration) -> io::Result<()> {
        self.socket.set_read_timeout(Some(patience))?;
        let report = self.order(order);
        self.socket.set_read_timeout(None)?;
        if let Report::Refused(why) = report? { Err(io::Error::other(why)) } else { Ok(()) }
    }

    /// Has the guest see all changes that others have made until now. Does not wait: the answer makes this readable, and [`Self::is_refreshed`] takes it.
    ///
    /// # Errors
    /// The server has ended.
    pub fn refresh(&mut self) -> io::Result<()> {
        self.is_refreshed(FOREVER)?;
        self.refreshes = true;
        send(&mut self.socket, &Order::Refresh)
    }

    /// Tells that the guest has got the signals and input up to a [mark](mosix_protocol::agent::ToAgent::Mark). Does not wait.
    ///
    /// # Errors
    /// The server has ended.
    pub fn reach_mark(&mut self, mark: u64) -> io::Result<()> {
        send(&mut self.socket, &Order::Mark(mark))
    }

    /// Waits so long for the answer to [`Self::refresh`], if there is one to come.
    ///
    /// # Errors
    /// It has not come, or the server has ended.
    pub fn is_refreshed(&mut self, patience: Duration) -> io::Result<()> {
        if !self.refreshes {
            return Ok(());
        }
        self.socket.set_read_timeout((patience != FOREVER).then_some(patience))?;
        let answer = receive::<Report>(&mut self.socket);
        self.socket.set_read_timeout(None)?;
        // A late answer is still to come.
        answer.map(|_| self.refreshes = false)
    }

    /// An answer to [`Self::refresh`] is to come. If not, this is readable only when the server has ended.
    pub fn is_refreshing(&self) -> bool {
        self.refreshes
    }

    fn order(&mut self, order: &Order) -> io::Result<Report> {
        self.is_refreshed(FOREVER)?;
        send(&mut self.socket, order)?;
        receive(&mut self.socket)
    }
}
