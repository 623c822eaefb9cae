//! Everything that decides whether and how a process can move, read from `/proc` in one go.
//!
//! [`collect`] takes a snapshot of a process that goes on running: what it says may be stale at once. Therefore a mover
//! collects twice: before it asks anybody (to refuse early), and again when the process is frozen. Only the second
//! snapshot is binding; if its plan differs from the first, the move is off.
//!
//! Who else holds an open file description is answered by the kernel (`kcmp`), not guessed from names: one pass over
//! `/proc/*/fd` picks the descriptors with the same link text, and `kcmp` settles each. The same pass asks whether anybody
//! shares the address space, the descriptor table or the working directory. Descriptions in flight in a Unix
//! socket's queue cannot be seen by anyone.
//!
//! A process that ends meanwhile is [`FactsError::Gone`]. A pid that was reused meanwhile is the same: the start time is read
//! first and last.

mod fds;
mod fingerprint;
mod group;
mod inet;
mod mounts;
mod named;
mod objects;
mod own;
mod parse;
mod program;
mod semaphores;
mod share;
mod size;
mod sorted;
mod sys;
mod system_v;
mod threads;
mod unix;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use mosix_attributes::inside::Inside;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use fingerprint::Fingerprint;
pub(crate) use group::collect_trees;
pub use group::{Group, collect_group, descendants};
pub use inet::{Flow, InetProtocol, InetSocket, Sockets};
use mosix_sys::path_text::text_of;
use mosix_sys::procfs;
pub use mounts::Mount;
pub use named::{NamedFile, is_network_file_system, named_files};
pub use own::Own;
pub use parse::{Device, Mapping, is_silly_rename};
pub use semaphores::{has_arrays, has_semaphores};
pub use size::{MAX_FDS, MAX_MEMBERS, MAX_THREADS, check_size};
pub(crate) use sys::may_have_undo_list;
pub use sys::shares_memory;
pub use system_v::semaphore_users;
pub use threads::{Thread, usable_cpus};
pub use unix::{Connections, UnixSocket, connections, datagram_names};

/// Longest file of `/proc` that is read, in bytes.
const MAX_PROC_BYTES: u64 = 16 << 20;
/// The same for lists of mappings: distributions allow up to 1,048,576 of them.
const MAX_MAPS_BYTES: u64 = 256 << 20;

/// Why the facts of a process could not be had. None of these changes anything.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, Error)]
pub enum FactsError {
    /// It ended (or its pid is another process by now).
    #[error("process {pid} has ended: there is nothing to move")]
    Gone {
        /// The pid asked for.
        pid: i32,
    },
    /// The kernel does not let us look.
    #[error("no permission to read {what} of process {pid}: run as root, outside of any container")]
    Denied {
        /// The pid asked for.
        pid: i32,
        /// The file or call.
        what: String,
    },
    /// It has more of something than is looked at.
    #[error("process {pid} has more than {limit} {what}: it stays, because checking them would take longer than a move")]
    TooMany {
        /// The pid asked for.
        pid: i32,
        /// What there is too much of.
        what: &'static str,
        /// The bound.
        limit: usize,
    },
    /// The kernel's text is not what this version knows.
    #[error("{what} of process {pid} has an unknown format: {text:?}; please report the kernel version")]
    Odd {
        /// The pid asked for.
        pid: i32,
        /// The file.
        what: &'static str,
        /// The start of what was read.
        text: String,
    },
    /// Anything else.
    #[error("cannot read {what} of process {pid}: {source}")]
    Io {
        /// The pid asked for.
        pid: i32,
        /// The file or call.
        what: String,
        /// The kernel's reason.
        r#source: io::Error,
    },
}

/// The namespaces of a process by name (`mnt`, `pid_for_children`, ...), each as the text of its link (`mnt:[4026531832]`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces(pub BTreeMap<String, String>);

/// A path that `/proc` shows as a link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The link's text. Bytes that are not UTF-8 are written as `\xHH`, here and in all names below.
    pub path: String,
    /// The path leads to the very object that the process holds: not deleted, replaced, or hidden by a mount.
    pub leads_there: bool,
    /// Names that the object has; 0 if it was deleted.
    pub links: u64,
}

/// What is shared with another process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SharedWhat {
    /// The address space.
    Memory,
    /// The table of open files.
    Files,
    /// Working directory, root and umask.
    Directory,
}

/// Another process that shares something.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedWith {
    /// The other process.
    pub pid: i32,
    /// What it shares.
    pub what: SharedWhat,
}

