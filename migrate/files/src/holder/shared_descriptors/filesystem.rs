//! The file system: what the kernel asks for becomes questions to home.
//!
//! A request is worked on by the thread that took it, which waits for home's answer. Where the guest has to wait for somebody (a pipe, a lock), a thread of
//! its own does that: the others must never run out.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, IoctlFlags, KernelConfig, LockOwner,
    OpenFlags, PollEvents, PollFlags, PollNotifier, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyPoll, ReplyStatfs, ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};

use super::delegation::{Key, LockCall};
use super::handles::{Bound, node_of};
use super::{attributes, seek, writes};
use crate::holder::call::Call;
use crate::holder::long_writes::Piece;
use crate::holder::order::Target;
use crate::holder::order::barrier::Lane;
use crate::holder::server::Shown;
use crate::holder::shared::{Patience, Shared};
use crate::lock;
use crate::protocol::{CHUNK_BYTES, Done, Jump, Lock, Place, Stat, UserCall, What};
use crate::trees::protocol::{Call as TreeCall, Changes, Space, User};
use crate::trees::{time, user_of};

/// Names and their files never change; what fstat(2) says does, and is never kept.
pub(crate) const FOREVER: Duration = Duration::from_secs(1 << 20);
/// Pages that are read ahead, in requests.
pub(crate) const MAX_BACKGROUND: u16 = 1024;
/// Home's own files may be on an overlay.
const MAX_STACK_DEPTH: u32 = 2;
/// The answer to an fsync(2) by which the agent makes a description known: no real one ends so.
pub(crate) const MET: i32 = libc::ENOTUNIQ;

/// The kernel's side of it.
pub(crate) struct FileSystem(pub(crate) Arc<Shared>);

