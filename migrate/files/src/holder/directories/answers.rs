//! What the guest's kernel is told, from what home has answered.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyXattr, TimeOrNow,
};

use super::guest::{Guest, OpenFile};
use super::job::Caller;
use super::mount_points::is_mount_point;
use super::name_leases::LEASE;
use super::names::{Known, Moment, Names, Shown};
use super::special::answer_lookup;
use crate::holder::shared_descriptors::filesystem::FOREVER;
use crate::lock;
use crate::trees::protocol::{Attributes, Call, Entry, Time, Value};

/// Does something with a result, or answers its error.
macro_rules! some {
    ($result:expr, $reply:expr) => {
        match $result {
            Ok(value) => value,
            Err(error) => return $reply.error(error),
        }
    };
}
pub(super) use some;

/// What may be told to this user without asking home. What leads to a node is held for the kernel.
pub(super) fn find(guest: &Guest, user: Caller, folder: u64, name: &[u8]) -> Known {
    if let Some(shown) = guest.mount_points.find(folder, name) {
        return Known::Node(shown);
    }
    if !guest.trusts(user) {
        return Known::AskName;
    }
    let mut names = lock(&guest.names);
    let mut known = names.find(folder, name);
    match &mut known {
        Known::Node(shown) => {
            names.hold(shown.node);
            shown.keeps_name = guest.lease(&mut names, (folder, name), shown.keeps_name);
        }
        Known::Absent if !names.keep_absent(folder, name) => return Known::AskName,
        _ => {}
    }
    known
}

pub(super) fn found(guest: &Arc<Guest>, thread: (Caller, u32), (folder, name): (u64, &[u8]), known: Known, reply: ReplyEntry) {
    match known {
        Known::Node(shown) => answer_lookup(guest, thread, shown, reply),
        _ => absent(guest, (folder, name), |names| names.find(folder, name) == Known::Absent, reply),
    }
}

pub(super) fn look(guest: &Arc<Guest>, (user, tid): (Caller, u32), folder: u64, name: Vec<u8>, reply: ReplyEntry) {
    let entry = some!(guest.entry(folder, &name), reply);
    look_then(guest, user, folder, entry, None, move |guest, moment, result| {
        entry_is(guest, (user, tid), (folder, &name), moment, result, reply)
    });
}

/// Asks where a name leads. The answer includes the guest's earlier writes to that file. `found` is the node of an earlier try.
pub(super) fn look_then(
    guest: &Arc<Guest>,
    user: Caller,
    folder: u64,
    entry: Entry,
    found: Option<u64>,
    then: impl FnOnce(&Arc<Guest>, Moment, Result<Value, Errno>) + Send + 'static,
) {
    let awaited = found.or_else(|| lock(&guest.names).named(folder, &entry.name));
    guest.call(user, Call::Look(entry.clone()), move |guest, moment, result| {
        let Ok(Value::Attributes(attributes)) = result else { return then(guest, moment, result) };
        let missed = lock(&guest.names).missed_writes((folder, &entry.name), awaited, moment, attributes, &lock(&guest.behind));
        if missed.is_some() { look_then(guest, user, folder, entry, missed, then) } else { then(guest, moment, result) }
    });
}

/// Answers where a name leads.
pub(super) fn entry_is(
    guest: &Arc<Guest>,
    thread: (Caller, u32),
    (folder, name): (u64, &[u8]),
    moment: Moment,
    result: Result<Value, Errno>,
    reply: ReplyEntry,
) {
    match result {
        Err(error) if error.code() == libc::ENOENT => absent(guest, (folder, name), |names| names.miss(folder, name, moment), reply),
        result => answer_lookup(guest, thread, some!(hold(guest, (folder, name), moment, result), reply), reply),
    }
}

/// The same for one that was just made.
pub(super) fn made(guest: &Guest, (folder, name): (u64, &[u8]), moment: Moment, result: Result<Value, Errno>, reply: ReplyEntry) {
    show(guest, &some!(hold(guest, (folder, name), moment, result), reply), reply);
}

