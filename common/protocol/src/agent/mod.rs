//! The protocol between `mosix-shim` and the agent, which restores and holds one guest (a process with all its descendants).
//!
//! The shim starts one `mosix-agent` for each guest, with a Unix stream socket as its standard input. Messages are
//! length-prefixed postcard ([`ToAgent`], [`FromAgent`]), in this order:
//!
//! ```text
//! shim                            agent
//!   Setup            ------->       makes the namespaces, shadow parent, pipes, terminal
//!                    <-------     Ready               (unless all memory is in the images, CRIU waits; it is the one process in the freezer)
//!   Memory           ------->       memory in the waiting CRIU
//!                    <-------     Memory              (mosixd writes the pages there itself)
//!   Restore          ------->       criu restore ... post-restore hook
//!                    <-------     Prepared            (restored completely, not one instruction run)
//!   Commit | Abort   ------->
//!                    <-------     Running             (or Failed, and the copy is gone)
//!   Signal, Data, Connect, Credit, Closed, Pending, Forked, Terminal, Processes
//!                               Data, Modes, InputFlushed, Wants, Listens, WroteAll, Eof, Stopped, Continued, Fork, Exited, Reaped, Empty, Sent
//!   Dump             ------->       criu dump, frozen         (the next hop)
//!                    <-------     Step Before .. Stopped .. Held
//!   GoOn             ------->       after Before and Held
//!                    <-------     Data* Dumped | DumpFailed
//!   Thaw | Release   ------->       runs on | the frozen body is killed and the agent ends
//! ```
//!
//! A new process or thread is created only after `Forked` has answered its `Fork`. `Regrouped` precedes the output that follows the call. `Exited`
//! comes after all of the process's output, but for what nobody reads (see [`Patience`]).
//!
//! For a placed job, `Restore` may execute a program instead of running CRIU. After `Empty`, its agent may begin again with the `Setup` of
//! the next job ([`ToAgent::KeepsSeat`]).
//!
//! An agent with the arguments [`ENVIRONMENT`] and a state directory serves home's directories to other agents instead. It gets [`Trees`], and then
//! one socket for each of these, which have its other end as their argument `ENVIRONMENT=FD`.
//!
//! `Processes` may come at any time after `Setup`. Those that come before `Commit` are there when the guest begins to run.
//!
//! If the socket ends, or nothing comes for long, not even a `Beat`, the agent kills what it holds and ends: a guest without its home may not go on.

pub mod container;
pub mod descriptors;
mod fork;
mod framing;
mod held_call;
pub mod kill;
pub mod letter;
mod lines;
mod modes;
pub mod name_services;
pub mod paths;
mod patience;
mod processes;
mod room;
mod setup;
pub mod socket;
mod stamp;
mod usage;

use mosix_model::MigrationId;
use serde::{Deserialize, Serialize};

use crate::local::MoveError;

pub use fork::{Fork, ForkResult};
pub use framing::{ProtocolError, checked_length, encode, receive, receive_within, send};
pub use held_call::{HeldCall, Site, Stay};
pub use lines::{enlarge_pipe, in_lines, read_lines};
pub use modes::Modes;
pub use patience::Patience;
pub use processes::{COMMAND_LINE_BYTES, HomeProcess, MAX_HOME_PROCESSES, PROGRAM_BYTES, ProcessNews, SentSignal};
pub use room::read_with;
pub use setup::{
    Carried, ChannelSpec, ClockOffsets, DatagramSpec, Direction, DumpStep, End, ListenerSpec, MemoryOrder, PartSpec, Placed, Reach,
    ServedSpec, Setup, SkeletonSpec, Socket, Supply, Tree, Trees, TtySpec, Window,
};
pub use stamp::Stamp;
pub use usage::Usage;

/// See the module.
pub const ENVIRONMENT: &str = "--environment";

/// Output that may be under way to home for each channel. Each message takes [`message_cost`] of it.
pub const OUTPUT_WINDOW_BYTES: usize = 256 << 10;
/// Output that a guest may send beyond its window when it is frozen for a hop: what the largest ordinary pipe holds. So a slow reader at home
/// does not keep it from moving.
pub const OVERDRAFT_BYTES: usize = 5 * OUTPUT_WINDOW_BYTES;
/// Input that home may send for each pipe or socket without being asked again. Each message takes [`message_cost`] of it.
pub const INPUT_WINDOW_BYTES: usize = 256 << 10;
/// Most data bytes in one message.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Longest accepted message in bytes: a `Dumped` with every channel's unread input is the largest.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// Images that do not fit into the state directory are below this directory of the holder, which the agent keeps reachable.
pub const SPILL_PARENT: &str = "/var/tmp";

