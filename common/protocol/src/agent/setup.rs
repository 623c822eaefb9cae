//! What a guest consists of: what its agent must know to make it, and what it says when the guest moves on.

use serde::{Deserialize, Serialize};

/// Which way a channel's data flows, seen from the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Direction {
    /// The guest reads; home delivers.
    Input,
    /// The guest writes; home writes it on to the real description.
    Output,
    /// A Unix socket: both.
    Both(Socket),
}

/// A Unix socket that is connected to a process at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Socket {
    /// `SOCK_STREAM` or another. Those keep the bounds of what is sent: each `Data` is one packet.
    pub socket_type: i32,
    /// User and group of the other end, as the guest may ask (`SO_PEERCRED`).
    pub peer: (u32, u32),
}

impl Socket {
    /// Whether it has packets, not a stream of bytes.
    pub fn has_packets(&self) -> bool {
        self.socket_type != libc::SOCK_STREAM
    }
}

/// One pipe or socket between the guest and home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChannelSpec {
    /// Number, unique in the group.
    pub id: u16,
    /// See [`Direction`].
    pub direction: Direction,
    /// CRIU's key of the dumped description that the pipe replaces. Sockets have their own: see [`Carried::sockets`].
    pub key: String,
    /// It is no socket of the guest's, but one at home to which anybody may send by this path, and so may the guest.
    pub place: Option<String>,
}

/// A description that stays at home and is served (see `mosix_files`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedSpec {
    /// Number, unique in the group, among the channels, too.
    pub id: u16,
    /// CRIU's key of the dumped file; descriptions of one file have the same.
    pub key: String,
    /// The end of a pipe.
    pub stream: bool,
    /// O_RDONLY, O_WRONLY or O_RDWR.
    pub access: i32,
    /// The guest's kernel may cache its contents.
    pub cached: bool,
    /// Writes may be acknowledged before home has done them.
    pub write_behind: bool,
    /// Only in offers to home itself: the file is in one of the directories that guests see on every node.
    pub in_home_tree: bool,
}

/// Folder trees of home that the guest finds at the same paths. For them the agent's standard output is a socket to home.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trees {
    /// Outer ones before those within them.
    pub folders: Vec<Tree>,
    /// The guest's first process is root's.
    pub is_root: bool,
}

/// A folder with all that is below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tree {
    /// Its absolute path.
    pub path: String,
    /// Home's is served. If not, this node has the same one, and it is within one that is served.
    pub is_served: bool,
}

/// A Unix socket that waits for connections, or may do so later ([`FromAgent::Listens`]). Home keeps the real one, and tells of each that comes
/// ([`ToAgent::Connect`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenerSpec {
    /// Number, unique among the channels of the group.
    pub id: u16,
    /// `SOCK_STREAM` or `SOCK_SEQPACKET`.
    pub socket_type: i32,
    /// What it is bound to: a path, or an abstract name with a zero in front.
    pub name: Vec<u8>,
}

/// Unix sockets for datagrams by name. Home keeps the real ones; each `Data` is a [`letter::Letter`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatagramSpec {
    /// Channel of each, and what it is bound to, as in [`letter::Letter::name`].
    pub sockets: Vec<(u16, Vec<u8>)>,
    /// User and group whose they are.
    pub user: (u32, u32),
    /// Names at home to which the guest can send before it has heard from there.
    pub others: Vec<Vec<u8>>,
}

/// The controlling terminal, a pseudo-terminal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtySpec {
    /// Channel number; both directions.
    pub id: u16,
    /// N of its name `/dev/pts/N`.
    pub number: u32,
    /// How it is just now.
    pub window: Window,
    /// CRIU's names of it in the images, as far as it is external to them: `/dev/tty`, and its own name if the guest leads the session.
    pub keys: Vec<String>,
}

/// What others than the guest decide about its terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// Rows and columns.
    pub size: (u16, u16),
    /// The process group that may read, or [`Self::DETACHED`].
    pub foreground: i32,
}

