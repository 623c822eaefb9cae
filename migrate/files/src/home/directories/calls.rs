//! What each [`Call`] does at home.
//!
//! Inodes are found again by descriptors that are kept for those used last, else by their last known path: whoever finds another one there answers ESTALE,
//! and the guest's kernel walks the path anew.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mosix_protocol::agent::Stamp;
use rustix::fs::{
    Access, AtFlags, CWD, FallocateFlags, FileType, Gid, Mode, OFlags, RawDir, RenameFlags, ResolveFlags, SeekFrom, StatxFlags, Timestamps,
    Uid, openat, openat2, statx,
};
use rustix::io::{Errno, Result};
use rustix::process::{Resource, getrlimit};

use super::automounts::{self, open_mounted};
use super::guards::{Claimant, Excludes, unless_guarded};
use super::handles::{self, Handles};
use super::kept::Kept;
use super::rights::{Identity, Rights, assume, assume_root};
use super::service::Held;
use super::syscalls::{
    at, attributes, contents, flags_of, get_attribute, inode, link, list_attributes, look_at, name_of, open_with, opening, read,
    set_attribute, space, time, with_umask, write, write_all,
};
use super::watch::Watch;
use crate::holder::directories::mappings::is_mapped_under_lock;
use crate::home::shared_descriptors::calls::{self, execute};
use crate::home::shared_descriptors::originals::is_local;
use crate::home::shared_descriptors::user_calls;
use crate::lock;
use crate::protocol::{CHUNK_BYTES, Done, Lock, Owner, UserCall, What};
use crate::trees::groups::Groups;
use crate::trees::openers::{Opener, id_of, openers};
use crate::trees::protocol::{
    Attributes, Call, Changes, EXECUTES, Entry, Inode, Listing, MAX_LISTING_BYTES, Named, New, News, Outcome, Place, Reference, Step, User,
    Value,
};

/// Names that a listing may have, whatever their length.
const MAX_NAMES: usize = 1000;
/// Of a name in a listing beside the name itself.
const NAMED_BYTES: usize = 100;

/// The calls of one group on one connection.
#[derive(Debug)]
pub(super) struct Calls {
    cache: Arc<Cache>,
    owner: handles::Owner,
    threads: Vec<i32>,
    groups: Groups,
    /// It is a job of an environment, and has ended.
    has_left: AtomicBool,
    /// Descriptions that stand for processes with record locks, by process and inode.
    lockers: Mutex<BTreeMap<(i32, Inode), Arc<File>>>,
}

/// What home keeps for one cache of a holder. The jobs of an environment share it.
#[derive(Debug)]
struct Cache {
    roots: Vec<(PathBuf, OwnedFd)>,
    rights: Rights,
    watch: Arc<Watch>,
    kept: Mutex<Kept>,
    handles: Handles,
    /// The owner of the handles with a deferred close: the environment, or the only group.
    owner: handles::Owner,
    /// The jobs of an environment.
    jobs: Mutex<Vec<handles::Owner>>,
}

/// A descriptor by which an inode was found.
enum Found {
    Open(Arc<File>),
    Path(Arc<OwnedFd>),
}

impl AsFd for Found {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Open(file) => file.as_fd(),
            Self::Path(path) => path.as_fd(),
        }
    }
}

impl Calls {
    pub(super) fn new(folders: &[PathBuf], rights: Rights, held: Arc<Held>, own: Vec<i32>) -> Self {
        let open = |folder: &PathBuf| Some((folder.clone(), rights.open_directory(folder).ok()?));
        let mut roots: Vec<_> = folders.iter().filter_map(open).collect();
        // The innermost first.
        roots.sort_by_key(|(folder, _)| std::cmp::Reverse(folder.as_os_str().len()));
        let ((groups, kept, handles, jobs), owner) = (Default::default(), Self::register(held, &own));
        let cache = Cache { roots, rights, watch: Arc::new(Watch::new(own.clone())), kept, handles, owner: owner.clone(), jobs };
        Self { cache: Arc::new(cache), owner, threads: own, groups, has_left: false.into(), lockers: Mutex::default() }
    }

    /// Those of a job in this environment, which the `threads` make.
    pub(super) fn join(&self, held: Arc<Held>, threads: Vec<i32>) -> Self {
        let owner = Self::register(held, &threads);
        self.watch().add_threads(&threads);
        lock(&self.cache.jobs).push(owner.clone());
        Self { cache: self.cache.clone(), owner, threads, groups: Groups::default(), has_left: false.into(), lockers: Mutex::default() }
    }

    fn register(held: Arc<Held>, threads: &[i32]) -> handles::Owner {
        let number = held.numbers.fetch_add(1, Ordering::Relaxed);
        held.guards.set_threads(number, Some(threads.to_vec()));
        handles::Owner { held, number }
    }

