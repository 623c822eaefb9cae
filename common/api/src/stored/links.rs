//! `links.json` beside the images of a job: what links it to other jobs of its node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::layout::Descriptor;
use crate::checkpoint::any_path;
use crate::jobs::Bytes;

/// The links of one job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Links {
    /// The same for all jobs that were saved together.
    pub batch: Option<u64>,
    /// The boot in which it was examined.
    pub boot: String,
    /// Inode of its PID namespace.
    pub namespace: u64,
    /// The foreground process group, if its first process is an interactive shell.
    pub foreground: Option<i32>,
    /// Its connected Internet sockets.
    pub tcp: Vec<TcpConnection>,
    /// Its Unix stream sockets whose peers it lacks.
    pub unix: Vec<UnixConnection>,
    /// The FIFOs that it has open.
    pub fifos: Vec<Fifo>,
    /// The named semaphores that it has open.
    pub semaphores: Vec<Semaphore>,
    /// The processes without which it cannot be saved.
    pub partners: Vec<Partner>,
}

/// A process outside the job that must be saved with it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Partner {
    /// In the job's PID namespace.
    pub pid: i32,
    /// The reason, as a sentence.
    pub why: String,
}

/// The job's end of a TCP connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TcpConnection {
    /// A process that has the socket.
    pub pid: i32,
    /// Of the socket.
    pub inode: u64,
    /// Its own address.
    pub local: SocketAddr,
    /// Its peer's address.
    pub remote: SocketAddr,
    /// False for UDP, and while TCP opens or closes the connection.
    pub is_established: bool,
}

impl TcpConnection {
    /// Whether these are the two ends of one connection.
    pub fn is_peer_of(&self, other: &Self) -> bool {
        self.is_established && other.is_established && (self.local, self.remote) == (other.remote, other.local)
    }
}

/// The job's end of a Unix stream connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnixConnection {
    /// Where the job has the socket.
    pub at: Descriptor,
    /// Of the socket.
    pub inode: u64,
    /// `None` until the connection is accepted.
    pub peer: Option<u64>,
    /// Known after the dump.
    pub state: UnixState,
}

impl UnixConnection {
    /// Whether these are the two ends of one connection.
    pub fn is_peer_of(&self, other: &Self) -> bool {
        self.peer == Some(other.inode) && other.peer == Some(self.inode)
    }

    /// CRIU's name of the socket.
    pub fn external(&self) -> String {
        format!("unix[{}]", self.inode)
    }
}

/// What a new socket needs to replace a saved one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UnixState {
    /// Its receive queue.
    pub unread: Bytes,
    /// `O_NONBLOCK`.
    pub is_nonblocking: bool,
    /// It is shut down for writing.
    pub is_shut_down: bool,
    /// `SO_RCVTIMEO`.
    pub read_timeout: Option<Duration>,
    /// `SO_SNDTIMEO`.
    pub write_timeout: Option<Duration>,
    /// `SO_SNDBUF`, as getsockopt(2) reports it.
    pub send_buffer: usize,
}

/// A named pipe.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Fifo {
    /// Absolute.
    #[serde(with = "any_path")]
    pub path: PathBuf,
    /// Device and inode.
    pub id: (u64, u64),
    /// A user ID.
    pub owner: u32,
    /// Its permissions.
    pub mode: u32,
    /// CRIU dumps the contents only with a reader.
    pub is_read: bool,
}

/// A semaphore of sem_open(3).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Semaphore {
    /// CRIU's name of the file, which it leaves to the keeper.
    pub key: String,
    /// In `/dev/shm`.
    #[serde(with = "any_path")]
    pub path: PathBuf,
}
