//! The rules for open descriptors, and the channels that follow from them.

use mosix_api::stored::layout::Descriptor;
use std::collections::{BTreeMap, BTreeSet};

use crate::facts::{Device, Facts, Fd, Group, Holder, InetSocket, UnixSocket};

use super::descriptions::{self, FileKey, Need, need_of};
use super::{Channel, ChannelKind, Refusal, Refusals, Tty, terminals, tty_key};

/// What one descriptor turned out to be.
pub(super) enum Use {
    /// CRIU carries it or opens it by path.
    ByPath,
    /// A file; what becomes of it depends on all descriptors that lead to it.
    File(Need),
    /// An end of a nameless pipe.
    Pipe,
    /// An end of a named one.
    NamedPipe,
    /// A Unix socket to a process outside, or to which one can connect.
    Socket(ChannelKind),
    /// The controlling terminal.
    Terminal,
    /// `/dev/tty` for one that the group serves itself.
    InnerGeneral,
}

/// A descriptor, and what only the whole group tells of it.
pub(super) struct Held<'a> {
    facts: &'a Facts,
    pub(super) fd: &'a Fd,
    /// The lowest (process, descriptor) of the group with the same open file description. Found for regular files only.
    pub(super) description: (i32, i32),
}

impl Held<'_> {
    pub(super) fn descriptor(&self) -> Descriptor {
        Descriptor { pid: self.facts.pid, fd: self.fd.fd }
    }
}