    pub(super) fn watch(&self) -> &Arc<Watch> {
        &self.cache.watch
    }

    fn is_job(&self) -> bool {
        self.owner != self.cache.owner
    }

    /// Makes a handle with a deferred close the job's own.
    pub(super) fn adopt(&self, handle: u64) {
        self.cache.handles.pass(handle, &self.cache.owner, &self.owner);
    }

    pub(super) fn keep_only(&self, devices: &[u64]) {
        lock(&self.cache.kept).keep_only(devices);
        self.watch().keep_only(devices);
    }

    /// The group may soon run at home, where its stubs' files let it store through mappings.
    pub(super) fn expect_return(&self) {
        if self.is_job() {
            self.watch().repeat_searches();
        }
    }

    pub(super) fn events(&self) -> io::Result<Option<OwnedFd>> {
        self.watch().events().map(|events| events.try_clone_to_owned()).transpose()
    }

    pub(super) fn close(&self) {
        if self.is_job() && !self.has_left.swap(true, Ordering::SeqCst) {
            // A call that is still under way may never be answered, so its change must be reported.
            self.watch().remove_threads(&self.threads);
            lock(&self.cache.jobs).retain(|job| *job != self.owner);
            self.expect_return();
        }
        self.cache.handles.of(&self.owner).into_iter().for_each(|(handle, _)| self.close_one(handle, Watch::release));
        lock(&self.lockers).clear();
        if !self.is_job() {
            *lock(&self.cache.kept) = Kept::default();
            self.watch().close();
        }
        self.end_claims();
    }

    pub(super) fn end_claims(&self) {
        self.owner.held.guards.end(Claimant::Connection(self.owner.number), None);
    }

    /// Those of all files that are open for the guest.
    pub(super) fn descriptors(&self) -> Vec<RawFd> {
        let mut all: Vec<RawFd> = self.cache.handles.of(&self.owner).into_iter().map(|(_, fd)| fd).collect();
        all.extend(lock(&self.lockers).values().map(AsRawFd::as_raw_fd));
        all
    }

    /// Descriptors of deleted files are kept for a moment; a later call closes them.
    pub(super) fn is_lingering(&self) -> bool {
        self.watch().has_retired() || lock(&self.cache.kept).expects_retry()
    }

    pub(super) fn polls(&self) -> bool {
        self.watch().polls()
    }

    fn identity(&self, user: User) -> Identity {
        self.cache.rights.identity(user, self.groups.of(user))
    }

    pub(super) fn logged(&self) -> u64 {
        self.watch().logged()
    }

    pub(super) fn stamp(&self) -> Option<Stamp> {
        Some(Stamp::new(self.owner.number, self.watch().try_newest()?))
    }

    pub(super) fn take_unpushed(&self) -> Option<News> {
        self.watch().take_unpushed()
    }

    /// Changes attributes of a file that is served outside the trees.
    pub(super) fn set_served(&self, user: User, file: File, changes: &Changes) -> std::result::Result<Done, i32> {
        assume(&self.identity(user)).map_err(|error| error.raw_os_error().unwrap_or(libc::EPERM))?;
        self.set(&Found::Open(Arc::new(file)), changes).map(|_| Done::Nothing).map_err(Errno::raw_os_error)
    }

    /// Makes another call on such a file.
    pub(super) fn call_served(&self, user: User, file: &File, call: UserCall) -> std::result::Result<Done, i32> {
        assume(&self.identity(user)).map_err(|error| error.raw_os_error().unwrap_or(libc::EPERM))?;
        user_calls::execute(file, call).map_err(Errno::raw_os_error)
    }

    /// Makes a call on the calling thread, which belongs to this guest.
    pub(super) fn make(&self, user: User, call: Call) -> std::result::Result<Done, i32> {
        if self.has_left.load(Ordering::SeqCst) && call.has_effect() {
            return Err(libc::ESRCH);
        }
        assume(&self.identity(user)).map_err(|error| error.raw_os_error().unwrap_or(libc::EPERM))?;
        match call {
            // Whoever waits for a lock looks at these as at those of other files.
            Call::Lock { handle, lock } => self.lock(handle, lock, What::Lock),
            Call::TestLock { handle, lock } => self.lock(handle, lock, What::TestLock),
            Call::LockAndCheck { handle, lock, after } => {
                self.lock(handle, lock, What::Lock)?;
                // Only now: who had it before has written all.
                let news = self.news(after);
                Ok(Done::Tree(Outcome { as_of: news.newest, result: Ok(Value::News(news)) }))
            }
            call => {
                let (as_of, may_reveal_change) = (self.watch().begin_call(&call), call.may_reveal_change());
                let has_lost_names = self.watch().has_lost_names();
                lock(&self.cache.kept).expire(has_lost_names, Instant::now());
                let result = self.dispatch(user, call).map_err(Errno::raw_os_error);
                // The result may show changes that were made during the call. Those before them must be pushed first.
                if may_reveal_change {
                    self.watch().newest();
                }
                if result == Err(libc::ESTALE) {
                    lock(&self.cache.kept).expect_retry(Instant::now());
                }
                // Each moment costs those who work there.
                if self.watch().has_left() && assume_root().is_ok() {
                    // A tree may span several file systems.
                    let of_devices: BTreeMap<_, _> = lock(&self.cache.kept).folders();
                    let roots = self.cache.roots.iter().map(|(_, root)| root.as_fd());
                    self.watch().unmark_left(&of_devices.values().map(AsFd::as_fd).chain(roots).collect::<Vec<_>>());
                }
                Ok(Done::Tree(Outcome { as_of, result }))
            }
        }
    }

