//! Requests to the tracer of a guest (`mosix-tracer`).
//!
//! A thread has only one tracer, and a guest always has its own. Whoever else wants to stop one of its threads takes a [`Loan`]: the tracer parks the
//! thread in pause(2) with all signals blocked, and detaches. It attaches again when the loan ends, also if the borrower is killed.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recv, send, socket_with};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::procfs;

/// The name of the tracer's thread.
pub const NAME: &str = "mosix-guest";
/// The tracer's working directory, in the guest's mount namespace.
pub const DIRECTORY: &str = "/proc/1/task/tracer";
/// In that directory: the tracer's packet socket.
pub const SOCKET: &str = "socket";
/// In that directory, empty: the tracer waits for threads to stop.
pub const STOPPING: &str = "stopping";
/// In the image directory: the result of [`Request::Keep`]. Only the same release can read it.
pub const RECORD: &str = "parked-threads";

/// The `SECCOMP_RET_DATA` with which a guest's filter stops a call for its supervisor.
pub const HOLD: u16 = 0x4d48;
/// The same for a call of 32-bit code, which has other numbers.
pub const HOLD_32_BIT: u16 = 0x4d33;
/// The same for any other call of 32-bit code, if `int 0x80` may stand for CPUID. The tracer lets a real one run.
pub const MAY_BE_CPUID: u16 = 0x4d43;
/// The same for a wait that the tracer only watches, and whose deadline it notes.
pub const NOTE_DEADLINE: u16 = 0x4d57;

/// The threads of a loan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// Only this one.
    Thread(i32),
    /// All threads of this process.
    Process(i32),
    /// These processes and their descendants, for a dump.
    Trees(Vec<i32>),
}

/// What becomes of a call that a file server is about to end with `EINTR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Catch {
    /// It is made again, unless a signal handler without `SA_RESTART` runs first.
    Restart,
    /// Its thread stands still, and makes it again on another node. The same holds for a thread that waits in open(2).
    Suspend,
}

/// Each gets one [`Reply`]. IDs are those of the guest's PID namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Traces frozen processes that have arrived.
    Seize {
        /// Their PIDs.
        processes: Vec<i32>,
        /// The result of [`Self::Keep`] on their last node, if it exists.
        record: PathBuf,
    },
    /// Interrupts threads. A second reply follows when they are parked. They are lent until the connection is closed.
    Lend(Scope),
    /// The threads of this connection stay lent when it is closed, because a copy of them may run.
    Keep {
        /// The file to which their state is written.
        record: PathBuf,
    },
    /// Ends the dump of these processes: they go on here.
    TakeBack(Vec<i32>),
    /// Ends the dump of these processes: they have left.
    Forget(Vec<i32>),
    /// The freezer may have ended calls of this process. They are made again at the thaw.
    RepeatWaits(i32),
    /// See [`Catch`].
    Catch(i32, Catch),
    /// Lets the call of a suspended thread fail with this `errno`.
    Fail(i32, i32),
    /// Init is about to send this signal in the name of that PID and user.
    SendsAs(i32, (i32, u32)),
    /// Whether job control has stopped this process. `/proc` shows that like any other stop under a tracer.
    IsStopped(i32),
    /// Writes each of the pieces to its address in the code of a thread.
    Write(i32, Vec<(u64, Vec<u8>)>),
}

/// The answer to a question, otherwise true; or why the request has failed.
pub type Reply = Result<bool, String>;

/// Sends one packet.
///
/// # Errors
/// The peer has closed the connection, or the message is too long.
pub fn send_packet(socket: BorrowedFd<'_>, message: &impl Serialize) -> io::Result<()> {
    Ok(send(socket, &postcard::to_stdvec(message).map_err(io::Error::other)?, SendFlags::NOSIGNAL).map(drop)?)
}

/// Receives one packet.
///
/// # Errors
/// The peer has closed the connection. `WouldBlock`: nothing has arrived in time.
pub fn receive_packet<T: DeserializeOwned>(socket: BorrowedFd<'_>) -> io::Result<T> {
    let (_, length) = rustix::io::retry_on_intr(|| recv(socket, &mut [0_u8; 0][..], RecvFlags::PEEK | RecvFlags::TRUNC))?;
    if length == 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection to the guest's tracer is closed"));
    }
    let mut packet = vec![0; length];
    recv(socket, &mut packet[..], RecvFlags::empty())?;
    postcard::from_bytes(&packet).map_err(io::Error::other)
}

/// Whether this thread is the tracer of a guest.
#[must_use]
pub fn is_one(tracer: i32) -> bool {
    let is_ours = |status: String| procfs::field(&status, "Name") == Some(NAME) && procfs::number(&status, "Uid") == Some(0);
    tracer > 0 && procfs::leader_text(tracer, "status").is_ok_and(is_ours)
}

