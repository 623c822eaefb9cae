//! The file system with home's folder trees, as the guest's kernel asks for it.
//!
//! No request holds a thread while home is asked: the answer is given by whoever takes home's.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags, INodeNo, InitFlags, IoctlFlags, KernelConfig,
    LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, StatxMask,
    TimeOrNow, WriteFlags,
};

use super::answers::{answer, attr, attributes_are, created, data, entry_is, find, found, kind, look, made, remove, some, time, ttl};
use super::attributes;
use super::guest::{Delivery, Guest};
use super::job::Caller;
use super::listing::{self, Item, read_plus, read_then};
use super::metadata;
use super::mount_points;
use super::names::{Known, Moment, NO_NAME, ROOT};
use super::opens;
use super::writes::{self, RangeCopy};
use crate::holder::long_writes::Piece;
use crate::holder::order::Target;
use crate::holder::requests::ToJob;
use crate::holder::shared::Patience;
use crate::holder::shared_descriptors::delegation::Key;
use crate::holder::shared_descriptors::filesystem::{FOREVER, MAX_BACKGROUND, lock_of, tell_holder};
use crate::lock;
use crate::protocol::{CHUNK_BYTES, Lock};
use crate::sys::GET_HANDLE;
use crate::trees::nameless::NEXT_TMPFILE;
use crate::trees::protocol::{Attributes, Call, Changes, New, Reference, Value};

/// Linux 6.8 offers all of these.
const REQUIRED: [InitFlags; 12] = [
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    // Home applies the umask, as a folder's access list may forbid that.
    InitFlags::FUSE_DONT_MASK,
    // Home takes away set-user-ID bits, since it writes as the guest's user.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    // When home ends its watch over a directory, the kernel must not take the names in it for deleted.
    InitFlags::FUSE_HAS_EXPIRE_ONLY,
    // For `MAP_SHARED` on a file that is not cached.
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
];

pub(crate) struct TreeSystem(pub(crate) Arc<Guest>);

impl TreeSystem {
    /// Each request that changes something does so by this: `change` follows the caller's earlier output.
    fn in_order(&self, request: &Request, change: impl FnOnce(&Arc<Guest>, Caller) + Send + 'static) {
        self.in_order_by((self.0.user(request), request.pid()), change);
    }

    fn in_order_by(&self, (user, tid): (Caller, u32), change: impl FnOnce(&Arc<Guest>, Caller) + Send + 'static) {
        let (guest, job) = (self.0.clone(), self.0.job(user.job));
        let shared = job.shared();
        let change = move || {
            shared.before_change(tid, Target::Trees);
            change(&guest, user);
        };
        if job.would_delay_siblings() { job.shared().waiters.take(change) } else { change() }
    }

    /// Whether the request is by PID 1 of its job.
    fn is_by_init(&self, request: &Request) -> bool {
        self.0.job(self.0.user(request).job).thread(request.pid()) == Some(1)
    }

    /// Makes a call whose success has no result.
    fn just(&self, request: &Request, call: Call, reply: ReplyEmpty) {
        self.0.call(self.0.user(request), call, |_, _, result| answer(reply, result));
    }

    /// Makes something with a new name.
    fn make(&self, request: &Request, parent: INodeNo, name: &OsStr, new: New, umask: u32, reply: ReplyEntry) {
        let name = name.as_bytes().to_vec();
        self.in_order(request, move |guest, user| {
            let entry = some!(guest.entry(parent.0, &name), reply);
            guest.change(user, vec![parent.0], Call::Make { entry, new, umask }, move |guest, moment, result| {
                made(guest, (parent.0, &name), moment, result, reply);
            });
        });
    }
}