impl Window {
    /// The terminal is not the root's controlling terminal. `/proc/PID/stat` has the same value for that.
    pub const DETACHED: i32 = -1;
}

impl Setup {
    /// Whether the root is a daemon: an orphan that has left the session of the group's terminal.
    #[must_use]
    pub fn is_detached(&self) -> bool {
        self.ppid == 1 && self.tty.as_ref().is_some_and(|tty| tty.window.foreground == Window::DETACHED)
    }

    /// Whether the root's session or terminal belongs to a process outside the images: CRIU's `--shell-job`.
    #[must_use]
    pub fn is_shell_job(&self) -> bool {
        self.sid != self.pid || self.is_detached()
    }
}

/// By how much the guest's clocks are ahead of this node's (negative: behind).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffsets {
    /// CLOCK_MONOTONIC, in ns.
    pub monotonic_ns: i64,
    /// CLOCK_BOOTTIME, in ns.
    pub boottime_ns: i64,
}

impl ClockOffsets {
    /// Parses `/proc/PID/timens_offsets`. `None`: it is not as this version knows it.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let ns = |clock: &str| -> Option<i64> {
            let mut words = text.lines().find_map(|line| line.strip_prefix(clock))?.split_ascii_whitespace();
            let seconds: i64 = words.next()?.parse().ok()?;
            seconds.checked_mul(1_000_000_000)?.checked_add(words.next()?.parse().ok()?)
        };
        Some(Self { monotonic_ns: ns("monotonic")?, boottime_ns: ns("boottime")? })
    }
}

/// For an agent that restores nothing, but sends on a part of what another one holds: a process with its descendants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartSpec {
    /// Pid 1 of the guest's namespaces, as mosixd sees it: they are joined.
    pub init: i32,
    /// What CRIU must be told that stays outside, such as terminals.
    pub external: Vec<String>,
    /// As in [`Carried`].
    pub sockets: Vec<(u16, u32)>,
}

/// Everything the agent must know before anything is frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// Pid of the process at home, and here.
    pub pid: i32,
    /// Parent at home; 1 if it is init (or outside).
    pub ppid: i32,
    /// Process group.
    pub pgid: i32,
    /// Session.
    pub sid: i32,
    /// Home's host name.
    pub hostname: String,
    /// Pipes and sockets to home.
    pub channels: Vec<ChannelSpec>,
    /// Files that stay there. For them the agent's standard output is a socket to home.
    pub served: Vec<ServedSpec>,
    /// Sockets that others at home connect to.
    pub listeners: Vec<ListenerSpec>,
    /// Sockets for datagrams that come from others at home by name, or go there.
    pub datagrams: DatagramSpec,
    /// Controlling terminal, if it has one.
    pub tty: Option<TtySpec>,
    /// Program path of CRIU.
    pub criu: String,
    /// Control groups (v1 or v2 folders) that the guest joins before it runs.
    pub cgroups: Vec<String>,
    /// Folder of the guest's own cgroup-v2 group, existing, used to freeze it.
    pub freezer: String,
    /// Cgroup folders in which a guest is while it is being dumped (no CPU quota); empty: stays where it is.
    pub dump_cgroups: Vec<String>,
    /// CPUs that the guest may use; empty: all.
    pub cpus: Vec<u32>,
    /// Deadline for each CRIU run, ms.
    pub criu_deadline_ms: u64,
    /// If mosixd has said nothing for so long, the guest ends: home has given it up by then.
    pub silence_ms: u64,
    /// Folder for the images, existing; they may come later.
    pub images_dir: String,
    /// The guest's clocks.
    pub clocks: ClockOffsets,
    /// Where its memory comes from.
    pub supply: Supply,
    /// Path of the network namespace in which it has its home's addresses; `None`: this node's own.
    pub network: Option<String>,
    /// Home's files by which other machines are found, with their contents: the guest sees these.
    pub names: Vec<(String, Vec<u8>)>,
    /// See there. Of all that would be made for a guest nothing is, then.
    pub part: Option<PartSpec>,
}

