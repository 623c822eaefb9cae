//! Who may move, as a pure function of [`Facts`].
//!
//! [`judge`] says what *can* be moved without the process noticing; [`automatic`] says what *should not be moved by itself*
//! although it can. The rule of the first is: stay and say why. Never kill, never guess. Whatever is not known to survive a move
//! is refused by name, before anything is frozen.
//!
//! What moves is a *group*: a process with all its descendants. Most have none, and are a group of one. What is shared inside a group
//! goes along; "others" below are processes outside of it. A child moves alone while its parent stays.
//!
//! A movable group comes with a [`Plan`]: who it is, and the channels that must be pumped between home and guest.
//!
//! | what it holds | what happens |
//! |---|---|
//! | a file that nobody else holds | opened by its path at the guest |
//! | a file shared with others; one that is locked; one that could not be opened elsewhere (deleted and open elsewhere, of `/proc`, of another mount namespace) | [`ChannelKind::Served`], cached if it is locked and nobody else has its descriptions, written behind if it is an output |
//! | a file that was deleted on NFS (`.nfsXXXX`) | [`ChannelKind::Served`], cached |
//! | a pipe with both ends inside, nobody else has one | CRIU carries it |
//! | a pipe whose other end is outside | [`ChannelKind::PipeIn`] or [`ChannelKind::PipeOut`] |
//! | a pipe to read from that others read, too; one with both ends inside and one outside (a job server); a named pipe | [`ChannelKind::Served`] |
//! | a terminal | see `terminals.rs`: its own one is one [`Tty`] |
//! | a deleted file, directory or named pipe, a memory file (memfd), shared memory, that nobody else has | CRIU carries its contents |
//! | a file that is mapped shared, by nobody else | mapped by its path at the guest, after what was changed has been written |
//! | a Unix socket without a name that leads to it, all of whose partners move along | CRIU carries it, with what is in its queue |
//! | one that is connected to a process outside | [`ChannelKind::Socket`] |
//! | one to which others can connect | [`ChannelKind::Listener`] |
//! | one for datagrams that has a name | [`ChannelKind::Datagrams`] |
//! | a socket of TCP or UDP that nobody else has, on a port where nobody else gets what comes in | CRIU carries it, home's packets follow it |
//! | files in `/proc` of its own, or of others that move along | opened at the guest, whose `/proc` has them |
//! | a table of open files that only the group shares | CRIU carries it |
//! | a handle on one that moves along, or on a process that has ended (pidfd) | CRIU carries it |
//! | a handle on a namespace of its own | CRIU makes one on the guest's |
//! | null, zero, full, random, urandom | opened at the guest |
//! | eventfd (but for semaphores), timerfd, signalfd, epoll, not shared | CRIU carries it |
//! | an idle [`io_uring`](crate::io_uring) of libuv, not shared | CRIU creates it again |
//! | shared memory without a path (anonymous, or a deleted file of /dev/shm) that no other has | CRIU carries it |
//! | a semaphore or a small heap of Python values that others have or can open | stays at home (`mosix-shm`); then pipes that others write to are [`ChannelKind::Served`] |
//! | anything else | refused |

mod auto_rules;
mod descriptions;
mod files;
mod plan;
mod refusal;
mod saved;
mod terminals;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use mosix_attributes::inside::Inside;

use crate::facts::{Facts, Group, Mapping, Namespaces, Own, SharedWhat, SharedWith, is_silly_rename};

pub use auto_rules::{AutoRules, automatic, is_named};
pub use plan::{Channel, ChannelKind, Member, Plan, Tty, tty_key};
pub use refusal::Refusal;
pub(crate) use saved::as_saved;

/// Largest deleted file that is carried along, in bytes on disk: all of it travels while the process stands still.
pub const MAX_DELETED_BYTES: u64 = 64 << 20;

/// At most so many reasons are given for one process.
pub const MAX_REFUSALS: usize = 32;

/// What [`judge`] found.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// It can move, like this.
    Movable(Plan),
    /// It stays, for all of these reasons (at least one).
    Stays(Vec<Refusal>),
}

/// Judges a group. Pure; the same facts always give the same verdict.
#[must_use]
pub fn judge(group: &Group, own: &Own) -> Verdict {
    judge_again(group, own, &[])
}

/// The same for a group for which `before` was found: a file that was to be served is, even if it is not locked just now.
#[must_use]
pub fn judge_again(group: &Group, own: &Own, before: &[Channel]) -> Verdict {
    let inside: BTreeSet<i32> = group.members().map(|member| member.pid).chain(group.ended.iter().copied()).collect();
    let outside = files::without_members(group, &inside);
    let mut refusals = Refusals::new(group.root.pid);
    for (member, outside) in group.members().zip(outside.members()) {
        let before = refusals.len();
        refusals.add(member, hopeless(member, own));
        if refusals.len() > before {
            continue;
        }
        refusals.add(member, state(member));
        refusals.add(member, surroundings(member, &group.root.namespaces, own, &inside));
        refusals.add(member, restraints(&member.inside));
        // CRIU makes a table of open files that processes of a group share; not a common folder, nor common memory.
        refusals.add(
            member,
            member.shared_with.iter().filter(|shared| shared.what != SharedWhat::Files || !inside.contains(&shared.pid)).map(sharing),
        );
        refusals.add(member, leaders(member, &group.root, &inside));
        refusals.add(member, memory(outside));
        refusals.add(member, terminals::shows_windows(member));
    }
    refusals.add(&group.root, terminals::job_in_front(&group.root));
    refusals.add(&group.root, fork_server(&group.root));
    let (channels, tty) = files::judge(group, &outside, &inside, before, &mut refusals);
    match refusals.done() {
        reasons if reasons.is_empty() => Verdict::Movable(Plan::new(group, channels, tty)),
        reasons => Verdict::Stays(reasons),
    }
}