/// Whether the tracer of its guest traces this thread now.
#[must_use]
pub fn traces(tid: i32) -> bool {
    procfs::status(tid).is_ok_and(|status| is_one(status.tracer))
}

/// The CPU time of the tracer of this thread's guest. `None`: that does not trace it now.
#[must_use]
pub fn cpu_time(tid: i32) -> Option<Duration> {
    let tracer = Some(procfs::status(tid).ok()?.tracer).filter(|tracer| is_one(*tracer))?;
    procfs::leader_text(tracer, "schedstat").ok()?.split(' ').next()?.parse().ok().map(Duration::from_nanos)
}

/// Whether the tracer of a guest waits for threads to stop. A file server should then end the calls in which they wait.
#[must_use]
pub fn is_stopping(tracer: i32) -> bool {
    Path::new(&format!("/proc/{tracer}/cwd/{STOPPING}")).exists()
}

/// Whether a process is in the mount namespace of a guest with a tracer.
#[must_use]
pub fn is_beside(pid: impl std::fmt::Display) -> bool {
    Path::new(&format!("/proc/{pid}/root{DIRECTORY}")).exists()
}

/// Whether job control has stopped a process. `None`: no guest's tracer traces it.
#[must_use]
pub fn is_stopped(pid: i32) -> Option<bool> {
    let (connection, inner) = Connection::to_tracer_of(pid).filter(|_| traces(pid))?;
    connection.ask(&Request::IsStopped(inner)).ok()
}

/// A connection to the tracer of a guest.
#[derive(Debug)]
pub struct Connection(OwnedFd);

impl Connection {
    /// `directory` is the tracer's.
    ///
    /// # Errors
    /// It has no tracer.
    pub fn open(directory: &Path) -> io::Result<Self> {
        let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let address = SocketAddrUnix::new(directory.join(SOCKET))?;
        rustix::io::retry_on_intr(|| connect(&socket, &address))?;
        Ok(Self(socket))
    }

    /// To the tracer in the mount namespace of this process.
    ///
    /// # Errors
    /// There is none.
    pub fn beside(pid: impl std::fmt::Display) -> io::Result<Self> {
        Self::open(Path::new(&format!("/proc/{pid}/root{DIRECTORY}")))
    }

    /// Also returns the ID by which the tracer knows the thread. `None`: that is no guest's, or has ended.
    #[must_use]
    pub fn to_tracer_of(tid: i32) -> Option<(Self, i32)> {
        let tracer = procfs::status(tid).ok().filter(|status| status.seccomp)?.tracer;
        // A thread that is lent has another tracer, or none.
        let connection = if is_one(tracer) { Self::open(Path::new(&format!("/proc/{tracer}/cwd"))) } else { Self::beside(tid) }.ok()?;
        let peer = nix::sys::socket::getsockopt(&connection.0, nix::sys::socket::sockopt::PeerCredentials).ok()?;
        let ids = |tid| Some(procfs::list(procfs::field(&procfs::leader_text(tid, "status").ok()?, "NSpid")?).collect::<Vec<i32>>());
        let inner = *ids(tid)?.get(ids(peer.pid())?.len().checked_sub(1)?)?;
        (peer.uid() == 0).then_some((connection, inner))
    }

    /// Makes a request, and waits for its reply.
    ///
    /// # Errors
    /// The tracer has refused it, or has ended.
    pub fn ask(&self, request: &Request) -> io::Result<bool> {
        send_packet(self.0.as_fd(), request)?;
        self.reply()
    }

    fn reply(&self) -> io::Result<bool> {
        receive_packet::<Reply>(self.0.as_fd())?.map_err(io::Error::other)
    }
}

/// Threads that their tracer lends until this is dropped.
#[derive(Debug)]
pub struct Loan(Connection);

impl Loan {
    /// Returns when the threads are interrupted. From then on they execute no instruction.
    ///
    /// # Errors
    /// The tracer has ended.
    pub fn begin(connection: Connection, scope: Scope) -> io::Result<Self> {
        connection.ask(&Request::Lend(scope)).map(|_| Self(connection))
    }

    /// Waits until they are parked.
    ///
    /// # Errors
    /// One cannot be parked. `WouldBlock`: one has not stopped within `limit`.
    pub fn wait(&self, limit: Duration) -> io::Result<()> {
        set_socket_timeout(self, Timeout::Recv, Some(limit.max(Duration::from_micros(1))))?;
        let parked = self.0.reply();
        set_socket_timeout(self, Timeout::Recv, None)?;
        parked.map(drop)
    }

    /// See [`Request::Keep`].
    ///
    /// # Errors
    /// The file cannot be written, or the loan has been ended.
    pub fn keep(&self, record: &Path) -> io::Result<()> {
        self.0.ask(&Request::Keep { record: record.to_owned() }).map(drop)
    }
}

/// Readable when [`Loan::wait`] would return at once.
impl AsFd for Loan {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.0.as_fd()
    }
}