/// Largest packet of a socket that keeps the bounds of what is sent.
pub const MAX_PACKET_BYTES: usize = 1 << 20;

/// What a message with so many bytes of data takes of a window: even empty packets take something, so that their number is bounded, too.
pub fn message_cost(length: usize) -> usize {
    const LEAST: usize = 64;
    length.max(LEAST)
}

/// To the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToAgent {
    /// To the agent of a seat in an environment, before the [`Self::Site`] of each job: the move in which home has offered that job.
    Joins(MigrationId),
    /// Precedes the set-up, unless the guest is being split off another one.
    Site(Site),
    /// The guest, and the directories that it sees of its home.
    Setup(Box<Setup>, Trees),
    /// Keep the seat for another job.
    KeepsSeat,
    /// For the waiting CRIU; answered by [`FromAgent::Memory`].
    Memory(MemoryOrder),
    /// Images are complete.
    Restore {
        /// What came with them.
        carried: Carried,
    },
    /// Let it run.
    Commit,
    /// Destroy the copy.
    Abort,
    /// The sender of the [`Self::Signal`] that follows.
    Sender {
        /// Its PID at home; 0 for the kernel, as with the keys of a terminal.
        pid: i32,
        /// Its real user.
        uid: u32,
    },
    /// Deliver a signal to one of the guest's processes.
    Signal {
        /// Its pid.
        pid: i32,
        /// Number.
        signo: i32,
        /// Its value if it was sent by sigqueue(3). With [`Reach::Group`]: the process group, unless a terminal has sent it.
        value: Option<i64>,
        /// Who else is to get it.
        reach: Reach,
    },
    /// The state of the served files after home has read the [`Self::Data`] of this channel that follows.
    Stamp(u16, Stamp),
    /// A position among the signals and the input, for which answers on the file stream wait.
    Mark(u64),
    /// Freeze (`true`) or thaw the guest.
    Freeze(bool),
    /// Input for the guest.
    Data {
        /// Channel.
        id: u16,
        /// At most [`CHUNK_BYTES`]; a packet: [`MAX_PACKET_BYTES`].
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// Somebody at home has connected to one of the guest's sockets.
    Connect {
        /// Which.
        listener: u16,
        /// Number of the new channel.
        id: u16,
        /// Who.
        socket: Socket,
    },
    /// Home's terminal has input: tell (once) when the guest waits for it.
    Pending,
    /// No more input will come.
    EndOfInput {
        /// Channel.
        id: u16,
    },
    /// Home has passed on so many output bytes.
    Credit {
        /// Channel.
        id: u16,
        /// Count.
        bytes: u32,
    },
    /// Home cannot pass on output any more (its reader has gone).
    Closed {
        /// Channel.
        id: u16,
    },
    /// A process has gone on by itself, and `members` stand for it and its descendants. Of the pipes and sockets between it and the rest init takes their ends, as channels to home.
    Take {
        /// The process.
        pid: i32,
        /// Who has these ends.
        members: Vec<i32>,
        /// For the rest; the keys are the names of what the process had.
        ends: Vec<ChannelSpec>,
        /// Where it wrote, as others do: [`FromAgent::Emptied`] is to follow for each.
        outputs: Vec<u16>,
    },
    /// The answer to [`FromAgent::Fork`]. It follows the signals that the parent has got before.
    Forked(Fork, ForkResult),
    /// Something of the terminal has changed at home.
    Terminal {
        /// Its size, and who has it.
        window: Window,
        /// Its settings, if somebody else than the guest has changed them.
        modes: Option<Modes>,
    },
    /// Dump the guest into this existing, empty folder and keep it frozen.
    Dump {
        /// Folder.
        images_dir: String,
        /// Without memory.
        skeleton: Option<SkeletonSpec>,
    },
    /// Answer to a step of the dump.
    GoOn {
        /// Give the dump up, for this reason.
        veto: Option<String>,
    },
    /// The hop was given up: go on.
    Thaw,
    /// The hop is done: kill the frozen body and end.
    Release,
    /// Kill the guest and end (the home process was killed).
    Kill,
    /// Home and mosixd are there.
    Beat,
    /// Processes at home that are no part of the guest.
    Processes(ProcessNews),
    /// The guest cannot go home: its held calls fail.
    Stays,
    /// If the guest's first process has ended, this orphan takes its place. Only sent to a holder that has asked for a recall or a new root.
    Root {
        /// The orphan.
        pid: i32,
        /// Its process group, as far as home knows.
        pgid: i32,
    },
    /// The answer to [`FromAgent::Kill`].
    Killed(kill::KillResult),
    /// The answer to [`FromAgent::Echo`].
    Echo(u64),
    /// The guest is at home, and its deputy passes [`descriptors`].
    ServesDescriptors {
        /// PID of the agent's init on the node.
        init: i32,
    },
    /// Descriptors follow the input that was sent. Only sent to a guest at home; the answer is [`FromAgent::TakesDescriptors`].
    Descriptors {
        /// Channel.
        id: u16,
    },
    /// The answer to [`FromAgent::HasDescriptors`]: the agent reads this output again.
    Passed {
        /// Channel.
        id: u16,
    },
    /// A recall has become overdue (`true`), or has ended. Meanwhile all pending connections move, not only those of parked processes.
    OverdueRecall(bool),
    /// A split-off process has exited. The answer is [`FromAgent::ExitIsDue`]. In each pipe, an empty [`Self::Data`] marks the end of its output.
    AwaitExit {
        /// The process.
        pid: i32,
        /// Its status.
        end: End,
    },
}