/// A descriptor of another process that matters to one of ours.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The other process.
    pub pid: i32,
    /// Its descriptor.
    pub fd: i32,
    /// It is the same open file description (offset and flags are shared), not just the same pipe.
    pub same_description: bool,
    /// It can read through it.
    pub reads: bool,
    /// It can write through it.
    pub writes: bool,
}

/// One open descriptor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fd {
    /// Its number.
    pub fd: i32,
    /// Text of `/proc/PID/fd/N`: a path, `pipe:[7]`, `anon_inode:[eventfd]`.
    pub link: String,
    /// `O_*` flags without `O_CLOEXEC`.
    pub flags: i32,
    /// Closed by exec.
    pub cloexec: bool,
    /// Offset.
    pub pos: i64,
    /// The mount it was opened on.
    pub mnt_id: i32,
    /// It is a path on a mount that the process itself does not have: opened in another mount namespace and handed over.
    pub foreign_mount: bool,
    /// Device of the inode.
    pub dev: u64,
    /// The inode.
    pub inode: u64,
    /// The device that it is, if it is one.
    pub rdev: u64,
    /// `st_mode`.
    pub mode: u32,
    /// Names that the inode has; 0 if it was deleted, or never had one.
    pub links: u64,
    /// What it takes up in its file system, in bytes.
    pub allocated_bytes: u64,
    /// Other processes that hold the inode, by whatever description or mapping. Looked for if it is a deleted file, a memory file or a
    /// named pipe.
    pub inode_holders: Vec<i32>,
    /// Other processes that have mapped the inode to write to it: nobody is told when they do. Looked for if it is a file with a lock.
    #[serde(default)]
    pub writers: Vec<i32>,
    /// The link is a path that leads to this inode.
    pub leads_there: bool,
    /// `fdinfo`'s lock lines: file locks and leases held through it.
    pub locks: Vec<String>,
    /// The process that it is a handle on (pidfd); -1 if that has ended.
    pub handle_of: Option<i32>,
    /// What it is that nothing can carry, although by its link it looks like what can.
    pub odd: Option<String>,
    /// Number of the pseudo-terminal whose master it is.
    pub master_of: Option<u32>,
    /// Protocol, for a socket.
    pub socket: Option<String>,
    /// For a Unix socket of our network namespace.
    pub unix: Option<UnixSocket>,
    /// For a socket of TCP or UDP.
    pub inet: Option<InetSocket>,
    /// The lowest descriptor of this process with the same open file description, itself if there is none lower.
    /// Found for regular files only.
    pub description: i32,
    /// Who else holds the description, or (pipes, pseudo-terminals) any end. Empty for other devices and for sockets of protocols that stay: not asked.
    /// In a large group, a pipe lists at most one other member that is no stub.
    pub holders: Vec<Holder>,
}

/// Everything that is known about a process. Of a kernel thread or zombie only what `stat` tells.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    /// Its pid, as the caller sees it.
    pub pid: i32,
    /// Its parent.
    pub ppid: i32,
    /// Its process group.
    pub pgid: i32,
    /// Its session.
    pub sid: i32,
    /// State letter of `/proc/PID/stat`.
    pub state: char,
    /// It is a thread of the kernel.
    pub kernel_thread: bool,
    /// Its controlling terminal.
    pub tty: Option<Device>,
    /// The terminal's foreground process group; -1 without terminal.
    pub tpgid: i32,
    /// Start time, in clock ticks since boot: together with the pid it names the process for ever.
    pub start_time_ticks: u64,
    /// Time since its start, in ms.
    pub age_ms: u64,
    /// Nice value, -20 to 19.
    pub nice: i32,
    /// It has a real-time or deadline scheduling policy.
    pub realtime: bool,
    /// Its threads, the leader among them.
    pub threads: Vec<Thread>,
    /// Real, effective, saved, file-system uid.
    pub uids: [u32; 4],
    /// Real, effective, saved, file-system gid.
    pub gids: [u32; 4],
    /// Its pid in each pid namespace, outermost first.
    pub ns_pids: Vec<i32>,
    /// Signals that are pending, for the process and for its leader (bit 0 is signal 1).
    pub pending_signals: u64,
    /// Short name.
    pub comm: String,
    /// Arguments.
    pub cmdline: Vec<String>,
    /// Its program.
    pub exe: Link,
    /// That is for another machine than x86-64, or for 32-bit addresses.
    pub foreign: bool,
    /// The AppArmor profile that is enforced on it.
    pub confined_by: Option<String>,
    /// Its working directory.
    pub cwd: Link,
    /// Its root directory.
    pub root: String,
    /// Host name of its UTS namespace if that is the caller's.
    pub hostname: String,
    /// Resident memory, in bytes.
    pub memory_bytes: u64,
    /// Its namespaces.
    pub namespaces: Namespaces,
    /// Its children.
    pub children: Vec<i32>,
    /// Its descriptors, by number.
    pub fds: Vec<Fd>,
    /// Mappings that are shared, or of something else than an existing file or plain anonymous memory.
    pub maps: Vec<Mapping>,
    /// It waits for a file lock now.
    pub waits_for_lock: bool,
    /// It uses semaphores or message queues of System V.
    pub system_v: bool,
    /// Processes that share its memory, descriptor table or directory.
    pub shared_with: Vec<SharedWith>,
    /// Processes that the kernel did not let us look into: what they share is unknown.
    pub opaque: Vec<i32>,
    /// What only the process itself can tell ([`Group::ask`]).
    #[serde(default)]
    pub inside: Inside,
}

