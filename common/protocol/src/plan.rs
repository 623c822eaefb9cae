//! The parts of a plan that travel with an offer. `mosix-eligibility` makes plans.

use serde::{Deserialize, Serialize};

/// One process of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Pid at home.
    pub pid: i32,
    /// Its parent.
    pub ppid: i32,
    /// Its process group.
    pub pgid: i32,
    /// Its session.
    pub sid: i32,
    /// Real uid.
    pub uid: u32,
    /// Real gid.
    pub gid: u32,
    /// Short name.
    pub comm: String,
    /// Start time in clock ticks since home's boot: with the pid it names the process for ever.
    pub start_time_ticks: u64,
    /// Resident memory in bytes when it was looked at.
    pub memory_bytes: u64,
}

/// What kind of stream a channel is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChannelKind {
    /// The process reads a pipe; home's stub reads the real one and sends the bytes to the guest.
    PipeIn,
    /// The process writes a pipe; the agent reads the guest's one, home's stub writes into the real one.
    PipeOut {
        /// Nobody outside can write to it.
        alone: bool,
    },
    /// An appended file that is relayed through a pipe. No plan has one: such a file is [`ChannelKind::Served`].
    FileOut,
    /// A connected Unix socket of this type (`SOCK_STREAM`, ...), whose other end is outside: the guest gets one end of a pair, and home's stub keeps the real
    /// one. Bytes or packets are carried both ways.
    Socket(i32),
    /// A Unix socket of this type to which others can connect by its name, now or when it listens. Home's stub keeps it; each connection becomes a channel of
    /// its own.
    Listener(i32),
    /// A Unix socket for datagrams that has a name, or sends to one of the group that has. Home's stub keeps it; each datagram travels with the name of its sender
    /// or receiver.
    Datagrams,
    /// The description stays at home, and whatever the guest does with it is done there.
    Served {
        /// It is the end of a pipe: without a position.
        stream: bool,
        /// O_RDONLY, O_WRONLY or O_RDWR.
        access: i32,
        /// It is locked.
        locks: bool,
        /// The guest's kernel may cache it: a regular file that is locked or was deleted on NFS, and whose descriptions are the group's alone.
        cached: bool,
        /// An output: writes are acknowledged before home has done them, in their order.
        write_behind: bool,
    },
}

impl ChannelKind {
    /// See [`ChannelKind::Served`].
    #[must_use]
    pub fn is_served(self) -> bool {
        matches!(self, Self::Served { .. })
    }
}