impl ToAgent {
    /// Whether this is about a channel's data, of which nothing may be lost. The windows bound what there is of it.
    pub fn is_input(&self) -> bool {
        matches!(self, Self::Data { .. } | Self::EndOfInput { .. } | Self::Closed { .. })
    }

    /// Whether home may order this at any time of a guest's life, without the commit protocol.
    pub fn is_daily(&self) -> bool {
        match self {
            Self::Sender { .. }
            | Self::Signal { .. }
            | Self::Stamp(..)
            | Self::Mark(_)
            | Self::Freeze(_)
            | Self::Data { .. }
            | Self::Connect { .. }
            | Self::Pending
            | Self::EndOfInput { .. }
            | Self::Credit { .. }
            | Self::Closed { .. }
            | Self::Forked(..)
            | Self::Terminal { .. }
            | Self::Processes(_)
            | Self::Root { .. }
            | Self::Descriptors { .. }
            | Self::Passed { .. }
            | Self::AwaitExit { .. }
            | Self::Kill => true,
            Self::Setup(..)
            | Self::Memory(_)
            | Self::Restore { .. }
            | Self::Take { .. }
            | Self::Commit
            | Self::Abort
            | Self::Dump { .. }
            | Self::GoOn { .. }
            | Self::Thaw
            | Self::Release
            | Self::Beat
            | Self::Joins(_)
            | Self::Site(_)
            | Self::Stays
            | Self::OverdueRecall(_)
            | Self::KeepsSeat
            | Self::Echo(_)
            | Self::ServesDescriptors { .. }
            | Self::Killed(_) => false,
        }
    }
}

