//! Messages on a group stream, between home and the holder of a group.

use crate::agent::{ChannelSpec, DatagramSpec, End, FromAgent, ListenerSpec, ServedSpec, ToAgent, TtySpec};
use crate::local::MoveError;
use crate::network::IdentitySpec;
use crate::plan::{ChannelKind, Member};
use mosix_api::control::{Downtime, MemoryMode, PostCopy};
use mosix_model::MigrationId;
use mosix_model::{Features, NodeId, Record, Request};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::{Inlet, Lease};
use crate::clock::{Clocks, Reading};

/// Offer of a group to a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Offer {
    /// Group and epoch.
    pub stamp: MigrationId,
    /// Node that holds the body and sends the images.
    pub source: String,
    /// Admission request for the target's policy.
    pub request: Request,
    /// The process itself.
    pub process: Process,
    /// Lease of this group stream.
    pub lease: Lease,
    /// Home's clocks at the time of arrival or slightly later, and the guest's lead over them.
    pub clocks: Clocks,
}

/// Process data that the other end needs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Process {
    /// PID at home.
    pub pid: i32,
    /// PID of the parent at home.
    pub ppid: i32,
    /// Process group.
    pub pgid: i32,
    /// Session.
    pub sid: i32,
    /// Real user ID.
    pub uid: u32,
    /// Program name, as in `/proc/PID/comm`.
    pub comm: String,
    /// Home's host name.
    pub hostname: String,
    /// Pipes, sockets and output files that are connected to home.
    pub channels: Vec<ChannelSpec>,
    /// Files that stay at home.
    pub served: Vec<ServedSpec>,
    /// Listening Unix sockets.
    pub listeners: Vec<ListenerSpec>,
    /// Unix datagram sockets.
    pub datagrams: DatagramSpec,
    /// The controlling terminal.
    pub tty: Option<TtySpec>,
    /// Total work: CPU seconds times speed. Counted here, since the kernel's count restarts with each restore.
    pub work_s: f64,
    /// Age in seconds.
    pub age_s: f64,
    /// Fairness account.
    pub share: Share,
    /// Home's addresses, if the process has sockets.
    pub network: Option<IdentitySpec>,
    /// Home's name resolution files, see `crate::agent::Setup`.
    pub names: Vec<(String, Vec<u8>)>,
}

/// Input of the policy's rotation; travels with the process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Share {
    /// Lag behind its fair share, in CPU seconds at speed 1.
    pub lag_s: f64,
    /// Decayed count of its moves, including this one.
    pub restless: f64,
}

impl Share {
    /// Checks values received from another node: those that are not finite become 0.
    pub fn checked(self) -> Self {
        let number = |value: f64| if value.is_finite() { value } else { 0.0 };
        Self { lag_s: number(self.lag_s), restless: number(self.restless).max(0.0) }
    }
}

/// Home to holder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToHolder {
    /// The copy may run.
    Commit,
    /// The move is cancelled.
    Abort {
        /// Reason, for the log.
        why: String,
    },
    /// Order to send the guest to `target`, as the source of the next hop.
    Dump {
        /// Epoch of the hop.
        stamp: MigrationId,
        /// The next holder.
        target: String,
        /// The target's memory mode.
        takes: MemoryMode,
        /// CPU features that the target knows to be in use. If the guest may use more by now, it stays.
        needs: Features,
        /// The target's CPU.
        cpu: Features,
    },
    /// New connections to the guest are held back.
    KeepsNew,
    /// Orders for the guest are held back until it is known which node holds it.
    Quiet,
    /// Packets for the guest are held back, too.
    KeepsPackets {
        /// Packets that came through the tunnel before this mark must reach the guest first.
        mark: u32,
    },
    /// The hop is cancelled: the guest continues here.
    Thaw,
    /// The guest runs elsewhere: the frozen body is to be ended.
    Release,
    /// Negative answer to a wish to move the group, or a part of it (`key`): the target's policy has refused it, or the move has failed.
    WishDone {
        /// Policy key of the part; `None`: the whole group.
        key: Option<u64>,
        /// The wanted target.
        target: u32,
        /// The reason.
        error: MoveError,
    },
    /// Another guest reads what this guest writes to its channel `id`: the data is to use a peer channel (`peer_channel.rs` of
    /// `mosix-holder`).
    Join {
        /// Channel of the writer.
        id: u16,
        /// Number of this attempt.
        number: u32,
        /// Reading end; `None`: the data goes through home again.
        to: Option<Inlet>,
    },
    /// All data that went through home before the peer channel from `node` existed has been sent to the guest. The reader may now get data
    /// from that channel.
    Open {
        /// Channel of the reader.
        id: u16,
        /// Number of this attempt.
        number: u32,
        /// Node of the writer.
        node: NodeId,
        /// Bytes that the reader accepts.
        room: u32,
    },
    /// The part that was split off has left. In place of their pipes and sockets to it, the remaining processes get the channels `ends`,
    /// which carry the holder's names for those pipes and sockets. `Release` follows.
    Left {
        /// New channels of the remaining processes.
        ends: Vec<ChannelSpec>,
    },
    /// A process that was split off has been stopped by this signal, or continued.
    PartStopped {
        /// PID at home.
        pid: i32,
        /// Stop signal; `None`: continued.
        signal: Option<i32>,
    },
    /// A process that was split off has ended; its parent is notified.
    PartEnded {
        /// PID at home.
        pid: i32,
        /// Exit status.
        end: End,
    },
    /// Keepalive.
    Beat,
    /// Message for the guest's agent.
    Agent(ToAgent),
}