/// The reasons found so far.
struct Refusals {
    root: i32,
    found: Vec<Refusal>,
}

impl Refusals {
    fn new(root: i32) -> Self {
        Self { root, found: Vec::new() }
    }

    fn len(&self) -> usize {
        self.found.len()
    }

    /// Reasons of one member; those of others than the root name it.
    fn add(&mut self, member: &Facts, reasons: impl IntoIterator<Item = Refusal>) {
        let (is_root, pid) = (member.pid == self.root, member.pid);
        let named = |reason| if is_root { reason } else { Refusal::OfMember { pid, comm: member.comm.clone(), reason: Box::new(reason) } };
        self.found.extend(reasons.into_iter().map(named));
    }

    fn done(mut self) -> Vec<Refusal> {
        self.found.dedup();
        self.found.truncate(MAX_REFUSALS);
        self.found
    }
}

/// What makes every other question pointless.
fn hopeless(facts: &Facts, own: &Own) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    if facts.pid <= 1 {
        refusals.push(Refusal::Init);
    }
    if facts.kernel_thread {
        refusals.push(Refusal::KernelThread);
    }
    if matches!(facts.state, 'Z' | 'X' | 'x') {
        refusals.push(if facts.threads.len() > 1 { Refusal::FirstThreadEnded } else { Refusal::Ended });
    }
    if own.pids.contains(&facts.pid) {
        refusals.push(Refusal::OurOwn);
    }
    refusals
}

/// It writes the PID of each new worker to a pipe that its client has sent it. No agent relays that pipe, so the client would have the PID before
/// the worker has a stub. The workers have the same command line, but have closed the listening socket and the pipe that it names.
fn fork_server(root: &Facts) -> Option<Refusal> {
    let (_, arguments) = root.cmdline.iter().find_map(|word| word.split_once(mosix_sys::programs::FORK_SERVER)?.1.split_once("; main("))?;
    let mut fds = arguments.split(", ").map(|number| root.fds.iter().find(|fd| number.parse() == Ok(fd.fd)));
    let (listener, pipe) = (fds.next()??, fds.next()??);
    (listener.unix.as_ref()?.listens && pipe.mode & libc::S_IFMT == libc::S_IFIFO).then_some(Refusal::ForkServer)
}

/// What it does just now.
fn state(facts: &Facts) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    if let Some(thread) = facts.threads.iter().find(|thread| thread.tracer_pid != 0) {
        refusals.push(if thread.is_tracer_ours { Refusal::BeingMoved } else { Refusal::Traced { tracer: thread.tracer_pid } });
    }
    if facts.threads.iter().any(|thread| thread.apart) {
        refusals.push(Refusal::ThreadsDiffer);
    }
    if facts.system_v {
        refusals.push(Refusal::SystemVObjects);
    }
    if facts.waits_for_lock {
        refusals.push(Refusal::WaitsForLock);
    }
    refusals
}

/// Namespaces with the clocks of a process, and with those of its children to be.
const CLOCKS: [&str; 2] = ["time", "time_for_children"];

/// What it is part of. `root`: namespaces of the group's first process.
fn surroundings(facts: &Facts, root: &Namespaces, own: &Own, inside: &BTreeSet<i32>) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    let names = own.namespaces.0.keys().chain(facts.namespaces.0.keys());
    // Clocks of its own travel along if the whole group has them.
    let [time, children_time] = CLOCKS.map(|name| facts.namespaces.0.get(name));
    let are_clocks_common = time.is_some() && time == children_time && time == root.0.get(CLOCKS[0]);
    let expected = |name: &str| if are_clocks_common && CLOCKS.contains(&name) { time } else { own.namespaces.0.get(name) };
    let mut different: Vec<String> = names.filter(|name| expected(name) != facts.namespaces.0.get(*name)).cloned().collect();
    different.sort();
    different.dedup();
    if !different.is_empty() {
        refusals.push(Refusal::OtherNamespaces { names: different });
    }
    if facts.sid == 0 || facts.pgid == 0 {
        refusals.push(Refusal::LedFromOutside);
    }
    let unknown: Vec<i32> = facts.children.iter().copied().filter(|child| !inside.contains(child)).collect();
    if !unknown.is_empty() {
        refusals.push(Refusal::NewChildren { pids: unknown });
    }
    // What a first process hands on are sockets, devices and pipes; it does not go on to use them. In a virtual machine it may
    // be closed even to root, which must not pin everything.
    refusals.extend(facts.opaque.iter().filter(|&&pid| pid != 1).map(|&pid| Refusal::Opaque { pid }));
    if facts.root.ends_with(" (deleted)") {
        refusals.push(Refusal::Chroot { path: facts.root.clone() });
    }
    if !facts.cwd.leads_there && facts.cwd.links > 0 && !is_of_ended_process(&facts.cwd.path) {
        refusals.push(Refusal::DirectoryGone { path: facts.cwd.path.clone() });
    }
    if facts.foreign {
        refusals.push(Refusal::ForeignProgram { path: facts.exe.path.clone() });
    }
    refusals.extend(facts.confined_by.clone().map(|profile| Refusal::Confined { profile }));
    if !facts.exe.leads_there || is_silly_rename(&facts.exe.path) {
        refusals.push(Refusal::ProgramGone { path: facts.exe.path.clone() });
    }
    refusals
}