impl Filesystem for TreeSystem {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        for flag in REQUIRED {
            config.add_capabilities(flag).map_err(|lacking| io::Error::other(format!("this kernel's FUSE lacks {lacking:?}")))?;
        }
        let _ = config.set_max_background(MAX_BACKGROUND);
        config
            .set_max_write(CHUNK_BYTES)
            .map(drop)
            .map_err(|_| io::Error::other("this kernel's FUSE does not support the required write size"))
    }

    // --- names -----------------------------------------------------------------------------------------------------------

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (user, tid, name) = (self.0.user(request), request.pid(), name.as_bytes().to_vec());
        if parent.0 == ROOT {
            // The agent asks for the trees by their numbers, and mounts them where they belong.
            let number = std::str::from_utf8(&name).ok().and_then(|name| name.parse::<usize>().ok());
            let Some(folder) = number.and_then(|number| self.0.folders.get(number)).cloned() else { return reply.error(Errno::ENOENT) };
            let folder = folder.into_bytes();
            return self.0.call(user, Call::Root(folder.clone()), move |guest, moment, result| {
                entry_is(guest, (user, tid), (ROOT, &folder), moment, result, reply);
            });
        }
        let known = find(&self.0, user, parent.0, &name);
        match known {
            Known::AskFolder => {
                let then = move |guest: &Arc<Guest>, _| match find(guest, user, parent.0, &name) {
                    Known::AskFolder | Known::AskName => look(guest, (user, tid), parent.0, name, reply),
                    known => found(guest, (user, tid), (parent.0, &name), known, reply),
                };
                listing::learn_then(&self.0, user, parent.0, Box::new(then));
            }
            Known::AskName => look(&self.0, (user, tid), parent.0, name, reply),
            known => found(&self.0, (user, tid), (parent.0, &name), known, reply),
        }
    }

    fn forget(&self, _request: &Request, node: INodeNo, times: u64) {
        lock(&self.0.names).release(node.0, times);
    }

    fn readlink(&self, request: &Request, node: INodeNo, reply: ReplyData) {
        let file = some!(self.0.place(node.0, None), reply);
        self.0.call(self.0.user(request), Call::ReadLink(file), |_, _, result| data(reply, result));
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        device: u32,
        _owner: Owner,
        reply: ReplyEntry,
    ) {
        self.make(request, parent, name, New::Node { mode, device }, umask, reply);
    }

    fn mkdir(&self, request: &Request, parent: INodeNo, name: &OsStr, mode: u32, umask: u32, _owner: Owner, reply: ReplyEntry) {
        self.make(request, parent, name, New::Folder { mode }, umask, reply);
    }

    fn symlink(&self, request: &Request, parent: INodeNo, name: &OsStr, target: &Path, _owner: Owner, reply: ReplyEntry) {
        self.make(request, parent, name, New::Symlink { target: target.as_os_str().as_bytes().to_vec() }, 0, reply);
    }

    fn link(&self, request: &Request, node: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = name.as_bytes().to_vec();
        self.in_order(request, move |guest, user| {
            let file = some!(guest.place(node.0, None), reply);
            let entry = some!(guest.entry(parent.0, &name), reply);
            guest.change(user, vec![node.0, parent.0], Call::Link { file, entry }, move |guest, moment, result| {
                made(guest, (parent.0, &name), moment, result, reply);
            });
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.in_order(request, move |guest, user| remove(guest, user, parent, &name, false, reply));
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.in_order(request, move |guest, user| remove(guest, user, parent, &name, true, reply));
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (old, new) = (name.as_bytes().to_vec(), new_name.as_bytes().to_vec());
        self.in_order(request, move |guest, user| {
            let from = some!(guest.entry(parent.0, &old), reply);
            let to = some!(guest.entry(new_parent.0, &new), reply);
            let exchanges = flags.contains(RenameFlags::RENAME_EXCHANGE);
            let mut names = lock(&guest.names);
            // Before the call: a report of the new name can overtake its answer.
            names.leases.rename([(parent.0, &old), (new_parent.0, &new)]);
            let replaced = names.named(new_parent.0, &new);
            let nodes = [Some(parent.0), names.named(parent.0, &old), Some(new_parent.0), replaced];
            drop(names);
            let nodes = nodes.into_iter().flatten().collect();
            guest.before_unlink(replaced, move |guest| {
                guest.change(user, nodes, Call::Rename { from, to, flags: flags.bits() }, move |guest, moment, result| {
                    if result.is_ok() {
                        lock(&guest.names).rename((parent.0, &old), (new_parent.0, &new), moment, exchanges);
                    }
                    answer(reply, result);
                });
            });
        });
    }

    // --- attributes ------------------------------------------------------------------------------------------------------

    fn getattr(&self, request: &Request, node: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        if node.0 == ROOT {
            let folder = Attributes { mode: libc::S_IFDIR | 0o555, links: 2, ..Attributes::default() };
            return reply.attr(&FOREVER, &attr(ROOT, &folder));
        }
        let shown = self.0.mount_points.shown(node.0).or_else(|| lock(&self.0.names).shown(node.0));
        if let Some(shown) = shown {
            return reply.attr(&ttl(&self.0, shown.keeps_attributes), &attr(node.0, &shown.attributes));
        }
        let file = some!(self.0.place(node.0, handle.map(|handle| handle.0)), reply);
        if self.0.invalidator.has_thread(request.pid()) {
            // This answer may be newer than pending changes, so it is not kept for the guest.
            return self.0.call_with(Delivery::AtOnce, self.0.user(request), Call::Stat(file), move |guest, moment, result| {
                attributes_are(guest, node.0, Moment { as_of: 0, ..moment }, result, reply)
            });
        }
        self.0.call(self.0.user(request), Call::Stat(file), move |guest, moment, result| {
            attributes_are(guest, node.0, moment, result, reply)
        });
    }

    fn statx(&self, request: &Request, node: INodeNo, handle: Option<FileHandle>, _flags: u32, _mask: StatxMask, reply: ReplyStatx) {
        self.0.statx(self.0.user(request), node.0, handle.map(|handle| handle.0), reply);
    }

    fn setattr(
        &self,
        request: &Request,
        node: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _changed: Option<SystemTime>,
        handle: Option<FileHandle>,
        _created: Option<SystemTime>,
        _checked: Option<SystemTime>,
        _saved: Option<SystemTime>,
        _flags: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let mut changes = Changes { mode, uid, gid, size, accessed: accessed.map(time), modified: modified.map(time) };
        // chown(-1, -1) clears the set-user-ID bit and sets the ctime. FUSE shows it as a request that changes nothing, as it does some writes.
        if changes == Changes::default() && crate::holder::call::Call::of(request.pid()).is_some_and(|call| call.is_chown()) {
            changes.uid = Some(Changes::SAME_OWNER);
        }
        self.in_order(request, move |guest, user| metadata::change(guest, user, (node.0, handle.map(|handle| handle.0)), changes, reply));
    }

    fn access(&self, request: &Request, node: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        metadata::check(&self.0, self.0.user(request), node.0, mask.bits().cast_unsigned(), Delivery::InOrder { read: None }, |result| {
            answer(reply, result)
        });
    }

    fn getxattr(&self, request: &Request, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        attributes::get(&self.0, self.0.user(request), node.0, name, size, reply);
    }

    fn listxattr(&self, request: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        attributes::list(&self.0, self.0.user(request), node.0, size, reply);
    }

    fn setxattr(&self, request: &Request, node: INodeNo, name: &OsStr, value: &[u8], flags: i32, _position: u32, reply: ReplyEmpty) {
        if name == mount_points::ATTRIBUTE && self.is_by_init(request) {
            return answer(reply, self.0.mount_points.declare(node.0, value).map(|()| Value::Nothing));
        }
        if name == NEXT_TMPFILE && self.is_by_init(request) {
            let reference = some!(Reference::from_bytes(value).map_err(|_| Errno::EINVAL), reply);
            *lock(&self.0.job(self.0.user(request).job).next_tmpfile) = Some(reference);
            return reply.ok();
        }
        let (name, value) = (name.to_owned(), value.to_vec());
        self.in_order(request, move |guest, user| attributes::set(guest, user, node.0, &name, Some((&value, flags)), reply));
    }

    fn removexattr(&self, request: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.in_order(request, move |guest, user| attributes::set(guest, user, node.0, &name, None, reply));
    }

    fn statfs(&self, request: &Request, node: INodeNo, reply: ReplyStatfs) {
        let file = some!(self.0.place(node.0, None), reply);
        self.0.call(self.0.user(request), Call::Space(file), |_, _, result| match result {
            Ok(Value::Space(space)) => crate::holder::shared_descriptors::filesystem::tell_space(reply, &space),
            result => reply.error(result.err().unwrap_or(Errno::EIO)),
        });
    }

    // --- open files ------------------------------------------------------------------------------------------------------

    fn open(&self, request: &Request, node: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        let (user, tid) = (self.0.opener(request, node.0), request.pid());
        let open = move |guest: &Arc<Guest>, user| opens::open(guest, (user, tid), node.0, flags.0, reply);
        if flags.0 & libc::O_TRUNC != 0 { self.in_order_by((user, tid), open) } else { open(&self.0, user) }
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        _owner: Owner,
        reply: ReplyCreate,
    ) {
        let name = name.as_bytes().to_vec();
        self.in_order(request, move |guest, user| {
            let (entry, handle) = (some!(guest.entry(parent.0, &name), reply), guest.new_handle());
            // It may be there already.
            let nodes = lock(&guest.names).named(parent.0, &name).into_iter().chain([parent.0]).collect();
            let call = Call::Create { entry, flags, mode, umask, handle };
            guest.change(user, nodes, call, move |guest, moment, result| {
                created(guest, (parent.0, &name), (handle, user, flags), moment, result, reply)
            });
        });
    }

    fn tmpfile(
        &self,
        request: &Request,
        parent: INodeNo,
        mode: u32,
        umask: u32,
        flags: i32,
        _kill_suid_gid: bool,
        _owner: Owner,
        reply: ReplyCreate,
    ) {
        let (folder, handle, user) = (some!(self.0.place(parent.0, None), reply), self.0.new_handle(), self.0.user(request));
        let reference = lock(&self.0.job(user.job).next_tmpfile).take_if(|_| self.is_by_init(request));
        let (call, flags) = match reference {
            Some(reference) => (Call::Reopen { folder, reference, handle }, libc::O_RDONLY),
            None => (Call::Unnamed { folder, flags, mode, umask, handle }, flags),
        };
        self.0.call(user, call, move |guest, moment, result| {
            created(guest, (parent.0, NO_NAME), (handle, user, flags), moment, result, reply)
        });
    }

    fn read(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        if size > CHUNK_BYTES {
            // The mount does not allow it; less than that would be taken for the end of the file.
            return reply.error(Errno::EIO);
        }
        lock(&self.0.names).used(node.0, handle.0);
        if let Some(bytes) = self.0.take_contents((node.0, handle.0), offset, size) {
            return reply.data(&bytes);
        }
        let (guest, user) = (self.0.clone(), self.0.user_with(request, handle.0));
        self.0.when_open(handle.0, move || {
            guest.call(user, Call::Read { handle: handle.0, offset, bytes: size }, |_, _, result| data(reply, result));
        });
    }

    fn write(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        bytes: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (user, tid) = (self.0.user_with(request, handle.0), request.pid());
        lock(&self.0.names).used(node.0, handle.0);
        let (job, piece) = (self.0.job(user.job), Piece { tid, handle: handle.0, offset, bytes });
        if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            writes::write_through(&self.0, user, node.0, piece, (Some(offset), bytes.to_vec()), true, reply);
        } else if job.would_delay_siblings() {
            let bytes = bytes.to_vec();
            self.in_order_by((user, tid), move |guest, user| {
                writes::write(guest, user, node.0, Piece { tid, handle: handle.0, offset, bytes: &bytes }, flags.0, reply);
            });
        } else {
            job.shared().before_change(tid, Target::Trees);
            writes::write(&self.0, user, node.0, piece, flags.0, reply);
        }
    }

    fn flush(&self, request: &Request, node: INodeNo, handle: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        let (guest, user, tid) = (self.0.clone(), self.0.user_with(request, handle.0), request.pid());
        let (job, has_lock) = (self.0.job(user.job), self.0.has_lock(user.job, node.0));
        // Its locks may end with this, and may guard any file.
        if has_lock {
            job.finish_outputs();
        }
        // The file may have been locked when the process left. A node has its inode's number, unless two file systems use that.
        let (shared, has_served_locks) = (job.shared(), job.may_have_locked(node.0, tid));
        if shared.is_running() && (has_lock || has_served_locks || shared.delegations.is_held(Key::InTree(node.0))) {
            self.0.keeps_open(handle.0);
            shared.home.await_output(Some(tid));
        }
        let last = lock(&self.0.behind).last_of(|other| other == node.0);
        self.0.store_then(last, move || {
            let error = lock(&guest.behind).error_at_close(handle.0);
            guest.may_close(user.job, node.0, handle.0);
            guest.unlock_then((user, tid), (node.0, handle.0), has_served_locks, move || match error {
                Some(error) => reply.error(Errno::from_i32(error)),
                None => reply.ok(),
            });
        });
    }

    fn release(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        _flags: OpenFlags,
        _owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        opens::release(&self.0, self.0.user_with(request, handle.0), node.0, handle.0);
        reply.ok();
    }

    fn fsync(&self, request: &Request, node: INodeNo, handle: FileHandle, data_only: bool, reply: ReplyEmpty) {
        // By the shim, which is not among the guest's processes, before a hop: it only wants what is in mappings to be written, and that is done.
        let user = self.0.user_with(request, handle.0);
        if self.0.job(user.job).thread(request.pid()).is_none() {
            return reply.ok();
        }
        let file = some!(self.0.place(node.0, Some(handle.0)), reply);
        self.0.call(user, Call::Sync { file, data_only }, move |guest, _, result| {
            let error = lock(&guest.behind).take_error(handle.0);
            answer(reply, error.map_or(result, |error| Err(Errno::from_i32(error))));
        });
    }

    fn lseek(&self, request: &Request, node: INodeNo, handle: FileHandle, offset: i64, whence: i32, reply: ReplyLseek) {
        let call = Call::Find {
            handle: handle.0,
            offset: some!(u64::try_from(offset).map_err(|_| Errno::ENXIO), reply),
            hole: whence == libc::SEEK_HOLE,
        };
        let (guest, user) = (self.0.clone(), self.0.user_with(request, handle.0));
        let find = move || {
            guest.call(user, call, |_, _, result| match result {
                Ok(Value::Offset(offset)) => reply.offset(offset.cast_signed()),
                result => reply.error(result.err().unwrap_or(Errno::EIO)),
            });
        };
        let guest = self.0.clone();
        self.0.when_open(handle.0, move || guest.write_back_then(node.0, find));
    }

    fn fallocate(&self, request: &Request, node: INodeNo, handle: FileHandle, offset: u64, length: u64, mode: i32, reply: ReplyEmpty) {
        self.in_order_by((self.0.user_with(request, handle.0), request.pid()), move |guest, user| {
            guest.spend(length);
            let call = Call::Allocate { handle: handle.0, mode: mode.cast_unsigned(), offset, bytes: length };
            guest.change(user, vec![node.0], call, |_, _, result| answer(reply, result));
        });
    }

    fn copy_file_range(
        &self,
        request: &Request,
        _from: INodeNo,
        from_handle: FileHandle,
        from_offset: u64,
        to: INodeNo,
        to_handle: FileHandle,
        to_offset: u64,
        length: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        self.in_order_by((self.0.user_with(request, to_handle.0), request.pid()), move |guest, user| {
            let copy = RangeCopy { user, node: to.0, from: (from_handle.0, from_offset), to: (to_handle.0, to_offset), bytes: length };
            let own = guest.clone();
            guest.when_open(from_handle.0, move || copy.resume(&own, 0, reply));
        });
    }

    fn getlk(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        _pid: u32,
        reply: ReplyLock,
    ) {
        let user = self.0.user_with(request, handle.0);
        let job = self.0.job(user.job);
        let Some(lock) = lock_of(request, job.process(request.pid()), (start, end), kind) else { return reply.error(Errno::ENOLCK) };
        self.0.revoke_deferral(node.0);
        let (shared, asker) = (job.shared(), job.clone());
        let tell = move |result| asker.name_holder(result, move |result| shared.reveal(move || tell_holder(reply, (start, end), result)));
        match self.0.served_for(&job, node.0, &Lock { kind: libc::F_UNLCK as i16, ..lock }) {
            Some(file) => job.ask_then(ToJob::TestLock(file, lock), Box::new(tell)),
            None => self.0.test_lock_then(user, (node.0, handle.0), lock, tell),
        }
    }

    fn setlk(
        &self,
        request: &Request,
        node: INodeNo,
        handle: FileHandle,
        _owner: LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        _pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let (user, tid) = (self.0.user_with(request, handle.0), request.pid());
        let job = self.0.job(user.job);
        let process = job.process(tid);
        let Some(lock) = lock_of(request, process, (start, end), kind) else { return reply.error(Errno::ENOLCK) };
        let patience = (sleep || self.0.is_fetched_for(node.0, kind)).then_some(Patience { tid, events: None });
        self.0.revoke_deferral(node.0);
        job.finish_outputs();
        self.0.keeps_open(handle.0);
        let shared = job.shared();
        shared.before_lock(Key::InTree(node.0), tid);
        let tell = move |result: Result<(), Errno>| shared.reveal(move || answer(reply, result.map(|()| Value::Nothing)));
        if let Some(file) = self.0.served_for(&job, node.0, &lock) {
            if kind != libc::F_UNLCK {
                let request = ToJob::Lock { file, process, lock, waiter: patience.and_then(|_| job.thread(tid)) };
                return job.ask_then(request, Box::new(|result| tell(result.map(drop).map_err(Errno::from_i32))));
            }
            // Locks that the served description does not permit are in the tree.
            let _ = job.ask(ToJob::Lock { file, process, lock, waiter: None });
        }
        self.0.lock_then((user, tid), (node.0, handle.0), lock, patience, tell);
    }

    fn ioctl(
        &self,
        _request: &Request,
        _node: INodeNo,
        handle: FileHandle,
        _flags: IoctlFlags,
        command: u32,
        _data: &[u8],
        _size: u32,
        reply: ReplyIoctl,
    ) {
        if command == GET_HANDLE { reply.ioctl(0, &handle.0.to_ne_bytes()) } else { reply.error(Errno::ENOTTY) }
    }

    // --- folders ---------------------------------------------------------------------------------------------------------

    fn opendir(&self, request: &Request, node: INodeNo, _flags: OpenFlags, reply: ReplyOpen) {
        let guest = self.0.clone();
        metadata::check(
            &self.0,
            self.0.user(request),
            node.0,
            rustix::fs::Access::READ_OK.bits(),
            Delivery::InOrder { read: None },
            move |result| {
                some!(result, reply);
                let handle = guest.new_handle();
                lock(&guest.listings).insert(handle, listing::Reading::new(node.0));
                reply.opened(FileHandle(handle), FopenFlags::empty());
            },
        );
    }

    fn readdir(&self, request: &Request, _node: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        read_then(&self.0, self.0.user(request), handle.0, offset, move |guest, result| {
            for Item { named, dots } in some!(result, reply) {
                let node = dots.unwrap_or_else(|| lock(&guest.names).number_of(&named.attributes.inode));
                if reply.add(INodeNo(node), named.next, kind(named.attributes.mode), OsStr::from_bytes(&named.name)) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn readdirplus(&self, request: &Request, node: INodeNo, handle: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        read_plus(&self.0, self.0.user(request), (node.0, handle.0), offset, reply);
    }

    fn releasedir(&self, _request: &Request, _node: INodeNo, handle: FileHandle, _flags: OpenFlags, reply: ReplyEmpty) {
        lock(&self.0.listings).remove(&handle.0);
        reply.ok();
    }

    fn fsyncdir(&self, request: &Request, node: INodeNo, _handle: FileHandle, data_only: bool, reply: ReplyEmpty) {
        let file = some!(self.0.place(node.0, None), reply);
        self.just(request, Call::Sync { file, data_only }, reply);
    }
}