impl Filesystem for FileSystem {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let locks = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS;
        config.add_capabilities(locks).map_err(|_| io::Error::other("this kernel's FUSE cannot forward locks"))?;
        // What waits for its turn in the kernel would wait for ever if this process were killed.
        let _ = config.set_max_background(MAX_BACKGROUND);
        if self.0.is_at_home {
            // Each read from the page cache then begins with a GETATTR.
            config
                .add_capabilities(InitFlags::FUSE_AUTO_INVAL_DATA)
                .map_err(|_| io::Error::other("this kernel's FUSE cannot revalidate reads"))?;
            if config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok() {
                let _ = config.set_max_stack_depth(MAX_STACK_DEPTH);
            }
        }
        config
            .set_max_write(CHUNK_BYTES)
            .map(drop)
            .map_err(|_| io::Error::other("this kernel's FUSE does not support the required write size"))
    }

    fn lookup(&self, _request: &Request, _parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let file = |node: u16| self.0.files().iter().find(|file| file.node == node);
        let node = name.to_str().and_then(node_of).and_then(file).map(|file| INodeNo(file.inode));
        match node.ok_or(Errno::ENOENT).and_then(|node| self.0.attributes(node)) {
            Ok(attributes) => reply.entry_with_ttls(&Duration::ZERO, &FOREVER, &attributes, Generation(0)),
            Err(error) => reply.error(error),
        }
    }

    fn getattr(&self, request: &Request, node: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        let (shared, is_for_task) = (self.0.clone(), self.0.invalidator.has_thread(request.pid()));
        let answer = move || match shared.attributes(node) {
            Ok(attributes) if is_for_task => reply.attr(&Duration::ZERO, &attributes),
            Ok(attributes) => shared.reveal(move || reply.attr(&Duration::ZERO, &attributes)),
            Err(error) => reply.error(error),
        };
        // A guest at home learns of changes by locks and files that this server does not see. So each read or seek, which names its handle, checks the cache.
        let is_cached = || self.0.shown(node).is_some_and(|file| self.0.cache.has(file.node));
        if self.0.is_at_home && handle.is_some() && self.0.is_running() && is_cached() {
            let waiters = self.0.waiters.clone();
            self.0.refresh_files_then(move || waiters.take(answer));
        } else {
            answer();
        }
    }

    fn setattr(
        &self,
        request: &Request,
        node: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        atime: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        handle: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _flags: Option<fuser::BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        self.before_change(request, node);
        let result = match (size, handle) {
            (Some(bytes), Some(handle)) => self.0.with(handle, |bound| bound.file).and_then(|file| {
                if self.0.is_input(file) {
                    return self.set(user_of(request), node, Changes { size, ..Changes::default() });
                }
                self.change(file, &What::Truncate { bytes })?;
                self.0.attributes(node)
            }),
            // A pipe ignores `O_TRUNC`.
            (Some(0), None) if self.0.shown(node).is_some_and(|shown| shown.stream) => self.0.attributes(node),
            _ => self.set(user_of(request), node, Changes { mode, uid, gid, size, accessed: atime.map(time), modified: mtime.map(time) }),
        };
        match result {
            Ok(attributes) => reply.attr(&Duration::ZERO, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, request: &Request, node: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let Some(shown) = self.0.shown(node) else { return reply.error(Errno::ENOENT) };
        let wanted = flags.0 & libc::O_ACCMODE;
        let fits = |file: &&Shown| file.node == shown.node && (file.access == wanted || file.access == libc::O_RDWR);
        let allowed = self.0.files().iter().filter(fits).map(|file| file.file).min_by_key(|file| !self.0.is_open(*file));
        let backing = self.0.backing(shown, |file| reply.open_backing(file));
        let is_read_only = self.0.files().iter().all(|file| file.node != shown.node || file.access == libc::O_RDONLY);
        if self.0.is_running() && allowed.is_none() && !shown.stream {
            // The kernel would open a backing file as root. And it would truncate a file that the guest then cannot write.
            let needs_permission = backing.is_some() || is_read_only;
            // CRIU reads the beginning of each output, whatever the guest's user may do.
            let user = Some(user_of(request)).filter(|user| needs_permission || user.uid != 0);
            match user.and_then(|user| self.0.ask_as(user, self.0.open_description(&shown), UserCall::Reopen(wanted))) {
                Some(Err(error)) => return reply.error(Errno::from_i32(error)),
                None if needs_permission => return reply.error(Errno::EACCES),
                _ => {}
            }
        }
        // By the guest itself, through /proc/self/fd.
        let bound = self.0.is_running().then(|| Bound::new(allowed.unwrap_or(shown.file), true, None));
        let handle = FileHandle(self.0.handles.add(shown.node, bound));
        if let Some(backing) = backing {
            // With direct I/O only mmap(2) uses the backing file (the kernel's fs/fuse/iomode.c).
            let way = if shown.cached { FopenFlags::empty() } else { FopenFlags::FOPEN_DIRECT_IO };
            return reply.opened_passthrough(handle, way, &backing);
        }
        // Programs go back in a file that they can go back in, and take what they need from a pipe.
        // It has no position, either, for which those who share the description would wait for each other.
        let stream = if shown.stream { FopenFlags::FOPEN_STREAM } else { FopenFlags::empty() };
        let way = if shown.cached { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::FOPEN_DIRECT_IO };
        reply.opened(handle, way | stream);
    }

    fn read(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Without an owner the kernel fills its cache, and the thread may not wait for that.
        let (file, at) = match self.0.place(owner.map(|_| request.pid()), handle, offset, false, flags) {
            Ok(place) => place,
            Err(error) => return reply.error(error),
        };
        if self.0.is_output(file) {
            // The guest has reopened it with more access. CRIU does so, too: it maps the beginning to see whether the file is a program, and an
            // error would end it.
            return match self.0.ask_as(user_of(request), file, UserCall::Read { offset, bytes: size }) {
                Some(Ok(Done::Bytes(bytes))) if owner.is_some() || !bytes.is_empty() => reply.data(&bytes),
                _ if owner.is_none() && user_of(request).uid == 0 => reply.data(&vec![0; size as usize]),
                Some(Ok(_)) => reply.data(&[]),
                result => reply.error(result.and_then(Result::err).map_or(Errno::EBADF, Errno::from_i32)),
            };
        }
        let is_cached = self.0.is_cached(file);
        if is_cached && size > CHUNK_BYTES {
            // The mount does not allow it; less than that would be taken for the end of the file.
            return reply.error(Errno::EIO);
        }
        // The kernel splits a large read, which must not wait once it has data.
        let patience = if is_cached || offset > 0 && self.0.is_stream(file) { None } else { patience(request, flags, libc::POLLIN) };
        let what = What::Read { at, bytes: size.min(CHUNK_BYTES) };
        let all = self.0.clone();
        self.0.ask_or_wait(file, what, patience, move |shared, result| match result {
            Err(libc::EAGAIN) => {
                shared.notify_later(handle, file, libc::POLLIN);
                reply.error(Errno::EAGAIN);
            }
            Ok(Done::Bytes(bytes)) => {
                if flags.0 & libc::O_NONBLOCK != 0 && (1..size as usize).contains(&bytes.len()) {
                    shared.notify_later(handle, file, libc::POLLIN);
                }
                if matches!(at, Place::Here(_)) {
                    let _ = shared.with(handle, |bound| bound.went_on(offset, bytes.len() as u64));
                }
                if shared.is_stream(file) {
                    // Whoever wrote it may have changed a file before.
                    return all.clone().refresh_then(move || all.reveal(move || reply.data(&bytes)));
                }
                shared.invalidator.reveal(owner.is_none().then_some(Lane::Description(node.0)), Box::new(move || reply.data(&bytes)));
            }
            Ok(_) => reply.error(Errno::EIO),
            Err(error) => reply.error(Errno::from_i32(error)),
        });
    }

    fn write(
        &self,
        request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        writes::write(&self.0, request, Piece { tid: request.pid(), handle: handle.0, offset, bytes: data }, flags, reply);
    }

    fn getxattr(&self, request: &Request, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        attributes::get(&self.0, user_of(request), node, name.as_bytes(), size, reply);
    }

    fn listxattr(&self, request: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        attributes::list(&self.0, user_of(request), node, size, reply);
    }

    fn setxattr(&self, request: &Request, node: INodeNo, name: &OsStr, value: &[u8], flags: i32, _position: u32, reply: ReplyEmpty) {
        self.before_change(request, node);
        answer(reply, attributes::set(&self.0, user_of(request), node, name.as_bytes(), Some(value), flags));
    }

    fn removexattr(&self, request: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.before_change(request, node);
        answer(reply, attributes::set(&self.0, user_of(request), node, name.as_bytes(), None, 0));
    }

    fn flush(&self, request: &Request, _node: INodeNo, handle: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        // The agent closes its copies when it ends: with it all ends, and home may be lost.
        let Some(handle) = self.0.handles.get(handle.0).filter(|_| request.pid() != 1 && self.0.is_running()) else { return reply.ok() };
        if lock(&handle.bound).as_ref().is_some_and(|bound| bound.updater == Some(request.pid())) {
            return reply.ok();
        }
        if self.0.has_been_locked(handle.node) {
            self.0.home.await_output(Some(request.pid()));
        }
        let (shared, process) = (self.0.clone(), process_of(request.pid()));
        self.0.delegations.route(Key::Served(handle.node), LockCall::Close, move |ticket| {
            shared.closed(&handle, process);
            drop(ticket);
            let file = lock(&handle.bound).as_ref().map(|bound| bound.file);
            match file.and_then(|file| shared.outputs.error(file)) {
                Some(error) => reply.error(Errno::from_i32(error)),
                None => reply.ok(),
            }
        });
    }

    fn release(
        &self,
        _request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.0.handles.remove(handle.0);
        self.0.long_writes.release(handle.0);
        reply.ok();
    }

    fn fsync(&self, _request: &Request, _node: INodeNo, handle: FileHandle, data_only: bool, reply: ReplyEmpty) {
        let expected = self.0.expected();
        if let (Some(expected), Some(handle)) = (expected, self.0.handles.get(handle.0)) {
            // It is known already if a second descriptor leads to it.
            lock(&handle.bound).get_or_insert(expected);
            return reply.error(Errno::from_i32(MET));
        }
        let result = self.0.with(handle, |bound| bound.file).and_then(|file| {
            let done = self.0.ask(file, &What::Sync { data_only });
            self.0.outputs.error(file).map_or(done, Err).map_err(Errno::from_i32)
        });
        answer(reply, result);
    }

    fn fallocate(&self, request: &Request, node: INodeNo, handle: FileHandle, offset: u64, bytes: u64, mode: i32, reply: ReplyEmpty) {
        self.before_change(request, node);
        self.0.home.rooms.spend(bytes);
        let allocate = What::Allocate { mode: mode.cast_unsigned(), offset, bytes };
        answer(reply, self.0.with(handle, |bound| bound.file).and_then(|file| self.change(file, &allocate)));
    }

    fn statfs(&self, _request: &Request, node: INodeNo, reply: ReplyStatfs) {
        // Before the guest runs it is CRIU that asks, which needs only the type.
        let shown = self.0.shown(node).filter(|_| self.0.is_running());
        match shown.map(|shown| self.0.home.ask(self.0.open_description(&shown), &What::Space)) {
            Some(Ok(Done::Space(space))) => tell_space(reply, &space),
            _ => tell_space(reply, &Space { block_sizes: (4096, 4096), name_bytes: 255, ..Space::default() }),
        }
    }

    fn getlk(
        &self,
        request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        _pid: u32,
        reply: ReplyLock,
    ) {
        let Some(lock) = lock_of(request, process_of(request.pid()), (start, end), kind) else { return reply.error(Errno::ENOLCK) };
        let file = match self.0.with(handle, |bound| bound.file) {
            Ok(file) => file,
            Err(error) => return reply.error(error),
        };
        let shared = self.0.clone();
        self.0.test_lock_then(file, lock, move |result| shared.reveal(move || tell_holder(reply, (start, end), result)));
    }

    fn setlk(
        &self,
        request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        _pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let process = process_of(request.pid());
        let Some(lock) = lock_of(request, process, (start, end), kind) else { return reply.error(Errno::ENOLCK) };
        let file = match self.0.with(handle, |bound| bound.file) {
            Ok(file) => file,
            Err(error) => return reply.error(error),
        };
        self.0.before_lock(Key::Served(self.0.node_of(file)), request.pid());
        self.0.flush_writes();
        self.0.locks(file, process);
        let patience = sleep.then(|| Patience { tid: request.pid(), events: None });
        let shared = self.0.clone();
        self.0.lock_then(file, process, lock, patience, move |result| match result {
            Ok(_) if lock.releases_all() => shared.unlocked(file, process, || reply.ok()),
            result => shared.reveal(move || answer(reply, result.map_err(Errno::from_i32))),
        });
    }

    fn ioctl(
        &self,
        _request: &Request,
        _node: INodeNo,
        _handle: FileHandle,
        _flags: IoctlFlags,
        _command: u32,
        _data: &[u8],
        _size: u32,
        reply: ReplyIoctl,
    ) {
        reply.error(Errno::ENOTTY);
    }

    fn poll(
        &self,
        _request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        notifier: PollNotifier,
        events: PollEvents,
        flags: PollFlags,
        reply: ReplyPoll,
    ) {
        let file = match self.0.with(handle, |bound| bound.file) {
            Ok(file) => file,
            Err(error) => return reply.error(error),
        };
        if !self.0.is_stream(file) {
            return reply.poll(PollEvents::POLLIN | PollEvents::POLLRDNORM | PollEvents::POLLOUT | PollEvents::POLLWRNORM);
        }
        let notifies = flags.contains(PollFlags::FUSE_POLL_SCHEDULE_NOTIFY);
        if let Some(handle) = self.0.handles.get(handle.0).filter(|_| notifies) {
            *lock(&handle.notifier) = Some(notifier);
        }
        match self.0.home.ask(file, &What::Poll) {
            Ok(Done::Events(now)) => {
                let now = PollEvents::from_bits_truncate(u32::from(now.cast_unsigned()));
                let always = PollEvents::POLLERR | PollEvents::POLLHUP;
                // An edge-triggered epoll waits for one direction while the other is ready.
                let missing = (events - now) & (PollEvents::POLLIN | PollEvents::POLLOUT);
                if notifies && !now.intersects(always) && !(missing.is_empty() && now.intersects(events)) {
                    self.0.notify_later(handle, file, (events - now).bits() as i16);
                }
                self.0.reveal(move || reply.poll(now));
            }
            Ok(_) => reply.error(Errno::EIO),
            Err(error) => reply.error(Errno::from_i32(error)),
        }
    }

    fn lseek(&self, request: &Request, _node: INodeNo, handle: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let find = What::Find { offset: offset.max(0).cast_unsigned(), hole: whence == libc::SEEK_HOLE };
        let result = match seek::decode(offset) {
            Some(call) => self.seek_at_home(handle, request.pid(), call),
            None => self.0.with(handle, |bound| bound.file).and_then(|file| self.0.ask(file, &find).map_err(Errno::from_i32)),
        };
        match result {
            Ok(Done::Offset(offset)) => reply.offset(offset.cast_signed()),
            Ok(_) => reply.error(Errno::EIO),
            Err(error) => reply.error(error),
        }
    }
}

impl FileSystem {
    /// Each request that changes attributes or the size begins with this.
    fn before_change(&self, request: &Request, node: INodeNo) {
        self.0.shown(node).into_iter().for_each(|shown| self.0.before_change(request.pid(), Target::Description(shown.file)));
    }

    /// Answers [`seek::seek_at_home`] of the thread `updater`.
    fn seek_at_home(&self, handle: FileHandle, updater: u32, (offset, whence): (i64, i32)) -> Result<Done, Errno> {
        let (file, anew) = self.0.with(handle, |bound| {
            bound.updater = Some(updater);
            (bound.file, bound.anew)
        })?;
        if anew || self.0.is_stream(file) || self.0.is_cached(file) {
            return Err(Errno::ENXIO);
        }
        self.0.catch_up(self.0.handles.get(handle.0).as_ref().ok_or(Errno::EBADF)?);
        let from = |start: u64| start.checked_add_signed(offset).map(Jump::To).ok_or(Errno::EINVAL);
        let jump = match whence {
            libc::SEEK_SET => from(0)?,
            libc::SEEK_CUR => Jump::By(offset),
            _ => match self.0.ask(file, &What::Stat).map_err(Errno::from_i32)? {
                Done::Stat(stat) => from(stat.bytes)?,
                _ => return Err(Errno::EIO),
            },
        };
        let done = self.0.ask(file, &What::Move(jump)).map_err(Errno::from_i32)?;
        if let Done::Offset(at) = done {
            self.0.with(handle, |bound| bound.follow_home(at))?;
        }
        Ok(done)
    }

    /// Changes attributes with the user's rights at home.
    fn set(&self, user: User, node: INodeNo, changes: Changes) -> Result<FileAttr, Errno> {
        let shown = self.0.shown(node).filter(|shown| !shown.stream && self.0.is_running()).ok_or(Errno::EPERM)?;
        self.change(self.0.open_description(&shown), &What::Tree(user, Box::new(TreeCall::SetServed(changes))))?;
        self.0.attributes(node)
    }

    /// Makes a request that outdates the cached attributes.
    fn change(&self, file: u16, what: &What) -> Result<Done, Errno> {
        self.0.writes(file);
        let result = self.0.ask(file, what);
        self.0.writes(file);
        result.map_err(Errno::from_i32)
    }
}

fn answer(reply: ReplyEmpty, result: Result<Done, Errno>) {
    match result {
        Ok(_) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

/// A call on a file in non-blocking mode does not wait.
pub(super) fn patience(request: &Request, flags: OpenFlags, event: i16) -> Option<Patience> {
    (flags.0 & libc::O_NONBLOCK == 0).then(|| Patience { tid: request.pid(), events: Some(event) })
}

pub(crate) fn tell_space(reply: ReplyStatfs, space: &Space) {
    let ((all, free, usable), (inodes, unused), (block, fragment)) = (space.blocks, space.inodes, space.block_sizes);
    let size = |bytes: u64| u32::try_from(bytes).unwrap_or(4096);
    reply.statfs(all, free, usable, inodes, unused, size(block), size(space.name_bytes), size(fragment));
}

/// Answers a test for a lock on these bytes.
pub(crate) fn tell_holder(reply: ReplyLock, (start, end): (u64, u64), result: Result<Done, i32>) {
    match result {
        Ok(Done::Holder(Some((lock, pid)))) => {
            let end = if lock.length == 0 { i64::MAX } else { lock.start + lock.length - 1 };
            reply.locked(lock.start.cast_unsigned(), end.cast_unsigned(), lock.kind.into(), pid.cast_unsigned());
        }
        Ok(_) => reply.locked(start, end, libc::F_UNLCK, 0),
        Err(error) => reply.error(Errno::from_i32(error)),
    }
}

pub(crate) fn lock_of(request: &Request, process: i32, (start, end): (u64, u64), kind: i32) -> Option<Lock> {
    let owner = Call::of(request.pid())?.locks(process)?;
    let start = i64::try_from(start).ok()?;
    let length = i64::try_from(end).ok().filter(|end| *end != i64::MAX).map_or(0, |end| end - start + 1);
    Some(Lock { owner, kind: i16::try_from(kind).ok()?, start, length })
}

/// The process of a thread.
pub(crate) fn process_of(tid: u32) -> i32 {
    let status = mosix_sys::procfs::text(tid, "status").unwrap_or_default();
    mosix_sys::procfs::number(&status, "Tgid").unwrap_or(tid.cast_signed())
}

pub(crate) fn attributes(node: INodeNo, kind: FileType, stat: &Stat) -> FileAttr {
    let time = |(seconds, nanoseconds): (i64, u32)| UNIX_EPOCH + Duration::new(seconds.max(0).unsigned_abs(), nanoseconds);
    let [atime, mtime, ctime] = stat.times;
    FileAttr {
        ino: node,
        size: stat.bytes,
        blocks: stat.blocks,
        atime: time(atime),
        mtime: time(mtime),
        ctime: time(ctime),
        crtime: UNIX_EPOCH,
        kind,
        perm: (stat.mode & 0o7777) as u16,
        nlink: stat.links,
        uid: stat.uid,
        gid: stat.gid,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}