/// Reads the facts of `pid`. Changes nothing; needs root (or ptrace permission over everything) for a full answer.
pub fn collect(pid: i32) -> Result<Facts, FactsError> {
    let mut facts = alone(pid)?;
    if is_alive(&facts) {
        share::survey(&mut [&mut facts], |_| false, &Default::default())?;
        objects::survey(&mut [&mut facts])?;
        system_v::survey(&mut [&mut facts]);
    }
    confirm(&mut facts)?;
    Ok(facts)
}

/// CRIU's name of the pipe or file behind a descriptor, as in [`Channel::key`](crate::eligible::Channel::key).
#[must_use]
pub fn descriptor_key(pid: i32, fd: i32) -> Option<String> {
    let link = Proc { pid }.link(&format!("fd/{fd}")).ok()?;
    if link.starts_with("pipe:") {
        return Some(link);
    }
    let info = procfs::fdinfo(pid, fd).ok()?;
    Some(format!("file[{:x}:{:x}]", procfs::number::<u64>(&info, "mnt_id")?, procfs::number::<u64>(&info, "ino")?))
}

/// What the process itself tells. Unlike [`collect`] this scans no other process, so nothing is known of what it shares.
///
/// # Errors
/// As [`collect`].
pub fn alone(pid: i32) -> Result<Facts, FactsError> {
    let proc = Proc { pid };
    let mut facts = read_stat(&proc)?;
    if is_alive(&facts) {
        own_facts(&proc, &mut facts)?;
    } else if facts.state == 'Z' {
        // Others than the first may go on.
        facts.threads = proc.numbers("task")?.into_iter().map(|tid| Thread { tid, ..Thread::default() }).collect();
    }
    Ok(facts)
}

fn is_alive(facts: &Facts) -> bool {
    !facts.kernel_thread && facts.state != 'Z' && facts.state != 'X'
}

/// The pid may have changed hands while we read: then the facts are a mixture.
fn confirm(facts: &mut Facts) -> Result<(), FactsError> {
    let again = read_stat(&Proc { pid: facts.pid })?;
    if again.start_time_ticks != facts.start_time_ticks {
        return Err(FactsError::Gone { pid: facts.pid });
    }
    facts.state = again.state;
    Ok(())
}

fn read_stat(proc: &Proc) -> Result<Facts, FactsError> {
    let text = proc.text("stat")?;
    let mut facts = parse::stat(&text).ok_or_else(|| proc.odd("stat", &text))?;
    let uptime_ticks = own::uptime_ticks().map_err(|source| proc.io("the clock", source))?;
    facts.age_ms = uptime_ticks.saturating_sub(facts.start_time_ticks).saturating_mul(1000) / mosix_sys::procfs::TICKS_PER_S;
    Ok(facts)
}