fn hold(guest: &Guest, entry: (u64, &[u8]), moment: Moment, result: Result<Value, Errno>) -> Result<Shown, Errno> {
    let Value::Attributes(attributes) = result? else { return Err(Errno::EIO) };
    Ok(learn(guest, entry, moment, attributes))
}

/// Records where a name leads, and counts the reference that the kernel is about to get.
pub(super) fn learn(guest: &Guest, (folder, name): (u64, &[u8]), moment: Moment, attributes: Attributes) -> Shown {
    let mut names = lock(&guest.names);
    let shown = names.learn(folder, name, moment, attributes);
    names.hold(shown.node);
    Shown { keeps_name: guest.lease(&mut names, (folder, name), shown.keeps_name), ..shown }
}

pub(super) fn show(guest: &Guest, shown: &Shown, reply: ReplyEntry) {
    // The kernel ignores the invalidation of an inode that the asking thread has yet to create.
    let keeps_attributes = shown.keeps_attributes && !lock(&guest.names).is_first_lookup(shown.node);
    reply.entry_with_ttls(&ttl(guest, keeps_attributes), &name_ttl(shown), &attr(shown.node, &shown.attributes), Generation(0));
}

/// The kernel keeps the absence of a name as a name of no node.
fn absent(guest: &Guest, entry: (u64, &[u8]), is_known: impl FnOnce(&mut Names) -> bool, reply: ReplyEntry) {
    let mut names = lock(&guest.names);
    let is_known = is_known(&mut names);
    let is_leased = guest.lease(&mut names, entry, is_known);
    drop(names);
    if is_leased {
        reply.entry_with_ttls(&Duration::ZERO, &LEASE, &attr(0, &Attributes::default()), Generation(0));
    } else {
        reply.error(Errno::ENOENT);
    }
}

pub(super) fn attributes_are(guest: &Guest, node: u64, moment: Moment, result: Result<Value, Errno>, reply: ReplyAttr) {
    match result {
        Ok(Value::Attributes(attributes)) => {
            let shown = lock(&guest.names).refresh(node, moment, attributes);
            let (is_kept, attributes) = shown.map_or((false, attributes), |shown| (shown.keeps_attributes, shown.attributes));
            reply.attr(&ttl(guest, is_kept), &attr(node, &attributes));
        }
        result => reply.error(result.err().unwrap_or(Errno::EIO)),
    }
}

pub(super) fn remove(guest: &Arc<Guest>, user: Caller, parent: INodeNo, name: &OsStr, is_folder: bool, reply: ReplyEmpty) {
    let entry = some!(guest.entry(parent.0, name.as_bytes()), reply);
    let name = entry.name.clone();
    let node = lock(&guest.names).named(parent.0, &name);
    guest.before_unlink(node, move |guest| {
        guest.change(
            user,
            node.into_iter().chain([parent.0]).collect(),
            Call::Remove { entry, is_folder },
            move |guest, moment, result| {
                if result.is_ok() {
                    lock(&guest.names).remove(parent.0, &name, moment);
                }
                answer(reply, result);
            },
        );
    });
}

/// How the kernel is to treat an open file.
pub(super) fn opened(guest: &Guest, user: Caller, (node, handle): (u64, u64), is_watched: bool, flags: i32) -> FopenFlags {
    let is_written = flags & libc::O_ACCMODE != libc::O_RDONLY;
    let appends = flags & libc::O_APPEND != 0 && is_written;
    let is_cached = is_watched && !appends && flags & libc::O_DIRECT == 0;
    match guest.add(handle, OpenFile { node, job: user.job, is_cached, is_written, writer: None }) {
        None => FopenFlags::FOPEN_DIRECT_IO,
        Some(true) => FopenFlags::FOPEN_KEEP_CACHE,
        Some(false) => FopenFlags::empty(),
    }
}

pub(super) fn created(
    guest: &Guest,
    (folder, name): (u64, &[u8]),
    (handle, user, flags): (u64, Caller, i32),
    moment: Moment,
    result: Result<Value, Errno>,
    reply: ReplyCreate,
) {
    match result {
        Ok(Value::Opened { attributes, is_watched, .. }) => {
            let shown = learn(guest, (folder, name), moment, attributes);
            let how = opened(guest, user, (shown.node, handle), is_watched, flags);
            if is_watched {
                guest.may_write((shown.node, handle), user, flags, attributes, true);
            }
            let ttl = common_ttl(guest, &shown);
            reply.created(&ttl, &attr(shown.node, &shown.attributes), Generation(0), FileHandle(handle), how);
        }
        result => reply.error(result.err().unwrap_or(Errno::EIO)),
    }
}

