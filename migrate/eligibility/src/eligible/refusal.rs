//! Why a process stays, in words: what it has, why that cannot move, what to do.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// One reason to stay. Its `Display` is what a user is shown.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// Pid 1.
    #[error("it is the machine's init process")]
    Init,
    /// No user process.
    #[error("it is a kernel thread")]
    KernelThread,
    /// Zombie.
    #[error("it has ended, and is a zombie until its parent reaps it")]
    Ended,
    /// A zombie with threads that live.
    #[error("its first thread has ended while others still run, which CRIU cannot dump")]
    FirstThreadEnded,
    /// On the caller's list.
    #[error("it belongs to MOSIX itself, or MOSIX was started from it")]
    OurOwn,
    /// A debugger.
    #[error("process {tracer} traces it (a debugger, strace): it can move when the tracer detaches")]
    Traced {
        /// The tracer.
        tracer: i32,
    },
    /// CRIU or a shim traces it.
    #[error("it is being moved or saved: try again in a moment")]
    BeingMoved,
    /// Threads with something of their own.
    #[error("its threads have different file descriptor tables, working directories or namespaces, which CRIU cannot dump")]
    ThreadsDiffer,
    /// Blocked in a lock call.
    #[error("it waits for a file lock: try again when it has acquired and released the lock")]
    WaitsForLock,
    /// Container.
    #[error("it runs in namespaces of its own ({}), like a container: only unprivileged containers with just mount and user namespaces can move, and none can be saved", names.join(", "))]
    OtherNamespaces {
        /// Which differ from ours.
        names: Vec<String>,
    },
    /// The session or group has no number in this pid namespace.
    #[error("its session or process group has its leader outside of this PID namespace, which CRIU cannot dump: start it under `setsid`")]
    LedFromOutside,
    /// Of a process of the tree, not its root.
    #[error("process {pid} ({comm}) of its tree: {reason}")]
    OfMember {
        /// Which.
        pid: i32,
        /// Its name.
        comm: String,
        /// What is said of it.
        reason: Box<Refusal>,
    },
    /// The tree grew while it was looked at.
    #[error("it has just started {} (pid {}): try again", counted(pids.len(), "child", "children"), listed(pids))]
    NewChildren {
        /// Them.
        pids: Vec<i32>,
    },
    /// Its group or session has a leader that stays.
    #[error("its process group or session is led by process {leader}, which is neither in its tree nor leads the tree's root")]
    LedByOther {
        /// The leader.
        leader: i32,
    },
    /// `CLONE_VM`.
    #[error("it shares its memory with process {pid} (it may be about to start a program: try again): CRIU cannot carry that")]
    SharesMemory {
        /// The other.
        pid: i32,
    },
    /// `CLONE_FILES`.
    #[error("it shares its file descriptor table with process {pid}, which is not supported")]
    SharesFiles {
        /// The other.
        pid: i32,
    },
    /// `CLONE_FS`.
    #[error("it shares its working directory with process {pid}, which is not supported")]
    SharesDirectory {
        /// The other.
        pid: i32,
    },
    /// Deleted.
    #[error("its root directory {path} was deleted")]
    Chroot {
        /// Its root.
        path: String,
    },
    /// Deleted or hidden.
    #[error("its working directory {path} was deleted or replaced, or neither root nor its user can access it")]
    DirectoryGone {
        /// The link's text.
        path: String,
    },
    /// Deleted or replaced.
    #[error(
        "its program {path} was deleted or replaced since it started (an upgrade?), or neither root nor its user can access it: restart the program"
    )]
    ProgramGone {
        /// The link's text.
        path: String,
    },
    /// 32 bits, or emulated.
    #[error("its program {path} is not a 64-bit program for x86-64, which its stub requires")]
    ForeignProgram {
        /// The link's text.
        path: String,
    },
    /// AppArmor.
    #[error(
        "the AppArmor profile {profile} is enforced on it, and may forbid the stub that would keep its place here: it can move without the profile, or in complain mode (aa-complain)"
    )]
    Confined {
        /// The profile.
        profile: String,
    },
    /// `landlock_restrict_self(2)`.
    #[error("it has restricted its own access with Landlock, whose rules cannot be read or restored: it can move only without its sandbox")]
    Landlocked,
    /// `PR_SET_SYSCALL_USER_DISPATCH`.
    #[error("it handles system calls itself with PR_SET_SYSCALL_USER_DISPATCH (as Wine does), which CRIU cannot carry: it stays")]
    DispatchesCalls,
    /// Keyrings.
    #[error(
        "its keyrings hold keys that only this machine's kernel has ({}): remove them (keyctl unlink), or start it in an empty keyring (keyctl session - COMMAND)", names.join(", ")
    )]
    Keys {
        /// The first of them.
        names: Vec<String>,
    },
    /// A mapping that others have, too, or can get by its name.
    #[error("{}", shared_memory(name, *pid))]
    SharedMapping {
        /// The mapping's name.
        name: String,
        /// Who else; 0 if it is whoever opens it.
        pid: i32,
    },
    /// The server of tmux or screen.
    #[error(
        "it is a terminal multiplexer (tmux, screen): no terminal could attach to it after a move. Move the programs in its windows instead"
    )]
    ShowsWindows,
    /// `shmat(2)`.
    #[error("it has System V shared memory attached, which belongs to the machine: it can move when it has detached it")]
    SystemVMemory,
    /// `semget(2)`, `msgget(2)`.
    #[error("it uses System V semaphores or message queues, which belong to the machine: it can move when they are removed")]
    SystemVObjects,
    /// A deleted file.
    #[error("the deleted file {what} has {} MiB on disk: it would have to be copied while the process is frozen (the limit is {} MiB)", bytes >> 20, super::MAX_DELETED_BYTES >> 20)]
    TooLarge {
        /// The file.
        what: String,
        /// Its size on disk.
        bytes: u64,
    },
    /// A deleted file that others have open.
    #[error("descriptor {fd} is {path}, which was deleted and which process {pid} has open, too: a move would give each its own copy")]
    SharedFile {
        /// Which.
        fd: i32,
        /// The link's text.
        path: String,
        /// Who else.
        pid: i32,
    },
    /// A device, or a deleted file.
    #[error("it has {name} mapped, a device or a file that was deleted: it does not exist elsewhere")]
    SpecialMapping {
        /// The mapping's name.
        name: String,
    },
    /// Hugetlb.
    #[error("it uses reserved huge pages, which another node may not have: use transparent huge pages instead")]
    HugePages,
    /// A process that we may not look into.
    #[error("the kernel does not show what process {pid} shares with it: run mosixd with all capabilities")]
    Opaque {
        /// The other.
        pid: i32,
    },
    /// A socket of another protocol than TCP, UDP and Unix.
    #[error("descriptor {fd} is a socket for {protocol}: only those of TCP and UDP can be carried; it can move when it has closed it")]
    Socket {
        /// Which.
        fd: i32,
        /// RAW, NETLINK, ...
        protocol: String,
    },
    /// A network socket that others have, too.
    #[error(
        "descriptor {fd} is a network socket that process {pid} has, too: incoming data would reach only one of them. Move their common parent instead"
    )]
    SharedSocket {
        /// Which.
        fd: i32,
        /// Who else.
        pid: i32,
    },
    /// `SO_REUSEPORT`, or datagrams for many.
    #[error(
        "descriptor {fd} receives packets for {address}, and so does a socket of another process: they could be steered to only one of them"
    )]
    SharedPort {
        /// Which.
        fd: i32,
        /// Where both are bound.
        address: std::net::SocketAddr,
    },
    /// A network socket with something that cannot be made again.
    #[error("descriptor {fd} is a network socket that cannot be migrated: {why}")]
    OddSocket {
        /// Which.
        fd: i32,
        /// What it is.
        why: String,
    },
    /// A Unix socket to another process.
    #[error(
        "descriptor {fd} is a Unix socket with several peers, or one in another network namespace (a container), or with a pending connection, or of a pair with a bound end: that is not supported"
    )]
    ConnectedSocket {
        /// Which.
        fd: i32,
    },
    /// `O_DIRECT` pipe.
    #[error("descriptor {fd} is a pipe in packet mode (O_DIRECT), which CRIU cannot carry: it stays")]
    PacketPipe {
        /// Which.
        fd: i32,
    },
    /// A device.
    #[error("descriptor {fd} is the device {path}: only this machine has it")]
    DeviceFile {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
    },
    /// A terminal that is not its own.
    #[error(
        "descriptor {fd} is the terminal {path}: only a pseudo-terminal (of a window, ssh, tmux) can be carried, and only the one from which the process is \
         controlled, or one whose program moves along; output can go through a pipe instead (`PROGRAM | cat`)"
    )]
    OtherTerminal {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
    },
    /// A shell that waits for its job.
    #[error("its job {group} has the terminal: move the job, or try again when that has ended or is stopped (^Z)")]
    JobInFront {
        /// The job's process group.
        group: i32,
    },
    /// A pseudo-terminal of the group's that has an end outside.
    #[error("descriptor {fd} is the terminal {path}, which process {pid} uses, too: a move would separate its master and slave")]
    SharedTerminal {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
        /// Who else.
        pid: i32,
    },
    /// `/dev/tty`.
    #[error(
        "descriptor {fd} is /dev/tty, opened on a terminal that a program of its tree has created (script, tmux): CRIU cannot identify the terminal; try again when it is closed"
    )]
    GeneralTerminal {
        /// Which.
        fd: i32,
    },
    /// io_uring, inotify, ...
    #[error("descriptor {fd} is {}: its state is inside this machine's kernel and cannot be migrated", kind_in_words(kind))]
    KernelObject {
        /// Which.
        fd: i32,
        /// The kernel's name.
        kind: String,
    },
    /// An anonymous inode that another process holds.
    #[error("descriptor {fd} ({kind}) is shared with process {pid}: a move would give each its own copy")]
    SharedObject {
        /// Which.
        fd: i32,
        /// The kernel's name.
        kind: String,
        /// Who else.
        pid: i32,
    },
    /// Deleted file.
    #[error(
        "descriptor {fd} is the deleted or replaced file {path}, or neither root nor its user can access it: another node could not open it"
    )]
    FileGone {
        /// Which.
        fd: i32,
        /// The link's text.
        path: String,
    },
    /// From another mount namespace.
    #[error(
        "descriptor {fd} ({path}) was opened in another mount namespace and passed to the process: it cannot be opened again by its path"
    )]
    ForeignMount {
        /// Which.
        fd: i32,
        /// The link's text.
        path: String,
    },
    /// /proc, /sys.
    #[error("descriptor {fd} is {path}, which describes this machine and differs on other nodes: try again when it is closed")]
    MachineFile {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
    },
    /// A lease, or a lock on a folder.
    #[error(
        "it holds a lease or a lock on descriptor {fd} ({path}) that only this machine's kernel can keep: try again when it has released it"
    )]
    Locked {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
    },
    /// A folder's description shared with an outside process.
    #[error("descriptor {fd} (directory {path}) shares its read position with process {pid}: a move would separate the two")]
    SharedOffset {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
        /// Who else.
        pid: i32,
    },
    /// A file that must stay at home and is mapped, too.
    #[error(
        "it has {path} (descriptor {fd}) open together with others, locked or deleted, and also mapped (a database in use?) or running: on another node the descriptor and the mapping would not be the same file"
    )]
    MixedFile {
        /// Which.
        fd: i32,
        /// Its path.
        path: String,
    },
    /// Of a kind that this version does not know.
    #[error("descriptor {fd} ({link}) is of an unknown type")]
    UnknownFile {
        /// Which.
        fd: i32,
        /// The link's text.
        link: String,
    },
    /// The server of `multiprocessing`'s start method `forkserver`, without its client.
    #[error("it is Python's forkserver, and its client could not signal a new worker at once: move its workers, or its parent")]
    ForkServer,
}