    /// The changes by others after this one.
    fn news(&self, after: u64) -> News {
        // A shim maps no files: the other guests of this one are excluded by their claims.
        let is_away = |job: &handles::Owner, pid| job.held.guards.is_own(pid) && !job.held.is_returning();
        let is_stub = |pid| self.cache.owner.held.guards.is_own(pid) || lock(&self.cache.jobs).iter().any(|job| is_away(job, pid));
        let is_other = |pid: i32| pid.cast_unsigned() != std::process::id() && !is_stub(pid);
        let can_store = |opener: &Opener| opener.reads && opener.writes && is_other(opener.pid);
        self.watch().since(after, |file| assume_root().is_err() || openers(file).iter().any(can_store))
    }

    fn dispatch(&self, user: User, call: Call) -> Result<Value> {
        let nothing = |result: Result<()>| result.map(|()| Value::Nothing);
        match call {
            Call::Root(path) => self.root(&path).map(Value::Attributes),
            Call::Look(entry) => self.look(&entry).map(Value::Attributes),
            Call::List { folder, after } => self.list(&folder, after).map(Value::Listing),
            Call::Stat(file) => self.attributes(&self.find(&file)?).map(Value::Attributes),
            Call::Set { file, changes } => self.set(&self.find(&file)?, &changes).map(Value::Attributes),
            Call::ReadLink(file) => {
                rustix::fs::readlinkat(self.find(&file)?, "", Vec::new()).map(|target| Value::Bytes(target.into_bytes()))
            }
            Call::Path(file) => rustix::fs::readlink(link(&self.find(&file)?), Vec::new()).map(|path| Value::Bytes(path.into_bytes())),
            Call::Refer(file) => {
                Reference::of(self.find(&file)?.as_fd()).and_then(|found| found.to_bytes()).map(Value::Bytes).map_err(|_| Errno::NODATA)
            }
            Call::Reopen { folder, reference, handle } => self.reopen(user, &folder, &reference, handle),
            Call::Groups(groups) => {
                self.groups.set(user, groups);
                Ok(Value::Nothing)
            }
            Call::Access { file, mask } => {
                nothing(rustix::fs::accessat(CWD, link(&self.find(&file)?), Access::from_bits_truncate(mask), AtFlags::EACCESS))
            }
            Call::Make { entry, new, umask } => self.make_new(&entry, &new, umask).map(Value::Attributes),
            Call::Remove { entry, is_folder } => {
                let flags = if is_folder { AtFlags::REMOVEDIR } else { AtFlags::empty() };
                let (folder, name) = (self.find(&entry.folder)?, name_of(&entry)?);
                let gone = self.about_to_unlink(&folder, name);
                rustix::fs::unlinkat(&folder, name, flags)?;
                self.let_go(gone);
                Ok(Value::Nothing)
            }
            Call::Rename { from, to, flags } => {
                let (old, new) = (self.find(&from.folder)?, self.find(&to.folder)?);
                let gone = self.about_to_unlink(&new, name_of(&to)?);
                rustix::fs::renameat_with(old, name_of(&from)?, &new, name_of(&to)?, RenameFlags::from_bits_retain(flags))?;
                self.let_go(gone);
                Ok(Value::Nothing)
            }
            Call::Link { file, entry } => {
                let found = self.find(&file)?;
                rustix::fs::linkat(CWD, link(&found), self.find(&entry.folder)?, name_of(&entry)?, AtFlags::SYMLINK_FOLLOW)?;
                self.attributes(&found).map(Value::Attributes)
            }
            Call::Open { file, flags, handle, is_new, defers_close, is_read_ahead } => {
                let opened = self.opened(self.open(user, &file, flags, is_read_ahead)?, (handle, is_new))?;
                if defers_close { self.defer_close(handle, opened) } else { Ok(opened) }
            }
            Call::Create { entry, flags, mode, umask, handle } => {
                let creating = OFlags::CREATE | OFlags::NOFOLLOW | (flags_of(flags) & OFlags::EXCL);
                let (folder, name) = (self.find(&entry.folder)?, name_of(&entry)?);
                let create = |flags| openat(&folder, name, flags | creating, Mode::from_raw_mode(mode));
                let file = with_umask(umask, || open_with(flags, create))?;
                if user.uid == 0 && creating.contains(OFlags::EXCL) {
                    self.owner.held.add_made(inode(&look_at(&file)?));
                }
                self.opened(file, (handle, false))
            }
            Call::Unnamed { folder, flags, mode, umask, handle } => {
                let flags = opening(flags) | OFlags::TMPFILE | (flags_of(flags) & OFlags::EXCL);
                let folder = self.find(&folder)?;
                self.opened(with_umask(umask, || openat(CWD, link(&folder), flags, Mode::from_raw_mode(mode)))?, (handle, false))
            }
            Call::Close(handle) => {
                self.close_one(handle, Watch::release);
                Ok(Value::Nothing)
            }
            Call::CloseUncached(handle) => {
                self.close_one(handle, Watch::release_uncached);
                Ok(Value::Nothing)
            }
            Call::Read { handle, offset, bytes } => read(&*self.handle(handle)?, offset, bytes.min(CHUNK_BYTES)).map(Value::Bytes),
            Call::Write { handle, offset, bytes } => {
                let file = self.handle(handle)?;
                let count = write(&file, offset, &bytes)?;
                Ok(Value::Written { count, attributes: self.attributes(&*file)? })
            }
            Call::Copy { from, to, bytes } => {
                let (source, target) = (self.handle(from.0)?, self.handle(to.0)?);
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
                let (mut read, mut written) = (from.1, to.1);
                let count = rustix::fs::copy_file_range(&*source, Some(&mut read), &*target, Some(&mut written), bytes)?;
                Ok(Value::Count(count as u64))
            }
            Call::Sync { file, data_only } => nothing(self.sync(&file, data_only)),
            Call::Find { handle, offset, hole } => {
                // The position of a handle is used by nothing else.
                let from = if hole { SeekFrom::Hole(offset) } else { SeekFrom::Data(offset) };
                rustix::fs::seek(&*self.handle(handle)?, from).map(Value::Offset)
            }
            Call::Allocate { handle, mode, offset, bytes } => {
                nothing(rustix::fs::fallocate(&*self.handle(handle)?, FallocateFlags::from_bits_retain(mode), offset, bytes))
            }
            Call::Space(file) => space(self.find(&file)?).map(Value::Space),
            Call::GetAttribute { file, name } => get_attribute(&self.find(&file)?, &name).map(Value::Bytes),
            Call::ListAttributes(file) => list_attributes(&self.find(&file)?).map(Value::Bytes),
            Call::SetAttribute { file, name, value, flags } => {
                nothing(set_attribute(&self.find(&file)?, &name, value.as_deref().map(Vec::as_slice), flags))
            }
            Call::StoreAll(steps) => Ok(Value::Stored(self.store_all(steps))),
            Call::Claim { handle, is_writable, after } => {
                self.adopt(handle);
                Ok(self.claim(&*self.handle(handle)?, is_writable)?.map_or_else(Value::Refused, |()| Value::News(self.news(after))))
            }
            Call::HandOver(descriptors) => {
                descriptors.iter().for_each(|one| self.adopt(one.handle));
                let with_files = descriptors.into_iter().map(|one| self.handle(one.handle).map(|file| (one, file)));
                Ok(self.owner.held.plan_handover(with_files.collect::<Result<_>>()?).map_or_else(Value::Unmovable, |()| Value::Nothing))
            }
            Call::Check(after) | Call::Await(after) => Ok(Value::News(self.news(after))),
            Call::Lock { .. } | Call::TestLock { .. } | Call::LockAndCheck { .. } | Call::SetServed(_) | Call::IsServed(_) => {
                Err(Errno::NOSYS)
            }
        }
    }