pub(super) fn answer(reply: ReplyEmpty, result: Result<Value, Errno>) {
    match result {
        Ok(_) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

pub(super) fn data(reply: ReplyData, result: Result<Value, Errno>) {
    match result {
        Ok(Value::Bytes(bytes)) => reply.data(&bytes),
        result => reply.error(result.err().unwrap_or(Errno::EIO)),
    }
}

/// The kernel asks for the size first, by a size of 0.
pub(crate) fn sized(reply: ReplyXattr, size: u32, result: Result<Value, Errno>) {
    match result {
        Ok(Value::Bytes(bytes)) if size == 0 => reply.size(u32::try_from(bytes.len()).unwrap_or(u32::MAX)),
        Ok(Value::Bytes(bytes)) if bytes.len() > size as usize => reply.error(Errno::ERANGE),
        Ok(Value::Bytes(bytes)) => reply.data(&bytes),
        result => reply.error(result.err().unwrap_or(Errno::EIO)),
    }
}

pub(super) fn ttl(guest: &Guest, is_kept: bool) -> Duration {
    if is_kept && guest.keeps() { FOREVER } else { Duration::ZERO }
}

fn name_ttl(shown: &Shown) -> Duration {
    match shown.keeps_name {
        true if is_mount_point(shown.node) => FOREVER,
        true => LEASE,
        false => Duration::ZERO,
    }
}

/// For the answers that have one time for both the name and the attributes.
pub(super) fn common_ttl(guest: &Guest, shown: &Shown) -> Duration {
    ttl(guest, shown.keeps_name && shown.keeps_attributes).min(name_ttl(shown))
}

pub(crate) fn time(time: TimeOrNow) -> Time {
    match time {
        TimeOrNow::Now => Time::Now,
        TimeOrNow::SpecificTime(time) => match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Time::At(after.as_secs().cast_signed(), after.subsec_nanos()),
            // Nanoseconds count forwards, even before 1970.
            Err(before) => {
                let before = before.duration();
                match before.subsec_nanos() {
                    0 => Time::At(-before.as_secs().cast_signed(), 0),
                    rest => Time::At(-before.as_secs().cast_signed() - 1, 1_000_000_000 - rest),
                }
            }
        },
    }
}

pub(super) fn kind(mode: u32) -> FileType {
    match mode & libc::S_IFMT {
        libc::S_IFDIR => FileType::Directory,
        libc::S_IFLNK => FileType::Symlink,
        libc::S_IFIFO => FileType::NamedPipe,
        libc::S_IFSOCK => FileType::Socket,
        libc::S_IFCHR => FileType::CharDevice,
        libc::S_IFBLK => FileType::BlockDevice,
        _ => FileType::RegularFile,
    }
}

pub(super) fn attr(node: u64, attributes: &Attributes) -> FileAttr {
    let time = |(seconds, nanoseconds): (i64, u32)| match u64::try_from(seconds) {
        Ok(seconds) => UNIX_EPOCH + Duration::new(seconds, nanoseconds),
        Err(_) => UNIX_EPOCH - Duration::from_secs(seconds.unsigned_abs()) + Duration::new(0, nanoseconds),
    };
    let [accessed, modified, changed] = attributes.times;
    FileAttr {
        ino: INodeNo(node),
        size: attributes.size,
        blocks: attributes.blocks,
        atime: time(accessed),
        mtime: time(modified),
        ctime: time(changed),
        crtime: UNIX_EPOCH,
        kind: kind(attributes.mode),
        perm: (attributes.mode & 0o7777) as u16,
        nlink: attributes.links,
        uid: attributes.uid,
        gid: attributes.gid,
        rdev: attributes.device,
        blksize: super::identity::block_bytes(node, attributes),
        flags: 0,
    }
}