/// Judges all descriptors; `outside` is what [`without_members`] makes of the group, `before` what was found of it earlier. Reasons go to `refusals`;
/// channels are complete only if there were none.
pub(super) fn judge(
    group: &Group,
    outside: &Group,
    inside: &BTreeSet<i32>,
    before: &[Channel],
    refusals: &mut Refusals,
) -> (Vec<Channel>, Option<Tty>) {
    let mut pipes: BTreeMap<u64, Vec<Held<'_>>> = BTreeMap::new();
    let mut named_pipes: BTreeMap<FileKey, Vec<Held<'_>>> = BTreeMap::new();
    let mut files: BTreeMap<FileKey, Vec<(Held<'_>, Need)>> = BTreeMap::new();
    let mut sockets: BTreeMap<u64, (ChannelKind, Vec<Descriptor>)> = BTreeMap::new();
    let mut terminal = Vec::new();
    let mut inner_general = Vec::new();
    let served_inside = terminals::served_inside(group);
    for (facts, member) in outside.members().zip(group.members()) {
        for (fd, original) in facts.fds.iter().zip(&member.fds) {
            let held = Held { facts, fd, description: description(member.pid, original, inside) };
            match judge_one(&group.root, facts, fd, &served_inside, inside) {
                Ok(Use::ByPath) => {}
                Ok(Use::File(need)) => files.entry((fd.mnt_id, fd.inode)).or_default().push((held, need)),
                Ok(Use::Pipe) => pipes.entry(fd.inode).or_default().push(held),
                Ok(Use::NamedPipe) => named_pipes.entry((fd.mnt_id, fd.inode)).or_default().push(held),
                Ok(Use::Socket(kind)) => sockets.entry(fd.inode).or_insert((kind, Vec::new())).1.push(held.descriptor()),
                Ok(Use::Terminal) => terminal.push(held),
                Ok(Use::InnerGeneral) => inner_general.push(held),
                Err(refusal) => refusals.add(facts, [refusal]),
            }
        }
    }
    // To CRIU all descriptors of `/dev/tty` are one terminal.
    if !terminal.is_empty() {
        let both = |held: Held<'_>| refusals.add(held.facts, [Refusal::GeneralTerminal { fd: held.fd.fd }]);
        inner_general.into_iter().for_each(both);
    }
    let has_semaphores = outside.members().flat_map(|member| &member.maps).any(|map| map.is_servable() && map.stays_at_home());
    let mut channels: Vec<Channel> = pipes.values().flat_map(|ends| pipe(ends, has_semaphores)).collect();
    channels.extend(named_pipes.values().flat_map(|ends| named_pipe(ends)));
    for fds in files.values() {
        let served = |channel: &Channel| {
            channel.kind.is_served() && channel.external == fds.first().map(|(held, _)| descriptions::external_name(held.fd))
        };
        match descriptions::channels(outside, fds, before.iter().find(|channel| served(channel)).map(|channel| channel.kind)) {
            Ok(found) => channels.extend(found),
            Err(refusal) => refusals.add(fds.first().map_or(&group.root, |(held, _)| held.facts), [refusal]),
        }
    }
    channels.extend(sockets.into_iter().map(|(inode, (kind, fds))| socket(inode, kind, fds)));
    descriptions::limit_cached(&mut channels);
    // In an order that does not depend on which descriptors lead there, so that the same group always gets the same numbers.
    channels.sort_by(|a, b| a.key.cmp(&b.key));
    for (channel, id) in channels.iter_mut().zip(0..=u16::MAX) {
        channel.id = id;
    }
    (channels, tty(&group.root, &terminal))
}

/// The same group, with only those who are outside of it as holders of its descriptors and mappings, and as partners of its sockets.
pub(super) fn without_members(group: &Group, inside: &BTreeSet<i32>) -> Group {
    let mut outside = group.clone();
    let sockets = group.members().flat_map(|member| &member.fds).filter(|fd| fd.socket.is_some());
    let sockets: BTreeSet<u64> = sockets.map(|fd| fd.inode).collect();
    for member in outside.members_mut() {
        for fd in &mut member.fds {
            fd.holders.retain(|holder| !inside.contains(&holder.pid));
            fd.inode_holders.retain(|pid| !inside.contains(pid));
            fd.writers.retain(|pid| !inside.contains(pid));
            fd.unix.iter_mut().for_each(|unix| unix.partners.retain(|partner| !sockets.contains(partner)));
            fd.inet.iter_mut().for_each(|inet| inet.rivals.retain(|rival| !sockets.contains(rival)));
            // A handle on nobody outside, like one on a process that has ended.
            fd.handle_of = fd.handle_of.map(|pid| if inside.contains(&pid) { -1 } else { pid });
        }
        member.maps.iter_mut().for_each(|map| map.holders.retain(|pid| !inside.contains(pid)));
        member.shared_with.retain(|shared| !inside.contains(&shared.pid));
    }
    outside
}

fn description(pid: i32, fd: &Fd, inside: &BTreeSet<i32>) -> (i32, i32) {
    let others = fd.holders.iter().filter(|holder| holder.same_description && inside.contains(&holder.pid));
    others.map(|holder| (holder.pid, holder.fd)).fold((pid, fd.description), Ord::min)
}

fn judge_one(root: &Facts, facts: &Facts, fd: &Fd, served_inside: &BTreeSet<u32>, inside: &BTreeSet<i32>) -> Result<Use, Refusal> {
    let (number, path) = (fd.fd, fd.link.clone());
    let is_file = fd.mode & libc::S_IFMT == libc::S_IFREG;
    if fd.locks.iter().any(|lock| !is_file || lock.contains("LEASE")) {
        return Err(Refusal::Locked { fd: number, path });
    }
    if let Some(kind) = fd.odd.clone() {
        return Err(Refusal::KernelObject { fd: number, kind });
    }
    if let Some(unix) = &fd.unix {
        return unix_socket(fd, unix);
    }
    if let Some(inet) = &fd.inet {
        return inet_socket(fd, inet);
    }
    if let Some(protocol) = fd.socket.clone() {
        return Err(Refusal::Socket { fd: number, protocol });
    }
    if is_memory(fd) {
        return memory(fd);
    }
    if is_own_namespace(facts, fd) {
        return Ok(Use::ByPath);
    }
    if fd.foreign_mount && !is_file {
        return Err(Refusal::ForeignMount { fd: number, path });
    }
    match fd.mode & libc::S_IFMT {
        libc::S_IFREG => regular(fd, inside),
        libc::S_IFLNK if fd.flags & libc::O_PATH != 0 => link(fd),
        libc::S_IFDIR => directory(fd),
        libc::S_IFCHR => terminals::judge(root, facts, fd, served_inside).unwrap_or_else(|| character(fd)),
        libc::S_IFBLK => Err(Refusal::DeviceFile { fd: number, path }),
        libc::S_IFIFO if fd.flags & libc::O_PATH != 0 => link(fd),
        // Without a name and anybody else CRIU carries it, with what is in it.
        libc::S_IFIFO if !fd.link.starts_with("pipe:[") && fd.links == 0 && is_alone(fd) => Ok(Use::ByPath),
        libc::S_IFIFO if !fd.link.starts_with("pipe:[") => Ok(Use::NamedPipe),
        libc::S_IFIFO if fd.flags & libc::O_DIRECT != 0 => Err(Refusal::PacketPipe { fd: number }),
        libc::S_IFIFO => Ok(Use::Pipe),
        libc::S_IFSOCK => Err(Refusal::Socket { fd: number, protocol: "unknown".to_owned() }),
        // The kernel's anonymous inodes have no type at all.
        0 => anonymous(fd),
        _ => Err(Refusal::UnknownFile { fd: number, link: path }),
    }
}

fn regular(fd: &Fd, inside: &BTreeSet<i32>) -> Result<Use, Refusal> {
    // Newer kernels give some of their objects (pidfd) a regular mode.
    if fd.link.starts_with("anon_inode:") || fd.link.contains(":[") && !fd.link.starts_with('/') {
        return anonymous(fd);
    }
    if fd.flags & libc::O_PATH != 0 {
        return if fd.leads_there { Ok(Use::ByPath) } else { Err(Refusal::FileGone { fd: fd.fd, path: fd.link.clone() }) };
    }
    if fd.link.starts_with("/proc/") || fd.link.starts_with("/sys/") {
        return machine_file(fd, inside);
    }
    // Its contents travel if it is small and nobody else's.
    let is_own = fd.links == 0 && sharer(fd).is_none() && fd.inode_holders.is_empty() && fd.locks.is_empty();
    Ok(Use::File(match need_of(fd) {
        Need::Nothing if fd.leads_there && !fd.foreign_mount => Need::Nothing,
        Need::Nothing if is_own && fd.allocated_bytes <= super::MAX_DELETED_BYTES => Need::Nothing,
        Need::Nothing if fd.flags & libc::O_ACCMODE == libc::O_WRONLY => Need::Output,
        Need::Nothing => Need::Service,
        need => need,
    }))
}

/// Memory with a descriptor: memfd, or shared anonymous memory opened through `/proc/PID/map_files`.
fn is_memory(fd: &Fd) -> bool {
    fd.mode & libc::S_IFMT == libc::S_IFREG && (fd.link.starts_with("/memfd:") || fd.link == "/dev/zero (deleted)")
}

/// Elsewhere it is a handle on the namespace that the process has there. Whoever else has it keeps theirs: it holds nothing that could change.
fn is_own_namespace(facts: &Facts, fd: &Fd) -> bool {
    facts.namespaces.0.values().any(|own| *own == fd.link)
}

/// CRIU carries its contents.
fn memory(fd: &Fd) -> Result<Use, Refusal> {
    let pid = sharer(fd).map(|holder| holder.pid).or(fd.inode_holders.first().copied());
    pid.map_or(Ok(Use::ByPath), |pid| Err(Refusal::SharedFile { fd: fd.fd, path: fd.link.clone(), pid }))
}

/// Files of the kernel. Those of a process that moves along are in the guest's own `/proc`, too; others tell of home, and home goes on to tell it.
fn machine_file(fd: &Fd, inside: &BTreeSet<i32>) -> Result<Use, Refusal> {
    const OF_THE_MACHINE: [&str; 4] = ["cgroup", "cpuset", "mount", "net"];
    /// They are there only when all of the process is.
    const OF_PARTS: [&str; 3] = ["fdinfo", "task", "ns"];
    /// Reading them may wait for ever, or they are of what is not at home any more.
    const REFUSED: [&str; 4] = ["kmsg", "trace_pipe", "kcore", "mem"];
    let mut parts = fd.link.split('/').skip(2);
    let owner = parts.next().and_then(|name| name.parse::<i32>().ok());
    let name = parts.next().unwrap_or_default();
    let of_home = owner.is_none_or(|pid| !inside.contains(&pid)) || OF_THE_MACHINE.iter().any(|start| name.starts_with(start));
    let of_part = OF_PARTS.contains(&name);
    if !of_home && !of_part && fd.leads_there && sharer(fd).is_none() {
        return Ok(Use::ByPath);
    }
    if !of_home || of_part || fd.link.split('/').any(|part| REFUSED.contains(&part)) {
        return Err(Refusal::MachineFile { fd: fd.fd, path: fd.link.clone() });
    }
    Ok(Use::File(Need::Service))
}

/// A symbolic link itself, or a named pipe, as a place (O_PATH).
fn link(fd: &Fd) -> Result<Use, Refusal> {
    if fd.leads_there || fd.links == 0 { Ok(Use::ByPath) } else { Err(Refusal::FileGone { fd: fd.fd, path: fd.link.clone() }) }
}

fn directory(fd: &Fd) -> Result<Use, Refusal> {
    let (number, path) = (fd.fd, fd.link.clone());
    if fd.link.starts_with("/proc") || fd.link.starts_with("/sys") {
        return Err(Refusal::MachineFile { fd: number, path });
    }
    if !fd.leads_there && fd.links > 0 {
        return Err(Refusal::FileGone { fd: number, path });
    }
    match sharer(fd) {
        // At its beginning it is a place, and nobody reads it.
        Some(holder) if fd.pos != 0 => Err(Refusal::SharedOffset { fd: number, path, pid: holder.pid }),
        _ => Ok(Use::ByPath),
    }
}

fn character(fd: &Fd) -> Result<Use, Refusal> {
    match Device::from_raw(fd.rdev) {
        // null, zero, full, random, urandom.
        Device { major: 1, minor: 3 | 5 | 7 | 8 | 9 } => Ok(Use::ByPath),
        _ => Err(Refusal::DeviceFile { fd: fd.fd, path: fd.link.clone() }),
    }
}

fn anonymous(fd: &Fd) -> Result<Use, Refusal> {
    let kind = fd.link.strip_prefix("anon_inode:").unwrap_or(&fd.link);
    let kind = kind.trim_start_matches('[').split([']', ':']).next().unwrap_or_default().to_owned();
    let carried = match kind.as_str() {
        // A handle on one of the group, or on a process that is no more.
        "pidfd" => fd.handle_of == Some(-1),
        "eventfd" | "timerfd" | "signalfd" | "eventpoll" | "io_uring" => fd.link.starts_with("anon_inode:"),
        _ => false,
    };
    if !carried {
        return Err(Refusal::KernelObject { fd: fd.fd, kind });
    }
    match sharer(fd) {
        Some(holder) => Err(Refusal::SharedObject { fd: fd.fd, kind, pid: holder.pid }),
        None => Ok(Use::ByPath),
    }
}

/// CRIU carries Unix sockets whose partners are the group's own; to others they are pumped. A name would lead elsewhere after a move.
fn unix_socket(fd: &Fd, unix: &UnixSocket) -> Result<Use, Refusal> {
    let number = fd.fd;
    if let Some(holder) = sharer(fd) {
        return Err(Refusal::SharedObject { fd: number, kind: "a Unix socket".to_owned(), pid: holder.pid });
    }
    if unix.socket_type == libc::SOCK_DGRAM {
        return datagram_socket(number, unix);
    }
    // What was accepted has the name of the socket that accepted it, and nobody finds it there.
    if unix.can_be_found && !unix.was_accepted {
        return Ok(Use::Socket(ChannelKind::Listener(unix.socket_type)));
    }
    match unix.partners.len() {
        0 if !unix.waits => Ok(Use::ByPath),
        0 | 1 if !unix.listens && !unix.leads_abroad => Ok(Use::Socket(ChannelKind::Socket(unix.socket_type))),
        _ => Err(Refusal::ConnectedSocket { fd: number }),
    }
}

/// Without names there are only pairs; otherwise anybody may send who knows the name.
fn datagram_socket(fd: i32, unix: &UnixSocket) -> Result<Use, Refusal> {
    match unix.peer {
        _ if unix.leads_abroad => Err(Refusal::ConnectedSocket { fd }),
        // Only a pair is connected like this, and new ones cannot be.
        Some(_) if unix.name.is_some() && !unix.peer_has_name => Err(Refusal::ConnectedSocket { fd }),
        _ if unix.name.is_some() => Ok(Use::Socket(ChannelKind::Datagrams)),
        Some(peer) if unix.partners.contains(&peer) => Ok(Use::Socket(ChannelKind::Socket(unix.socket_type))),
        Some(_) if unix.peer_has_name => Ok(Use::Socket(ChannelKind::Datagrams)),
        // One whose connection was undone, but not that of the other.
        None if !unix.partners.is_empty() => Err(Refusal::ConnectedSocket { fd }),
        _ => Ok(Use::ByPath),
    }
}

/// CRIU carries it with all that is under way, and its packets follow by port. So nobody else may get what comes in there.
fn inet_socket(fd: &Fd, inet: &InetSocket) -> Result<Use, Refusal> {
    if let Some(holder) = sharer(fd) {
        return Err(Refusal::SharedSocket { fd: fd.fd, pid: holder.pid });
    }
    if let Some(why) = inet.odd.clone() {
        return Err(Refusal::OddSocket { fd: fd.fd, why });
    }
    match inet.flows.first().filter(|_| !inet.rivals.is_empty()) {
        Some(flow) => Err(Refusal::SharedPort { fd: fd.fd, address: flow.local }),
        None => Ok(Use::ByPath),
    }
}

/// Nobody else has the file, by whatever description.
fn is_alone(fd: &Fd) -> bool {
    sharer(fd).is_none() && fd.inode_holders.is_empty()
}

/// Someone else with the same description.
pub(super) fn sharer(fd: &Fd) -> Option<&Holder> {
    fd.holders.iter().find(|holder| holder.same_description)
}

/// A semaphore may order the writes of several processes, so that each must be complete when it returns.
fn pipe(ends: &[Held<'_>], has_semaphores: bool) -> Vec<Channel> {
    let Some(Held { fd: first, .. }) = ends.first() else { return Vec::new() };
    let access = |end: &Held<'_>| end.fd.flags & libc::O_ACCMODE;
    let can = |wanted: i32| ends.iter().any(|end| [wanted, libc::O_RDWR].contains(&access(end)));
    let (reads, writes) = (can(libc::O_RDONLY), can(libc::O_WRONLY));
    let mut holders = ends.iter().flat_map(|end| &end.fd.holders).peekable();
    let alone = !holders.clone().any(|holder| holder.writes);
    if reads && writes && holders.peek().is_none() {
        return Vec::new();
    }
    // `pipe_d_name()` of CRIU's pipes.c: the inode in decimal, like the link itself.
    let key = format!("pipe:[{}]", first.inode);
    // What is taken from it must be what the guest asks for, at the moment when it does.
    if reads && (writes || holders.any(|holder| holder.reads)) || writes && !alone && has_semaphores {
        return served_ends(ends, &key, None);
    }
    let kind = if reads { ChannelKind::PipeIn } else { ChannelKind::PipeOut { alone } };
    vec![Channel { id: 0, kind, key, external: None, fds: ends.iter().map(Held::descriptor).collect() }]
}

/// Anybody at home may open its other end at any time.
fn named_pipe(ends: &[Held<'_>]) -> Vec<Channel> {
    let name = ends.first().map(|end| descriptions::external_name(end.fd)).unwrap_or_default();
    served_ends(ends, &name, Some(&name))
}

/// One for reading, one for writing, one for both, as far as there are such.
fn served_ends(ends: &[Held<'_>], key: &str, external: Option<&str>) -> Vec<Channel> {
    let access = |end: &Held<'_>| end.fd.flags & libc::O_ACCMODE;
    let accesses: BTreeSet<i32> = ends.iter().map(access).collect();
    let channel = |mode| Channel {
        id: 0,
        kind: ChannelKind::Served { stream: true, access: mode, locks: false, cached: false, write_behind: false },
        key: key.to_owned(),
        external: external.map(str::to_owned),
        fds: ends.iter().filter(|end| access(end) == mode).map(Held::descriptor).collect(),
    };
    accesses.into_iter().map(channel).collect()
}

fn socket(inode: u64, kind: ChannelKind, fds: Vec<Descriptor>) -> Channel {
    let may_lead_out = matches!(kind, ChannelKind::Socket(_) | ChannelKind::Datagrams);
    Channel { id: 0, kind, key: format!("socket:[{inode}]"), external: may_lead_out.then(|| format!("unix[{inode}]")), fds }
}

fn tty(root: &Facts, held: &[Held<'_>]) -> Option<Tty> {
    let is_named = |held: &&Held<'_>| Some(Device::from_raw(held.fd.rdev)) == root.tty;
    let fds = held.iter().map(Held::descriptor).collect();
    let dev = held.iter().find(is_named).map(|held| held.fd.dev);
    let general = held.iter().find(|held| !is_named(held)).map(|held| tty_key(held.fd.rdev, held.fd.dev));
    (!held.is_empty()).then(|| Tty { fds, rdev: root.tty.map_or(0, Device::to_raw), dev, general })
}