/// What a copy would lack, and nobody could give back to it.
#[must_use]
pub fn restraints(inside: &Inside) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    refusals.extend(inside.landlocked.then_some(Refusal::Landlocked));
    refusals.extend(inside.dispatches_calls.then_some(Refusal::DispatchesCalls));
    refusals.extend((!inside.keys.is_empty()).then(|| Refusal::Keys { names: inside.keys.clone() }));
    refusals
}

/// CRIU makes the folder of a process that has ended anew, by one of the same number that ends, too.
fn is_of_ended_process(path: &str) -> bool {
    let number = path.strip_prefix("/proc/").and_then(|rest| rest.strip_suffix(" (deleted)"));
    number.is_some_and(|number| number.parse::<i32>().is_ok())
}

fn sharing(shared: &SharedWith) -> Refusal {
    match shared.what {
        SharedWhat::Memory => Refusal::SharesMemory { pid: shared.pid },
        SharedWhat::Files => Refusal::SharesFiles { pid: shared.pid },
        SharedWhat::Directory => Refusal::SharesDirectory { pid: shared.pid },
    }
}

/// Groups and sessions are made anew elsewhere by their leaders: those of the tree, or stand-ins for those of its root.
fn leaders(facts: &Facts, root: &Facts, inside: &BTreeSet<i32>) -> Option<Refusal> {
    let known = |leader: i32| inside.contains(&leader) || leader == root.pgid || leader == root.sid;
    [facts.pgid, facts.sid].into_iter().find(|leader| *leader != 0 && !known(*leader)).map(|leader| Refusal::LedByOther { leader })
}

/// What it has mapped. Of all that it shares with one process the first is told.
fn memory(facts: &Facts) -> Vec<Refusal> {
    let mut sharers = BTreeSet::new();
    let is_new = |refusal: &Refusal| !matches!(refusal, Refusal::SharedMapping { pid, .. } if *pid != 0 && !sharers.insert(*pid));
    let has_network = facts.fds.iter().any(|fd| fd.inet.is_some());
    facts.maps.iter().filter_map(|map| mapping(map, has_network)).filter(is_new).collect()
}

fn mapping(map: &Mapping, has_network: bool) -> Option<Refusal> {
    let name = map.name.clone();
    let deleted = map.is_deleted();
    // A packet could tell the process of a store that its copy lacks.
    if let Some(&pid) = map.holders.first().filter(|_| has_network && map.is_array()) {
        return Some(Refusal::SharedMapping { name, pid });
    }
    // What the kernel makes for the contexts of asynchronous I/O is the address space's own.
    if name == "/[aio] (deleted)" || map.stays_at_home() {
        return None;
    }
    if is_silly_rename(&name) {
        return Some(Refusal::SpecialMapping { name });
    }
    if name.starts_with("/anon_hugepage") {
        return Some(Refusal::HugePages);
    }
    if name.starts_with("/SYSV") {
        return Some(Refusal::SystemVMemory);
    }
    let of_memory = name == "/dev/zero (deleted)" || name.starts_with("/memfd:") || name.is_empty();
    let of_file = name.starts_with('/') && (!name.starts_with("/dev/") || name.starts_with("/dev/shm/"));
    if !of_memory && !of_file {
        return if map.shared { Some(Refusal::SharedMapping { name, pid: 0 }) } else { plain_device(map) };
    }
    if deleted && !of_memory && map.links > 0 {
        return Some(Refusal::SpecialMapping { name });
    }
    if deleted && !of_memory && map.allocated_bytes > MAX_DELETED_BYTES {
        return Some(Refusal::TooLarge { what: name, bytes: map.allocated_bytes });
    }
    match map.holders.first() {
        Some(&pid) if map.shared && (map.writable || deleted) => Some(Refusal::SharedMapping { name, pid }),
        _ => None,
    }
}

/// A private mapping of a device or of something unknown.
fn plain_device(map: &Mapping) -> Option<Refusal> {
    (!map.name.is_empty()).then(|| Refusal::SpecialMapping { name: map.name.clone() })
}