/// What the process's own directory tells.
fn own_facts(proc: &Proc, facts: &mut Facts) -> Result<(), FactsError> {
    let text = proc.text("status")?;
    parse::status(&text, facts).ok_or_else(|| proc.odd("status", &text))?;
    facts.cmdline = parse::cmdline(&proc.bytes("cmdline")?);
    facts.exe = proc.checked_link("exe")?;
    facts.foreign = program::is_foreign(Path::new(&proc.path("exe")));
    // It cannot be read without AppArmor.
    let label = proc.text("attr/apparmor/current").ok();
    facts.confined_by = label.as_deref().and_then(parse::enforced_profile).map(str::to_owned);
    facts.cwd = proc.checked_link("cwd")?;
    facts.root = proc.link("root")?;
    facts.hostname = own::hostname();
    facts.namespaces = own::namespaces(proc)?;
    facts.threads = threads::read(proc, &text, &facts.namespaces)?;
    facts.children = children(proc, &facts.threads)?;
    facts.maps = parse::maps(&proc.text("maps")?);
    facts.fds = fds::read(proc)?;
    crate::io_uring::examine(facts);
    unix::read(proc, &mut facts.fds)?;
    inet::read(proc, &mut facts.fds)?;
    facts.waits_for_lock = waits_for_lock(proc, &facts.threads)?;
    Ok(())
}

fn children(proc: &Proc, threads: &[Thread]) -> Result<Vec<i32>, FactsError> {
    let mut children = Vec::new();
    for thread in threads {
        match proc.text(&format!("task/{}/children", thread.tid)) {
            Ok(text) => children.extend(procfs::list::<i32>(&text)),
            // Without CONFIG_PROC_CHILDREN the file is missing for a thread that exists; ask everybody for their parent.
            Err(FactsError::Gone { .. }) if Path::new(&proc.path(&format!("task/{}/stat", thread.tid))).exists() => {
                return share::children_by_parent(proc);
            }
            Err(FactsError::Gone { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    children.sort_unstable();
    Ok(children)
}

fn waits_for_lock(proc: &Proc, threads: &[Thread]) -> Result<bool, FactsError> {
    // Held locks are in fdinfo, exactly; only those who wait must be looked up in the common list.
    let text = std::fs::read_to_string("/proc/locks").map_err(|source| proc.io("/proc/locks", source))?;
    Ok(parse::lock_waiters(&text).any(|waiter| threads.iter().any(|thread| thread.tid == waiter)))
}

/// A process's directory in `/proc`.
pub(crate) struct Proc {
    pub(crate) pid: i32,
}

impl Proc {
    fn path(&self, name: &str) -> String {
        format!("/proc/{}/{name}", self.pid)
    }

    fn io(&self, what: &str, source: io::Error) -> FactsError {
        let pid = self.pid;
        match source.raw_os_error() {
            Some(libc::ENOENT | libc::ESRCH) => FactsError::Gone { pid },
            // One that is just ending has no mounts any more.
            Some(libc::EINVAL) if what == "mountinfo" => FactsError::Gone { pid },
            Some(libc::EPERM | libc::EACCES) => FactsError::Denied { pid, what: what.to_owned() },
            _ => FactsError::Io { pid, what: what.to_owned(), source },
        }
    }

    fn odd(&self, what: &'static str, text: &str) -> FactsError {
        FactsError::Odd { pid: self.pid, what, text: text.chars().take(80).collect() }
    }

    fn bytes(&self, name: &str) -> Result<Vec<u8>, FactsError> {
        use std::io::Read;
        let most = if name == "maps" { MAX_MAPS_BYTES } else { MAX_PROC_BYTES };
        let mut bytes = Vec::with_capacity(2048);
        std::fs::File::open(self.path(name))
            .and_then(|file| file.take(most).read_to_end(&mut bytes))
            .map_err(|source| self.io(name, source))?;
        if bytes.len() as u64 == most {
            return Err(FactsError::TooMany { pid: self.pid, what: "bytes of /proc text", limit: bytes.len() });
        }
        Ok(bytes)
    }

    fn text(&self, name: &str) -> Result<String, FactsError> {
        // Names of programs and files may hold any byte.
        self.bytes(name).map(text_of)
    }

    fn link(&self, name: &str) -> Result<String, FactsError> {
        let path = std::fs::read_link(self.path(name)).map_err(|source| self.io(name, source))?;
        Ok(text_of(path.into_os_string().into_vec()))
    }

    fn checked_link(&self, name: &str) -> Result<Link, FactsError> {
        let path = self.link(name)?;
        let held = nix::sys::stat::stat(self.path(name).as_str()).map_err(|errno| self.io(name, errno.into()))?;
        let leads_there = fds::leads_to(self, &path, held.st_dev, held.st_ino);
        Ok(Link { path, leads_there, links: held.st_nlink })
    }

    fn numbers(&self, name: &str) -> Result<Vec<i32>, FactsError> {
        let mut numbers = procfs::numbers(&self.path(name)).map_err(|source| self.io(name, source))?;
        numbers.sort_unstable();
        Ok(numbers)
    }
}