    // --- inodes ----------------------------------------------------------------------------------------------------------

    fn root(&self, path: &[u8]) -> Result<Attributes> {
        let path = Path::new(OsStr::from_bytes(path));
        let (root, rest) =
            self.cache.roots.iter().find_map(|(folder, root)| Some((root, path.strip_prefix(folder).ok()?))).ok_or(Errno::NOENT)?;
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        self.known(open_mounted(|flags| openat2(root, Path::new(".").join(rest), flags - OFlags::NOFOLLOW, Mode::empty(), within))?)
    }

    fn find(&self, place: &Place) -> Result<Found> {
        if let Some(file) = place.handle.and_then(|handle| self.cache.handles.get(handle)) {
            return Ok(Found::Open(file));
        }
        // The handle may have been that of a sibling which has ended.
        self.find_by_path(place).or_else(|error| place.handle.and_then(|_| self.find_closing(&place.inode)).ok_or(error))
    }

    fn find_by_path(&self, place: &Place) -> Result<Found> {
        let kept = lock(&self.cache.kept).get(&place.inode);
        if let Some(kept) = kept.or_else(|| self.watch().retained(&place.inode)) {
            return Ok(Found::Path(kept));
        }
        let opened = self.by_path(place).or_else(|error| self.beside_the_path(place).ok_or(error))?;
        let found = attributes(&look_at(&opened)?, 0);
        let opened = Arc::new(opened);
        self.keep(&found, &opened);
        Ok(Found::Path(opened))
    }

