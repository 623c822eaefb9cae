//! The file system with home's folder trees, as the guest's kernel asks for it.
//!
//! No request holds a thread while home is asked: the answer is given by whoever takes home's.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileHandle, Filesystem, FopenFlags, INodeNo, InitFlags, IoctlFlags, KernelConfig,
    LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, StatxMask,
    TimeOrNow, WriteFlags,
};

use super::answers::{answer, attr, attributes_are, created, data, entry_is, find, found, kind, look, made, remove, some, time, ttl};
use super::attributes;
use super::guest::{Delivery, Guest};
use super::listing::{self, Item, read_plus, read_then};
use super::mount_points;
use super::names::{Known, Moment, NO_NAME, ROOT, Shown};
use super::opens;
use super::writes::{self, RangeCopy};
use crate::holder::long_writes::Piece;
use crate::holder::order::Target;
use crate::holder::shared::Patience;
use crate::holder::shared_descriptors::delegation::{Key, wait_for};
use crate::holder::shared_descriptors::filesystem::{FOREVER, MAX_BACKGROUND, lock_of, process_of, tell_holder};
use crate::lock;
use crate::protocol::{CHUNK_BYTES, Lock};
use crate::sys::GET_HANDLE;
use crate::trees::nameless::NEXT_TMPFILE;
use crate::trees::protocol::{Attributes, Call, Changes, New, REOPENS, Reference, Value};

/// What this kernel offers of these makes it faster, or exact.
const WANTED: [InitFlags; 10] = [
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
];

pub(crate) struct TreeSystem(pub(crate) Arc<Guest>);

impl TreeSystem {
    /// Each request that changes something begins with this.
    fn before_change(&self, request: &Request) {
        self.0.shared().before_change(request.pid(), Target::Trees);
    }

    /// Makes a call whose success has no result.
    fn just(&self, request: &Request, call: Call, reply: ReplyEmpty) {
        self.0.call(self.0.user(request), call, |_, _, result| answer(reply, result));
    }

    /// Whether the user may do this (R_OK, W_OK, X_OK) with a file.
    fn check(&self, request: &Request, node: u64, mask: u32, delivery: Delivery, then: impl FnOnce(Result<Value, Errno>) + Send + 'static) {
        let (user, shown) = (self.0.user(request), lock(&self.0.names).shown(node));
        // An access list does not concern the owner. Of others home knows more.
        let is_owners = |shown: Shown| shown.attributes.uid == user.uid && shown.attributes.mode >> 6 & mask == mask;
        if node == ROOT || mask == 0 || shown.is_some_and(is_owners) {
            return then(Ok(Value::Nothing));
        }
        match self.0.place(node, None) {
            Ok(file) => self.0.call_with(delivery, user, Call::Access { file, mask }, |_, _, result| then(result)),
            Err(error) => then(Err(error)),
        }
    }

    /// Makes something with a new name.
    fn make(&self, request: &Request, parent: INodeNo, name: &OsStr, new: New, umask: u32, reply: ReplyEntry) {
        self.before_change(request);
        let entry = some!(self.0.entry(parent.0, name.as_bytes()), reply);
        let name = entry.name.clone();
        self.0.change(self.0.user(request), vec![parent.0], Call::Make { entry, new, umask }, move |guest, moment, result| {
            made(guest, (parent.0, &name), moment, result, reply);
        });
    }
}