/// Holder to home.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromHolder {
    /// Resources are reserved, and the copy can be sent.
    Accepted {
        /// CRIU's names for the channels at this holder.
        keys: Vec<(u16, String)>,
        /// The target's current record.
        record: Record,
        /// The target's memory mode.
        takes: MemoryMode,
    },
    /// The target does not accept the group at present.
    Refused {
        /// The reason.
        error: MoveError,
        /// The target's current record.
        record: Record,
    },
    /// The copy is complete and does not run yet.
    Prepared,
    /// The copy runs.
    Done,
    /// The copy could not be made.
    Failed {
        /// The reason.
        error: MoveError,
    },
    /// The copy was dropped after the commit, before it ran.
    NeverRan {
        /// The reason.
        error: MoveError,
    },
    /// The group is unknown here.
    Unknown,
    /// The copy has been dropped.
    AbortAcked,
    /// The guest's sockets are about to be dumped: home must hold back new connections.
    Settling,
    /// The guest is about to be stopped: home must hold back its orders.
    Freezing,
    /// All threads are stopped, and the connections are about to be dumped: home must hold back packets.
    Still,
    /// The guest is frozen and has been sent to the next holder.
    Dumped {
        /// Time since the freeze, in microseconds.
        frozen_us: u64,
        /// Timing of the dump.
        downtime: Downtime,
    },
    /// Returns an order that arrived too late for the stopped guest. `Dumped` follows.
    Late(ToAgent),
    /// The guest could not be dumped and continues here.
    DumpFailed {
        /// The reason.
        error: MoveError,
    },
    /// The guest continues after a cancelled hop.
    Thawed,
    /// The frozen body has ended.
    Released,
    /// The holder's policy requests a move of the group.
    Wish {
        /// The wanted target.
        target: u32,
        /// Admission request for the target.
        request: Request,
    },
    /// The holder's policy requests a move of one of the group's processes. The answer has the same `key`.
    WishPart {
        /// Policy key of the process at the holder.
        key: u64,
        /// PID at home.
        pid: i32,
        /// The wanted target.
        target: u32,
        /// Admission request for the target.
        request: Request,
    },
    /// The holder asks home to take the guest back, because the holder stops or its owner needs it.
    Evict {
        /// Reason.
        why: String,
    },
    /// Statistics of the guest, sent periodically and before a wish.
    Figures {
        /// Total work: CPU seconds times speed.
        work_s: f64,
        /// Work of its tracer on this node, if that is known.
        traced_s: Option<f64>,
        /// Resident memory.
        rss_bytes: u64,
        /// Lag behind its fair share.
        lag_s: f64,
        /// CPU features that the guest may use.
        needs: Features,
        /// The guest's clocks.
        clocks: Reading,
    },
    /// From now on, data that the guest writes to this channel goes to another guest.
    Joined {
        /// Channel of the writer.
        id: u16,
        /// Number of this attempt.
        number: u32,
    },
    /// The peer channel has ended or could not be opened. `parts`, and all that the guest writes there from now on, follow the first
    /// `given` parts, which the reader has certainly received.
    Returned {
        /// Channel of the writer.
        id: u16,
        /// Number of this attempt.
        number: u32,
        /// Parts delivered to the reader for certain.
        given: u64,
        /// Parts that may not have been delivered.
        parts: Vec<ByteBuf>,
    },
    /// The peer channel to the guest's channel `id` has ended or did not exist. It delivered `given` parts; the rest is to come through
    /// home.
    Parted {
        /// Channel of the reader.
        id: u16,
        /// Number of this attempt.
        number: u32,
        /// Bytes that the reader accepts.
        room: u32,
        /// Parts delivered to the reader.
        given: u64,
    },
    /// Answer to `Opening::Part`: this process can be split off.
    Part(Box<Part>),
    /// The process has been split off, and its placeholder is in place. All earlier signals to the process have been reported.
    PartSettled {
        /// Its first process, by its PID at home.
        pid: i32,
    },
    /// A signal for a process that was split off.
    PartSignal(PartSignal),
    /// A process that was split off no longer has a parent here that waits for it, nor a placeholder.
    PartForgotten {
        /// PID at home.
        pid: i32,
    },
    /// Keepalive.
    Beat,
    /// Message from the guest's agent.
    Agent(FromAgent),
    /// The copy runs, and lacks pages. `Filled` or `Lost` follows.
    Resumed,
    /// As `Done`, after a post-copy.
    Filled(PostCopy),
    /// The copy has run, but cannot get its pages. It is killed.
    Lost {
        /// Reason, for users.
        why: String,
    },
}

/// A part of a group that can be split off, with home's PIDs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Part {
    /// The first process.
    pub root: Member,
    /// Parents before their children.
    pub others: Vec<Member>,
    /// Those of the old group's channels that the part uses, with CRIU's names for them.
    pub keys: Vec<(u16, String)>,
    /// Pipes and sockets between the part and the remaining processes.
    pub crossing: Vec<Crossing>,
    /// CPU features in use.
    pub needs: Features,
}

/// A pipe or socket between a process that is split off and the remaining processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Crossing {
    /// Number of the channel that replaces it for the split-off process.
    pub id: u16,
    /// Pipe or socket, and direction. A pipe or file of a guest at home may be served instead of replaced.
    pub kind: ChannelKind,
    /// CRIU's name for it.
    pub key: String,
}

/// A signal from a process of the old group to a process that was split off.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct PartSignal {
    /// The receiver's PID at home.
    pub pid: i32,
    /// Signal number.
    pub signo: i32,
    /// Signal value, if sent by sigqueue(3).
    pub value: Option<u64>,
    /// Sent to the whole job by a terminal key.
    pub of_key: bool,
}