    /// A file that has lost its name, and whose close this call has overtaken. The guest may have granted the open already.
    fn find_closing(&self, wanted: &Inode) -> Option<Found> {
        // No file server is asked under the lock.
        let cached = |file: &File| statx(file, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO | StatxFlags::BTIME);
        let open = self.cache.handles.find(|file| cached(file).is_ok_and(|found| inode(&found) == *wanted));
        open.map(Found::Open).or_else(|| self.watch().retained(wanted).map(Found::Path))
    }

    fn by_path(&self, place: &Place) -> Result<OwnedFd> {
        let path = Path::new(OsStr::from_bytes(&place.path));
        let below = |(folder, root)| Some((root, path.strip_prefix::<&PathBuf>(folder).ok()?));
        let (root, rest) = self.cache.roots.iter().map(|(folder, root)| (folder, root)).find_map(below).ok_or(Errno::STALE)?;
        let rest = if rest.as_os_str().is_empty() { Path::new(".") } else { rest };
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let opened = open_mounted(|flags| openat2(root, rest, flags, Mode::empty(), within));
        let opened =
            opened.map_err(|error| if [Errno::NOENT, Errno::NOTDIR, Errno::LOOP].contains(&error) { Errno::STALE } else { error })?;
        if inode(&look_at(&opened)?) == place.inode { Ok(opened) } else { Err(Errno::STALE) }
    }

    /// A folder on the way may have been renamed while the guest works in it. Then that is a known one.
    fn beside_the_path(&self, place: &Place) -> Option<OwnedFd> {
        let name = Path::new(OsStr::from_bytes(&place.path)).file_name()?;
        let folders: Vec<_> = lock(&self.cache.kept).folders();
        let folder = folders.into_iter().map(|(_, folder)| folder).find(|folder| at(folder, name.as_bytes()) == Some(place.inode))?;
        let opened = openat(&folder, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).ok()?;
        (inode(&look_at(&opened).ok()?) == place.inode).then_some(opened)
    }

    /// Of other file systems nobody tells when a file is deleted.
    fn keep(&self, found: &Attributes, opened: &Arc<OwnedFd>) {
        if is_local(opened) {
            lock(&self.cache.kept).keep(found.inode, found.mode, opened.clone());
        }
    }