impl Filesystem for TreeSystem {
    fn init(&mut self, _request: &Request, config: &mut KernelConfig) -> io::Result<()> {
        for wanted in WANTED {
            let _ = config.add_capabilities(wanted);
        }
        self.0.invalidator.asks_again.store(config.add_capabilities(InitFlags::FUSE_HAS_EXPIRE_ONLY).is_ok(), Ordering::Relaxed);
        self.0.maps_uncached.store(config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok(), Ordering::Relaxed);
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
                entry_is(guest, tid, (ROOT, &folder), moment, result, reply);
            });
        }
        let known = find(&self.0, user, parent.0, &name);
        match known {
            Known::AskFolder => {
                let then = move |guest: &Arc<Guest>, _| match find(guest, user, parent.0, &name) {
                    Known::AskFolder | Known::AskName => look(guest, (user, tid), parent.0, name, reply),
                    known => found(guest, tid, (parent.0, &name), known, reply),
                };
                listing::learn_then(&self.0, user, parent.0, Box::new(then));
            }
            Known::AskName => look(&self.0, (user, tid), parent.0, name, reply),
            known => found(&self.0, tid, (parent.0, &name), known, reply),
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
        self.before_change(request);
        let file = some!(self.0.place(node.0, None), reply);
        let entry = some!(self.0.entry(parent.0, name.as_bytes()), reply);
        let name = entry.name.clone();
        self.0.change(self.0.user(request), vec![node.0, parent.0], Call::Link { file, entry }, move |guest, moment, result| {
            made(guest, (parent.0, &name), moment, result, reply);
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.before_change(request);
        remove(&self.0, request, parent, name, false, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.before_change(request);
        remove(&self.0, request, parent, name, true, reply);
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
        self.before_change(request);
        let from = some!(self.0.entry(parent.0, name.as_bytes()), reply);
        let to = some!(self.0.entry(new_parent.0, new_name.as_bytes()), reply);
        let (old, new) = (from.name.clone(), to.name.clone());
        let exchanges = flags.contains(RenameFlags::RENAME_EXCHANGE);
        let mut names = lock(&self.0.names);
        // Before the call: a report of the new name can overtake its answer.
        names.leases.rename([(parent.0, &old), (new_parent.0, &new)]);
        let replaced = names.named(new_parent.0, &new);
        let nodes = [Some(parent.0), names.named(parent.0, &old), Some(new_parent.0), replaced];
        drop(names);
        let (nodes, user) = (nodes.into_iter().flatten().collect(), self.0.user(request));
        self.0.before_unlink(replaced, move |guest| {
            guest.change(user, nodes, Call::Rename { from, to, flags: flags.bits() }, move |guest, moment, result| {
                if result.is_ok() {
                    lock(&guest.names).rename((parent.0, &old), (new_parent.0, &new), moment, exchanges);
                }
                answer(reply, result);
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
        self.before_change(request);
        let (guest, user) = (self.0.clone(), self.0.user(request));
        let set = move |allowed: Result<Value, Errno>| {
            some!(allowed, reply);
            if let Some(attributes) = guest.set_behind(node.0, user, &changes) {
                return reply.attr(&Duration::ZERO, &attr(node.0, &attributes));
            }
            let file = some!(guest.place(node.0, handle.map(|handle| handle.0)), reply);
            let is_about_rights = mode.is_some() || uid.is_some() || gid.is_some();
            guest.change(user, vec![node.0], Call::Set { file, changes }, move |guest, moment, result| {
                if matches!(&result, Ok(Value::Attributes(now)) if is_about_rights && now.mode & (libc::S_IFMT | libc::S_IXUSR) == libc::S_IFDIR) {
                    return guest.close_folder(node.0, move |guest| attributes_are(guest, node.0, moment, result, reply));
                }
                attributes_are(guest, node.0, moment, result, reply);
                if is_about_rights {
                    guest.reopen_folder(node.0);
                }
            });
        };
        // A later write-back would change the time again. During a truncation the kernel writes nothing back.
        if modified.is_some() && size.is_none() {
            return self.0.write_back_then(node.0, || set(Ok(Value::Nothing)));
        }
        // truncate(2) needs write permission, also if home uses a descriptor that the guest has opened for writing before.
        let is_by_path = size.is_some() && handle.is_none();
        // The kernel writes nothing back meanwhile, so it may be unable to drop the file.
        self.check(request, node.0, if is_by_path { libc::W_OK.cast_unsigned() } else { 0 }, Delivery::AtOnce, set);
    }

    fn access(&self, request: &Request, node: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        self.check(request, node.0, mask.bits().cast_unsigned(), Delivery::InOrder { read: None }, |result| answer(reply, result));
    }

    fn getxattr(&self, request: &Request, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        attributes::get(&self.0, self.0.user(request), node.0, name, size, reply);
    }

    fn listxattr(&self, request: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        attributes::list(&self.0, self.0.user(request), node.0, size, reply);
    }

    fn setxattr(&self, request: &Request, node: INodeNo, name: &OsStr, value: &[u8], flags: i32, _position: u32, reply: ReplyEmpty) {
        if name == mount_points::ATTRIBUTE && request.pid() == 1 {
            return answer(reply, self.0.mount_points.declare(node.0, value).map(|()| Value::Nothing));
        }
        if name == NEXT_TMPFILE && request.pid() == 1 {
            let reference = some!(Reference::from_bytes(value).ok().filter(|_| self.0.home_can(REOPENS)).ok_or(Errno::EINVAL), reply);
            *lock(&self.0.next_tmpfile) = Some(reference);
            return reply.ok();
        }
        self.before_change(request);
        attributes::set(&self.0, self.0.user(request), node.0, name, Some((value, flags)), reply);
    }

    fn removexattr(&self, request: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.before_change(request);
        attributes::set(&self.0, self.0.user(request), node.0, name, None, reply);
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
        if flags.0 & libc::O_TRUNC != 0 {
            self.before_change(request);
        }
        opens::open(&self.0, (self.0.user(request), request.pid()), node.0, flags.0, reply);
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
        self.before_change(request);
        let (entry, handle) = (some!(self.0.entry(parent.0, name.as_bytes()), reply), self.0.new_handle());
        let name = entry.name.clone();
        // It may be there already.
        let nodes = lock(&self.0.names).named(parent.0, &name).into_iter().chain([parent.0]).collect();
        let (call, user) = (Call::Create { entry, flags, mode, umask, handle }, self.0.user(request));
        self.0.change(user, nodes, call, move |guest, moment, result| {
            created(guest, (parent.0, &name), (handle, user, flags), moment, result, reply)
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
        let reference = lock(&self.0.next_tmpfile).take_if(|_| request.pid() == 1);
        let (folder, handle, user) = (some!(self.0.place(parent.0, None), reply), self.0.new_handle(), self.0.user(request));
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
        if let Some(bytes) = self.0.take_contents((node.0, handle.0), offset, size) {
            return reply.data(&bytes);
        }
        let (guest, user) = (self.0.clone(), self.0.user(request));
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
        let piece = Piece { tid: request.pid(), handle: handle.0, offset, bytes };
        if write_flags.contains(WriteFlags::FUSE_WRITE_CACHE) {
            writes::write_through(&self.0, self.0.user(request), node.0, piece, (Some(offset), bytes.to_vec()), true, reply);
        } else {
            self.before_change(request);
            writes::write(&self.0, request, node.0, piece, flags.0, reply);
        }
    }

    fn flush(&self, request: &Request, node: INodeNo, handle: FileHandle, _owner: LockOwner, reply: ReplyEmpty) {
        let (guest, user, tid) = (self.0.clone(), self.0.user(request), request.pid());
        // Its locks may end with this, and may guard any file.
        let shared = self.0.shared();
        if self.0.has_lock(node.0) {
            shared.outputs.finish_all();
        }
        let may_unlock = || {
            self.0.has_lock(node.0) || shared.delegations.is_held(Key::InTree(node.0)) || shared.may_have_locked(node.0, || process_of(tid))
        };
        if shared.is_running() && may_unlock() {
            self.0.keeps_open(handle.0);
            shared.home.await_output(Some(tid));
        }
        let last = lock(&self.0.behind).last_of(|other| other == node.0);
        self.0.store_then(last, move || {
            let error = lock(&guest.behind).error_at_close(handle.0);
            guest.may_close(node.0, handle.0);
            guest.unlock_then(user, (node.0, handle.0), tid, move || match error {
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
        opens::release(&self.0, self.0.user(request), node.0, handle.0);
        reply.ok();
    }

    fn fsync(&self, request: &Request, node: INodeNo, handle: FileHandle, data_only: bool, reply: ReplyEmpty) {
        // By the shim, which is not among the guest's processes, before a hop: it only wants what is in mappings to be written, and that is done.
        if request.pid() == 0 {
            return reply.ok();
        }
        let file = some!(self.0.place(node.0, Some(handle.0)), reply);
        self.0.call(self.0.user(request), Call::Sync { file, data_only }, move |guest, _, result| {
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
        let (guest, user) = (self.0.clone(), self.0.user(request));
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
        self.before_change(request);
        self.0.spend(length);
        let call = Call::Allocate { handle: handle.0, mode: mode.cast_unsigned(), offset, bytes: length };
        self.0.change(self.0.user(request), vec![node.0], call, |_, _, result| answer(reply, result));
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
        self.before_change(request);
        let (guest, user) = (self.0.clone(), self.0.user(request));
        let copy = RangeCopy { user, node: to.0, from: (from_handle.0, from_offset), to: (to_handle.0, to_offset), bytes: length };
        self.0.when_open(from_handle.0, move || copy.resume(&guest, 0, reply));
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
        let Some(lock) = lock_of(request, process_of(request.pid()), (start, end), kind) else { return reply.error(Errno::ENOLCK) };
        self.0.revoke_deferral(node.0);
        let shared = self.0.shared();
        let tell = move |result| shared.reveal(move || tell_holder(reply, (start, end), result));
        match self.0.served_for(node.0, &Lock { kind: libc::F_UNLCK as i16, ..lock }) {
            Some(file) => self.0.shared().test_lock_then(file, lock, tell),
            None => self.0.test_lock_then(self.0.user(request), (node.0, handle.0), lock, tell),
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
        let process = process_of(request.pid());
        let Some(lock) = lock_of(request, process, (start, end), kind) else { return reply.error(Errno::ENOLCK) };
        let patience = (sleep || self.0.is_fetched_for(node.0, kind)).then(|| Patience { tid: request.pid(), events: None });
        self.0.revoke_deferral(node.0);
        self.0.shared().outputs.finish_all();
        self.0.keeps_open(handle.0);
        let shared = self.0.shared();
        shared.before_lock(Key::InTree(node.0), request.pid());
        let tell = move |result: Result<(), Errno>| shared.reveal(move || answer(reply, result.map(|()| Value::Nothing)));
        if let Some(file) = self.0.served_for(node.0, &lock) {
            let shared = &self.0.shared();
            shared.flush_writes();
            shared.locks(file, process);
            if kind != libc::F_UNLCK {
                return shared.lock_then(file, process, lock, patience, |result| tell(result.map(drop).map_err(Errno::from_i32)));
            }
            // Locks that the served description does not permit are in the tree.
            wait_for(|done| shared.lock_then(file, process, lock, None, move |_| done()));
        }
        self.0.lock_then((self.0.user(request), process), (node.0, handle.0), lock, patience, tell);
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
        self.check(request, node.0, rustix::fs::Access::READ_OK.bits(), Delivery::InOrder { read: None }, move |result| {
            some!(result, reply);
            let handle = guest.new_handle();
            lock(&guest.listings).insert(handle, listing::Reading::new(node.0));
            reply.opened(FileHandle(handle), FopenFlags::empty());
        });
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