impl Refusal {
    /// Whether it holds only while a program is being started.
    #[must_use]
    pub fn is_brief(&self) -> bool {
        match self {
            Self::OfMember { reason, .. } => reason.is_brief(),
            Self::SharesMemory { .. } | Self::NewChildren { .. } => true,
            _ => false,
        }
    }

    /// Whether it may end soon without anybody's help.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::OfMember { reason, .. } => reason.is_transient(),
            Self::WaitsForLock
            | Self::BeingMoved
            | Self::JobInFront { .. }
            | Self::GeneralTerminal { .. }
            | Self::MachineFile { .. }
            | Self::Locked { .. } => true,
            _ => self.is_brief(),
        }
    }

    /// Whether it would not be said of its parent, which takes along what is shared.
    #[must_use]
    pub fn is_for_the_parent(&self) -> bool {
        match self {
            Self::OfMember { reason, .. } => reason.is_for_the_parent(),
            Self::SharesFiles { .. }
            | Self::SharedMapping { pid: 1.., .. }
            | Self::SharedSocket { .. }
            | Self::SharedFile { .. }
            | Self::SharedObject { .. }
            | Self::SharedOffset { .. }
            | Self::SharedTerminal { .. } => true,
            _ => false,
        }
    }
}

fn counted(count: usize, one: &str, many: &str) -> String {
    if count == 1 { format!("a {one}") } else { format!("{count} {many}") }
}