    /// What a name leads to. Another process may be repeating a call on that, and then it must stay reachable. NFS would give it a new name meanwhile.
    fn about_to_unlink(&self, folder: &impl AsFd, name: &[u8]) -> Option<Inode> {
        let gone = at(folder, name)?;
        if lock(&self.cache.kept).expects_retry()
            && is_local(folder.as_fd())
            && let Ok(file) = openat(folder, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
            && look_at(&file).is_ok_and(|found| inode(&found) == gone)
        {
            lock(&self.cache.kept).pin_unlinked(gone, Arc::new(file));
        }
        Some(gone)
    }

    /// A name of this inode has gone.
    fn let_go(&self, gone: Option<Inode>) {
        if let Some(gone) = gone {
            lock(&self.cache.kept).remove(&gone);
            self.watch().unlinked(&gone);
        }
    }

    /// Attributes of an inode that the guest is told of, and will hardly ask for only once.
    fn known(&self, opened: OwnedFd) -> Result<Attributes> {
        let attributes = self.attributes(&opened)?;
        self.keep(&attributes, &Arc::new(opened));
        Ok(attributes)
    }

    /// The object is watched before it is looked at.
    fn attributes(&self, fd: impl AsFd) -> Result<Attributes> {
        let watch = if attributes(&look_at(&fd)?, 0).is_folder() {
            self.watch().folder(fd.as_fd())
        } else {
            self.watch().system(fd.as_fd()).map_or(0, |system| self.watch().links(system, fd.as_fd(), c""))
        };
        Ok(attributes(&look_at(&fd)?, watch))
    }

    fn look(&self, entry: &Entry) -> Result<Attributes> {
        let folder = self.find(&entry.folder)?;
        self.watch().is_used(folder.as_fd());
        self.known(open_mounted(|flags| openat(&folder, name_of(entry)?, flags, Mode::empty()))?)
    }

    fn list(&self, place: &Place, after: u64) -> Result<Listing> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let folder = openat(CWD, link(&self.find(place)?), flags, Mode::empty())?;
        let mut listing = Listing { folder: self.attributes(&folder)?, ..Listing::default() };
        if after != 0 {
            rustix::fs::seek(&folder, SeekFrom::Start(after))?;
        }
        let mut buffer = [MaybeUninit::uninit(); 32 << 10];
        let mut entries = RawDir::new(&folder, &mut buffer);
        let (mut bytes, system) = (0, self.watch().system(folder.as_fd()));
        while let Some(entry) = entries.next() {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if [b".".as_slice(), b".."].contains(&name) {
                continue;
            }
            // Folders are watched when the guest looks into them: each watch costs those who write there.
            let watch =
                system.filter(|_| !entry.file_type().is_dir()).map(|system| self.watch().links(system, folder.as_fd(), entry.file_name()));
            let attributes = match self.look_in(&folder, name) {
                Ok(attributes) if attributes.is_folder() => attributes,
                Ok(attributes) => Attributes { watch: watch.unwrap_or(0), ..attributes },
                // It has just been removed.
                Err(Errno::NOENT) => continue,
                Err(_) => Attributes {
                    inode: Inode { device: listing.folder.inode.device, number: entry.ino(), born_ns: 0 },
                    mode: entry.file_type().as_raw_mode(),
                    ..Attributes::default()
                },
            };
            bytes += name.len() + NAMED_BYTES;
            listing.names.push(Named { name: name.to_vec(), next: entry.next_entry_cookie(), attributes });
            if bytes >= MAX_LISTING_BYTES || listing.names.len() >= MAX_NAMES {
                listing.has_more = true;
                break;
            }
        }
        Ok(listing)
    }

    fn look_in(&self, folder: &OwnedFd, name: &[u8]) -> Result<Attributes> {
        // An automounted folder is not mounted for a listing, which the guest may only be reading ahead.
        let found = statx(folder, name, AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT, StatxFlags::BASIC_STATS | StatxFlags::BTIME)?;
        // Without attributes the guest looks the name up before it uses it.
        if automounts::is_pending(folder, name, &found) {
            return Err(Errno::NODATA);
        }
        Ok(attributes(&found, 0))
    }

    fn make_new(&self, entry: &Entry, new: &New, umask: u32) -> Result<Attributes> {
        let (folder, name) = (self.find(&entry.folder)?, name_of(entry)?);
        with_umask(umask, || match new {
            // This comes from bind(2), because mknod(2) is a recall.
            New::Node { mode, .. } if mode & libc::S_IFMT == libc::S_IFSOCK => {
                super::listeners::create(folder.as_fd(), name, *mode, &self.owner.held)
            }
            New::Node { mode, device } => {
                let kind = FileType::from_raw_mode(*mode);
                rustix::fs::mknodat(&folder, name, kind, Mode::from_raw_mode(*mode), (*device).into())
            }
            New::Folder { mode } => rustix::fs::mkdirat(&folder, name, Mode::from_raw_mode(*mode)),
            New::Symlink { target } => rustix::fs::symlinkat(target.as_slice(), &folder, name),
        })?;
        self.look(entry)
    }

    fn set(&self, found: &Found, changes: &Changes) -> Result<Attributes> {
        let path = link(found);
        if changes.uid.is_some() || changes.gid.is_some() {
            let (uid, gid) = (changes.uid.filter(|uid| *uid != Changes::SAME_OWNER).map(Uid::from_raw), changes.gid.map(Gid::from_raw));
            rustix::fs::chownat(found, "", uid, gid, AtFlags::EMPTY_PATH)?;
        }
        if let Some(size) = changes.size {
            truncate(found, &path, size)?;
        }
        // A change of the owner or of the size takes away set-user-ID bits, so this comes later.
        if let Some(mode) = changes.mode {
            rustix::fs::chmodat(CWD, &path, Mode::from_raw_mode(mode), AtFlags::empty())?;
        }
        if changes.accessed.is_some() || changes.modified.is_some() {
            let times = Timestamps { last_access: time(changes.accessed), last_modification: time(changes.modified) };
            rustix::fs::utimensat(found, "", &times, AtFlags::EMPTY_PATH)?;
        }
        self.attributes(found)
    }

    fn store(&self, handle: u64, step: Step) -> Result<()> {
        let file = self.handle(handle)?;
        match step {
            Step::Write { offset, bytes } => write_all(&file, Some(offset), &bytes),
            Step::Append(bytes) => write_all(&file, None, &bytes),
            Step::Set(changes) => self.set(&Found::Open(file), &changes).map(drop),
        }
    }