/// From the agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FromAgent {
    /// Namespaces stand; nothing restored. The CRIU keys of the new pipes, of home's files and of the terminal, for the next hop.
    Ready {
        /// Channel and key.
        keys: Vec<(u16, String)>,
    },
    /// Answer to [`ToAgent::Memory`]: what [`MemoryOrder`] says, or why not.
    Memory(Result<u64, String>),
    /// The dump has come so far.
    Step(DumpStep),
    /// Restored, waiting for the word.
    Prepared,
    /// It runs.
    Running {
        /// Channels from which it reads, init's descriptors of their other ends, and the inode numbers of these (a descriptor may be something else by now).
        /// mosixd may write there, too, if it closes its copies before it says that no more comes.
        inputs: Vec<(u16, i32, u64)>,
    },
    /// Could not restore, or aborted; nothing is left.
    Failed {
        /// The reason.
        error: MoveError,
        /// No instruction of it has run, although it was told to.
        never_ran: bool,
    },
    /// Output of the guest.
    Data {
        /// Channel.
        id: u16,
        /// At most [`CHUNK_BYTES`]; a packet: [`MAX_PACKET_BYTES`].
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
    /// The guest waits for input of its terminal. Of a pipe or socket, which nobody else reads: there is room for so much more.
    Wants {
        /// Channel.
        id: u16,
        /// How much it asks for. Of a terminal and of a stream never deliver more.
        bytes: u32,
    },
    /// The guest has changed the settings of its terminal. Takes a byte's credit of the terminal.
    Modes(Modes),
    /// The guest throws away what was typed and not yet read.
    InputFlushed,
    /// The guest (all its processes) closed this channel.
    Eof {
        /// Channel.
        id: u16,
    },
    /// The guest waits for connections at this socket from now on.
    Listens {
        /// Which.
        id: u16,
    },
    /// The guest writes no more to this socket, and may still read.
    WroteAll {
        /// Channel.
        id: u16,
    },
    /// The guest sent something through this socket that cannot be carried. The socket was closed; unless it is for datagrams by name, of which one was lost.
    Uncarried {
        /// Channel.
        id: u16,
        /// What.
        what: String,
    },
    /// Answer to [`ToAgent::Take`]: who stood for that process may close them.
    Took {
        /// The process.
        pid: i32,
    },
    /// All that this process had written there before it left has gone out.
    Emptied {
        /// The process.
        pid: i32,
        /// Channel.
        id: u16,
    },
    /// Stopped by a signal.
    Stopped {
        /// Which.
        signal: i32,
    },
    /// Continued.
    Continued,
    /// This descendant of the root is stopped.
    ChildStopped(i32),
    /// This process, which has come with the root or was reported as stopped, is not stopped. Its stub is if it has left stopped, and then
    /// forwards no signals.
    ChildRuns(i32),
    /// A thread waits for the ID of its next child or thread.
    Fork(Fork),
    /// These threads have exited, or were not created after all.
    ThreadsExited(Vec<i32>),
    /// A process has called setpgid(2) or setsid(2), or its parent has.
    Regrouped {
        /// The process.
        pid: i32,
        /// Its process group.
        pgid: i32,
        /// Its session.
        sid: i32,
    },
    /// A process has another name or command line.
    Renamed {
        /// The process.
        pid: i32,
        /// At most 15 bytes.
        comm: Vec<u8>,
        /// Its arguments, each with a NUL behind it; at most [`COMMAND_LINE_BYTES`].
        command_line: Vec<u8>,
    },
    /// The parent of an exited process has waited for it. Until then its stub stays a zombie, which keeps its PID in use.
    Reaped(i32),
    /// Precedes the [`Self::Exited`] of the root: its usage that home's kernel has not counted. The holder adds that of earlier nodes.
    Usage(Usage),
    /// A process has exited, or was not created after all. All output so far has been sent before. For a descendant of the root that has been
    /// reaped already, the status is `Exited(0)`.
    Exited {
        /// Which.
        pid: i32,
        /// How.
        end: End,
        /// CPU time that it and its waited-for children used since it came here, ms.
        cpu_ms: u64,
    },
    /// Precedes the [`Self::Empty`] of an agent that keeps its seat. It then ignores all orders up to those for the next job.
    Idle,
    /// The root has ended, and so have all that descended from it.
    Empty,
    /// CRIU has let go of the frozen guest.
    Dumped,
    /// No dump; the guest runs on.
    DumpFailed {
        /// The reason.
        error: MoveError,
    },
    /// Asks home for a [`ToAgent::Connect`] from this service.
    Lookup(name_services::NameService),
    /// One of its processes has sent a signal to one at home ([`ToAgent::Processes`]).
    Sent(SentSignal),
    /// The guest waits in a call that only its home can run. The answer is a hop, or [`ToAgent::Stays`].
    Held(HeldCall),
    /// The guest waits in a kill(2) that home must make. One at a time.
    Kill(kill::Kill),
    /// Home returns this number when it has taken all earlier output. Only sent to a home that serves semaphores, or whose file service announces it.
    Echo(u64),
    /// Descriptors follow the output that was sent. Only sent after [`ToAgent::ServesDescriptors`].
    HasDescriptors {
        /// Channel.
        id: u16,
        /// Where they are queued.
        end: descriptors::AgentEnd,
    },
    /// All input before [`ToAgent::Descriptors`] is delivered.
    TakesDescriptors {
        /// Channel.
        id: u16,
        /// Where to send them.
        end: descriptors::AgentEnd,
    },
    /// The guest has the output and the file changes of the process in [`ToAgent::AwaitExit`], so its placeholder may exit.
    ExitIsDue {
        /// The process.
        pid: i32,
        /// Its status.
        end: End,
    },
}