fn shared_memory(name: &str, pid: i32) -> String {
    let shown = match name {
        "" => "an anonymous mapping",
        _ if name.starts_with("/dev/shm/pym-") => "more than 64 KiB of `multiprocessing.Value` and `Array`",
        _ => name,
    };
    match pid {
        1.. if mosix_protocol::shared_memory::Kind::of(name, 0).is_some() => {
            format!("it shares {shown} with process {pid}, and has network sockets or more than 4 GiB of it: they move only together")
        }
        0 => format!("it shares memory with this machine's kernel through {name}: it can move when it has unmapped that"),
        _ => format!(
            "it shares {shown} with process {pid}, and such memory cannot span nodes: they stay together, and can move with their common parent"
        ),
    }
}

/// The first few, so that a message stays a line.
fn listed(pids: &[i32]) -> String {
    let shown: Vec<String> = pids.iter().take(5).map(ToString::to_string).collect();
    let more = if pids.len() > 5 { ", ..." } else { "" };
    format!("{}{more}", shown.join(", "))
}

fn kind_in_words(kind: &str) -> String {
    let words = match kind {
        "inotify" | "fanotify" => "a file watch",
        "pidfd" => "a PID file descriptor",
        "io_uring" => "an io_uring that is not known to be libuv's",
        "io_uring-sqpoll" => "an io_uring with a polling thread",
        "io_uring-unused-sqpoll" => "an unused io_uring with a polling thread, which can move but cannot be saved",
        "io_uring-worker" => "an io_uring for which the kernel has started a worker thread",
        "io_uring-registered" => "an io_uring with registered files, buffers or credentials",
        "io_uring-busy" => "an io_uring with operations in flight",
        "io_uring-count" => "an io_uring that has run more than a million operations",
        "mqueue" => "a message queue",
        "eventfd-semaphore" => "an eventfd semaphore",
        "eventfd-count" => "an eventfd whose value exceeds 32 bits",
        "perf_event" => "a performance counter",
        "userfaultfd" => "a page-fault handler",
        "mount" | "fscontext" => "a file system context for a new mount",
        _ if kind.starts_with("bpf") => "a BPF object",
        _ if kind.starts_with("kvm") => "a virtual machine",
        _ => return format!("a kernel object ({kind})"),
    };
    format!("{words} ({kind})")
}