    fn store_all(&self, steps: Vec<(u64, Step)>) -> Vec<(u64, std::result::Result<Attributes, i32>)> {
        let mut results = BTreeMap::new();
        for (handle, step) in steps {
            let result = results.entry(handle).or_insert(Ok(()));
            if result.is_ok() {
                *result = self.store(handle, step);
            }
        }
        let attributes = |handle| self.attributes(&*self.handle(handle)?);
        let told = |(handle, result): (u64, Result<()>)| (handle, result.and_then(|()| attributes(handle)).map_err(Errno::raw_os_error));
        results.into_iter().map(told).collect()
    }

    fn sync(&self, place: &Place, data_only: bool) -> Result<()> {
        let file = match self.find(place)? {
            Found::Open(file) => file,
            Found::Path(path) => Arc::new(File::from(openat(CWD, link(&path), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)),
        };
        if data_only { rustix::fs::fdatasync(&*file) } else { rustix::fs::fsync(&*file) }
    }

    // --- open files ------------------------------------------------------------------------------------------------------

    pub(super) fn handle(&self, handle: u64) -> Result<Arc<File>> {
        self.cache.handles.get(handle).ok_or(Errno::BADF)
    }

    fn open(&self, user: User, place: &Place, flags: i32, is_read_ahead: bool) -> Result<OwnedFd> {
        let found = self.find(place).or_else(|error| self.find_closing(&place.inode).ok_or(error))?;
        if flags & EXECUTES != 0 {
            rustix::fs::accessat(CWD, link(&found), Access::EXEC_OK, AtFlags::EACCESS)?;
        }
        let open = || open_with(flags, |flags| openat(CWD, link(&found), flags, Mode::empty()));
        match if is_read_ahead { unless_guarded(open) } else { open() } {
            // CRIU: see `Held`.
            Err(Errno::ACCESS | Errno::PERM)
                if user.uid == 0
                    && !is_read_ahead
                    && (self.owner.held.has_made(&place.inode)
                        || self.owner.held.allows((place.inode.device, place.inode.number), flags & libc::O_ACCMODE)) =>
            {
                assume_root().map_err(|_| Errno::ACCESS)?;
                open()
            }
            result => result,
        }
    }

    /// Adds home's consent to the answer to an open, if the close may be deferred.
    fn defer_close(&self, handle: u64, mut opened: Value) -> Result<Value> {
        if let Value::Opened { attributes, is_watched: true, is_close_deferred, .. } = &mut opened
            // An empty file is not tested for writers, and often serves as a lock.
            && attributes.size > 0
            && self.allows_deferral(&*self.handle(handle)?)
        {
            self.cache.handles.pass(handle, &self.owner, &self.cache.owner);
            // The end of the job may have closed it just before.
            *is_close_deferred = !self.has_left.load(Ordering::SeqCst);
        }
        Ok(opened)
    }

    /// Deferred closes must not prolong a claim, or use more than a quarter of the descriptors that all guests of this shim share.
    fn allows_deferral(&self, file: &File) -> bool {
        let has_room = getrlimit(Resource::Nofile).current.is_none_or(|limit| u64::from(file.as_raw_fd().cast_unsigned()) < limit / 4);
        has_room && id_of(file).is_ok_and(|id| !self.owner.held.guards.contains(id)) && self.watch().report_writers(file.as_fd())
    }

    /// A reference bypasses the permissions of directories, so it is no way to other users' files.
    fn reopen(&self, user: User, folder: &Place, reference: &Reference, handle: u64) -> Result<Value> {
        let folder = self.find(folder)?;
        let path = assume_root().and_then(|()| reference.open(folder.as_fd())).map_err(|_| Errno::NOENT)?;
        let found = look_at(&path)?;
        let is_owned = self.identity(user).owns(found.stx_uid);
        let is_held = [libc::O_RDONLY, libc::O_WRONLY].into_iter().any(|access| self.owner.held.allows(reference.id, access));
        if !FileType::from_raw_mode(found.stx_mode.into()).is_file() || !is_owned && !is_held {
            return Err(Errno::ACCESS);
        }
        if is_owned && found.stx_nlink == 0 {
            self.owner.held.add_made(inode(&found));
        }
        // The handle counts as a file that the group has open, so it must give no further access.
        let reads = is_owned || self.owner.held.allows(reference.id, libc::O_RDONLY);
        self.opened(openat(CWD, link(&path), opening(if reads { libc::O_RDONLY } else { libc::O_WRONLY }), Mode::empty())?, (handle, false))
    }

    fn opened(&self, file: OwnedFd, (handle, is_new): (u64, bool)) -> Result<Value> {
        let file = Arc::new(File::from(file));
        // Before anything of it is known.
        let watch = self.watch().file(&file);
        let result = look_at(&*file).map(|found| {
            let contents = if is_new && watch != 0 { contents(&file, &found).map(Into::into) } else { None };
            Value::Opened { attributes: attributes(&found, watch), is_watched: watch != 0, is_close_deferred: false, contents }
        });
        if result.is_err() || !self.cache.handles.add(handle, &file, &self.owner) {
            self.watch().release(file.as_fd());
            return result.and(Err(Errno::MFILE));
        }
        if self.has_left.load(Ordering::SeqCst) {
            self.close_one(handle, Watch::release);
            return Err(Errno::SRCH);
        }
        result
    }

    fn close_one(&self, handle: u64, release: fn(&Watch, BorrowedFd<'_>)) {
        // The watch retains the file before its handle goes, so that it can always be found.
        self.cache.handles.close(handle, |file| release(self.watch(), file));
    }

    /// The inner error says why the guest must not map the file on its node.
    fn claim(&self, file: &File, is_writable: bool) -> Result<std::result::Result<(), String>> {
        let found = look_at(file)?;
        let inode = inode(&found);
        // CRIU has restored a deleted file, which nobody else can reach.
        if found.stx_nlink == 0 && self.owner.held.has_made(&inode) {
            return Ok(Ok(()));
        }
        // Such a database is made for several processes, and each lock would be a round trip.
        if is_writable && lock(&self.lockers).keys().any(|(_, locked)| *locked == inode) {
            return Ok(Err("the process has record locks on it".into()));
        }
        Ok(self.owner.held.claim(
            file,
            Claimant::Connection(self.owner.number),
            if is_writable { Excludes::All } else { Excludes::Writers },
        ))
    }

    /// Locks of descriptions and of flock(2) are those of the handle. For each process with record locks another description stands.
    fn lock(&self, handle: u64, asked: Lock, what: fn(Lock) -> What) -> std::result::Result<Done, i32> {
        self.adopt(handle);
        let file = self.handle(handle).map_err(Errno::raw_os_error)?;
        if matches!(what(asked), What::Lock(_))
            && i32::from(asked.kind) == libc::F_WRLCK
            && let Ok(path) = std::fs::read_link(link(&*file))
            && is_mapped_under_lock(path.as_os_str().as_bytes())
        {
            self.owner.held.guards.fetch(format!("a write lock on {}", path.display()));
            return Err(libc::EAGAIN);
        }
        let Owner::Process(pid) = asked.owner else { return execute(&file, &what(asked)) };
        let inode = look_at(&*file).map(|found| inode(&found)).map_err(Errno::raw_os_error)?;
        let is_end = asked == Lock::none_of(pid);
        let known = lock(&self.lockers).get(&(pid, inode)).cloned();
        let locker = match known {
            Some(locker) => locker,
            None if is_end => return Ok(Done::Nothing),
            None => {
                let locker = Arc::new(open_for_locks(&file).map_err(|error| error.raw_os_error().unwrap_or(libc::ENOLCK))?);
                lock(&self.lockers).entry((pid, inode)).or_insert(locker).clone()
            }
        };
        if is_end {
            lock(&self.lockers).remove(&(pid, inode));
        }
        execute(&locker, &what(Lock { owner: Owner::Description, ..asked }))
    }
}

impl Drop for Calls {
    fn drop(&mut self) {
        if self.is_job() {
            self.close();
        }
        self.end_claims();
        self.owner.held.guards.set_threads(self.owner.number, None);
    }
}

fn truncate(found: &Found, path: &str, size: u64) -> Result<()> {
    if let Found::Open(file) = found {
        if rustix::fs::fcntl_getfl(&**file)?.intersects(OFlags::WRONLY | OFlags::RDWR) {
            return rustix::fs::ftruncate(&**file, size);
        }
        // An open could wait for the recall of a sibling that has the file mapped, and that for the holder's lock on the inode.
        let size = size.try_into().map_err(|_| Errno::INVAL)?;
        return nix::unistd::truncate(path, size).map_err(|error| Errno::from_raw_os_error(error as i32));
    }
    rustix::fs::ftruncate(openat(CWD, path, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?, size)
}

/// A second description that allows all locks that `file` allows, even if its mode would not let the user open it so again.
fn open_for_locks(file: &File) -> std::io::Result<File> {
    let access = |file: &File| rustix::fs::fcntl_getfl(file).map(|flags| flags & OFlags::ACCMODE);
    match calls::open_again(file) {
        Ok(again) if [OFlags::RDWR, access(file)?].contains(&access(&again)?) => Ok(again),
        // A file server may refuse root.
        lesser => assume_root().and_then(|()| calls::open_again(file)).or(lesser),
    }
}