/// Where the memory of a guest comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Supply {
    /// From the images.
    Images,
    /// It is written into CRIU, which waits for it from the start.
    Waiting {
        /// CRIU's cache of kernel features.
        kerndat: String,
    },
}

/// What the waiting CRIU is to do with memory that will be supplied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryOrder {
    /// Make a window of a process's addresses. The answer is where it lies in CRIU.
    Window {
        /// The process.
        pid: i32,
        /// First address.
        start: u64,
        /// Length.
        length_bytes: u64,
        /// What is mapped there has MAP_NORESERVE.
        no_reserve: bool,
    },
    /// Make shared memory. The answer is its descriptor in CRIU.
    Shared {
        /// Its inode number at the source.
        inode: u64,
        /// As for memfd_create(2).
        sealing: bool,
        /// As for memfd_create(2).
        name: Vec<u8>,
    },
    /// A process has ended: give up its windows. The answer is how many there were.
    Gone {
        /// The process.
        pid: i32,
    },
    /// Frees pages of a window that a post-copy will deliver.
    Empty {
        /// The process, as in the images.
        pid: i32,
        /// First address.
        start: u64,
        /// Length.
        length_bytes: u64,
    },
}

/// How the guest is to be dumped for its next hop without the contents of its memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkeletonSpec {
    /// File that will list memory which CRIU need not look at; complete when the step *Before* is answered.
    pub trust: String,
    /// Folder that will hold a copy of the guest's mappings; the same.
    pub smaps: String,
    /// CRIU's cache of kernel features.
    pub kerndat: String,
}

/// Where a dump is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DumpStep {
    /// Nothing is stopped yet. Waits for an answer.
    Before,
    /// All threads are stopped.
    Stopped {
        /// For an answer, as its peers may just be talking to it. Else CRIU goes on.
        waits: bool,
    },
    /// The images are complete, the guest is frozen, all its output so far has been sent. Waits for an answer; if that is yes, the dump is done.
    Held {
        /// What must go with the images.
        carried: Carried,
        /// Microseconds for which nothing of it had run.
        frozen_us: u64,
    },
}

/// What goes with the images of a move but is not in them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Carried {
    /// Largest thread or process number in use by the group.
    pub max_tid: i32,
    /// Input that the guest had been given and had not read, by channel. Of packets, one each.
    pub unread: Vec<(u16, Vec<u8>)>,
    /// Which of its descriptors are which of home's files.
    pub served: Vec<Placed>,
    /// Sockets that are channels or listeners, and their inode numbers in the images.
    pub sockets: Vec<(u16, u32)>,
    /// Connections that the guest has not accepted yet: the listener, and the channel.
    pub callers: Vec<(u16, u16)>,
    /// Of its processes those that only stand for others, which have gone on by themselves.
    pub placeholders: Vec<i32>,
}

/// How a process ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// Called exit.
    Exited(i32),
    /// Killed by a signal.
    Signaled {
        /// Which.
        signal: i32,
        /// It dumped core.
        core: bool,
    },
}

impl End {
    /// For the status that wait(2) returns of an exited process.
    #[must_use]
    pub fn of_status(status: i32) -> Self {
        if libc::WIFEXITED(status) {
            Self::Exited(libc::WEXITSTATUS(status))
        } else {
            Self::Signaled { signal: libc::WTERMSIG(status), core: libc::WCOREDUMP(status) }
        }
    }
}

/// Who gets a signal that a process gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    /// It alone.
    Alone,
    /// All of its group here, at the same moment.
    Group,
}

/// Which descriptor of which of the guest's processes is which description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placed {
    /// The description's number in the group.
    pub file: u16,
    /// The process.
    pub pid: i32,
    /// Its descriptor.
    pub fd: i32,
    /// It was opened anew by the guest (`/dev/stdin`), and has a position of its own.
    pub anew: bool,
    /// The process may have locks on the file.
    pub locks: bool,
}
