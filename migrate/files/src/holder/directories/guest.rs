//! The guest's end of home's folder trees: what all requests of its kernel share, and how changes at home reach it.
//!
//! What the kernel has cached of a file must go before the guest can hear of a change. So home's answers, and whatever else is to tell the guest
//! something ([`Guest::refresh_then`]), wait for the [`Invalidator`]. Answers of home are taken by a thread that must not wait for the kernel.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use fuser::{Errno, Request};

use super::behind::Behind;
use super::deferred_closes::Contents;
use super::job::{Caller, Job};
use super::listing::{Learnt, Reading};
use super::mount_points::MountPoints;
use super::names::{Moment, Names, Task};
use crate::environment::JobId;
use crate::holder::long_writes::LongWrites;
use crate::holder::order::barrier::Lane;
use crate::holder::order::counter::{self, Counted, Counter};
use crate::holder::order::invalidator::Invalidator;
use crate::holder::requests::ToJob;
use crate::holder::room::Account;
use crate::holder::shared::Shared;
use crate::lock;
use crate::lock_ranges::Ranges;
use crate::node_cache::Store;
use crate::protocol::{Done, Owner};
use crate::trees::protocol::{Call, Entry, News, Outcome, Place, User, Value};

type Then = Box<dyn FnOnce() + Send>;

/// What all requests share.
pub(crate) struct Guest {
    /// The job of a server that has one at a time, or the environment itself.
    pub(super) own: Arc<Job>,
    /// The jobs of an environment.
    pub(super) jobs: Mutex<BTreeMap<JobId, Arc<Job>>>,
    /// The PID namespaces of those that have just left it.
    pub(super) departing: Mutex<BTreeMap<u64, JobId>>,
    /// Absolute paths of the trees.
    pub(super) folders: Vec<String>,
    pub(super) mount_points: MountPoints,
    /// Home's numbers of devices that the guest uses directly, by this node's.
    pub(super) direct_devices: Mutex<BTreeMap<u64, u64>>,
    /// Processes that are root's may become others, who know less: the kernel must ask each time.
    is_root: bool,
    pub(super) names: Mutex<Names>,
    pub(super) files: Mutex<HashMap<u64, OpenFile>>,
    pub(super) listings: Mutex<HashMap<u64, Reading>>,
    /// Folders whose names home is asked for, and what waits for the answer.
    pub(super) learning: Mutex<HashMap<u64, Vec<Learnt>>>,
    /// Contents of files that have just been opened, by handle, until they have been read.
    contents: Mutex<HashMap<u64, Contents>>,
    next: AtomicU64,
    /// Files that home is just opening, though the guest has them already, and what waits for that.
    opening: Mutex<HashMap<u64, Vec<Then>>>,
    /// Locks that the guest has; `None`: too many to know which.
    pub(super) locks: Mutex<BTreeMap<LockHolder, Option<Ranges>>>,
    pub(super) invalidator: Arc<Invalidator>,
    /// What home has not done yet, though the guest goes on.
    pub(super) behind: Mutex<Behind>,
    pub(super) long_writes: LongWrites,
    /// Readable while there is any.
    pub(super) is_behind: Counter,
    /// The jobs that have some, in that counter and in their own. Changed under the lock of `behind`.
    pub(super) counted: Mutex<BTreeMap<JobId, Vec<Counted>>>,
    pub(super) node_cache: Option<Arc<Store>>,
}

/// Small files whose contents wait to be read.
const MAX_CONTENTS: usize = 256;

/// An open file.
#[derive(Debug, Clone, Copy)]
pub(super) struct OpenFile {
    pub(super) node: u64,
    pub(super) job: JobId,
    /// The kernel caches it.
    pub(super) is_cached: bool,
    pub(super) is_written: bool,
    /// Set if its writes can be queued.
    pub(super) writer: Option<(Caller, Account)>,
}

/// Job, node, handle and owner. The locks of a process belong to no handle: 0.
pub(super) type LockHolder = (JobId, u64, u64, Owner);

/// When the answer to a call is delivered.
#[derive(Debug, Clone, Copy)]
pub(super) enum Delivery {
    AtOnce,
    /// When the guest sees all changes that were complete before it. `read` is the file whose pages it fills.
    InOrder {
        read: Option<u64>,
    },
}

impl Guest {
    pub(crate) fn new(own: Job, folders: Vec<String>, is_root: bool, node_cache: Option<Arc<Store>>) -> std::io::Result<Self> {
        let invalidator = own.shared().invalidator.clone();
        let (files, listings, contents, next, opening, locks) = Default::default();
        let (behind, learning) = Default::default();
        let mut names = Names::default();
        names.set_also_served(own.written_inodes());
        Ok(Self {
            own: Arc::new(own),
            jobs: Mutex::default(),
            departing: Mutex::default(),
            folders,
            mount_points: MountPoints::default(),
            direct_devices: Mutex::default(),
            is_root,
            names: Mutex::new(names),
            files,
            listings,
            contents,
            next,
            opening,
            locks,
            invalidator,
            behind,
            long_writes: LongWrites::default(),
            is_behind: counter::new()?,
            counted: Mutex::default(),
            learning,
            node_cache,
        })
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        self.own.shared()
    }

    /// The kernel forgets these attributes or contents, if any; then the other is done.
    pub(super) fn forget_then(&self, tasks: BTreeSet<Task>, then: impl FnOnce() + Send + 'static) {
        if tasks.is_empty() {
            return then();
        }
        self.invalidator.add(tasks, None);
        self.invalidator.wait(Box::new(then));
    }

    /// The kernel forgets the attributes of a node at once. It waits for nothing to do so.
    pub(super) fn drop_attributes(&self, node: u64) {
        self.invalidator.drop_attributes(node);
    }

    /// Calls `then` when the kernel has dropped what `change` makes stale, and all that was stale before.
    pub(super) fn invalidate(&self, change: impl FnOnce(&mut Names) -> BTreeSet<Task>, then: Then) {
        let mut names = lock(&self.names);
        let (mut tasks, mut leases_end, now) = (change(&mut names), None, Instant::now());
        tasks.retain(|task| match task {
            Task::Name(folder, name) if self.mount_points.find(*folder, name).is_some() => false,
            Task::Name(folder, name) => {
                let end = names.leases.revoke(*folder, name, now);
                leases_end = leases_end.max(end);
                end.is_some()
            }
            Task::Attributes(node) | Task::Contents(node) | Task::Size(node) => {
                self.share([*node]);
                true
            }
            Task::Description(..) | Task::Trees => true,
        });
        // Under the lock: an answer that finds the change applied must find its tasks, too.
        self.invalidator.add(tasks, leases_end);
        drop(names);
        self.invalidator.wait(then);
    }

    /// Whether the kernel may keep a name that `is_known`. The caller has not unlocked `names` since it found that out.
    pub(super) fn lease(&self, names: &mut Names, (folder, name): (u64, &[u8]), is_known: bool) -> bool {
        is_known && self.keeps() && names.leases.grant(folder, name, Instant::now())
    }

    // --- home ------------------------------------------------------------------------------------------------------------

    /// Makes a call for a user, when home has all that it depends on; `then` gets what came of it, and how old that can be. It must not wait.
    pub(super) fn call(
        self: &Arc<Self>,
        user: Caller,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Moment, Result<Value, Errno>) + Send + 'static,
    ) {
        let read = if let Call::Read { handle, .. } = &call { lock(&self.files).get(handle).map(|file| file.node) } else { None };
        self.call_with(if call.may_reveal_change() { Delivery::InOrder { read } } else { Delivery::AtOnce }, user, call, then);
    }

    /// The same with a chosen delivery.
    pub(super) fn call_with(
        self: &Arc<Self>,
        delivery: Delivery,
        user: Caller,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Moment, Result<Value, Errno>) + Send + 'static,
    ) {
        let then = move |guest: &Arc<Self>, moment: Moment, result: Result<Value, Errno>| match delivery {
            Delivery::AtOnce => then(guest, moment, result),
            Delivery::InOrder { read } => {
                // Home has pushed its changes ahead of the answer.
                let own = guest.clone();
                guest.invalidator.reveal(read.map(Lane::File), Box::new(move || then(&own, moment, result)));
            }
        };
        // The answer may lack any write that is queued while the call waits.
        let asked = lock(&self.names).now();
        let last = self.last_before(&call);
        // A new name publishes a file: others may run or lock it at once.
        let (publishes, follows_outputs) = (matches!(call, Call::Rename { .. } | Call::Link { .. }), self.follows_outputs(user.job, &call));
        if last == 0 && !publishes && !follows_outputs {
            return self.ask(user, call, asked, then);
        }
        let guest = self.clone();
        let make = move || {
            guest.clone().store_then(last, move || {
                if publishes {
                    guest.clone().when_closed(user.job, move || guest.ask(user, call, asked, then))
                } else {
                    guest.ask(user, call, asked, then)
                }
            });
        };
        if follows_outputs { self.job(user.job).ask_then(ToJob::FinishOutputs, Box::new(|_| make())) } else { make() }
    }

    fn ask(
        self: &Arc<Self>,
        user: Caller,
        call: Call,
        asked: u64,
        then: impl FnOnce(&Arc<Self>, Moment, Result<Value, Errno>) + Send + 'static,
    ) {
        let guest = self.clone();
        let inodes = call.inodes();
        self.send(user, call, move |result| {
            let (as_of, result) = match result {
                Ok(Done::Tree(Outcome { as_of, result })) => (as_of, result.map_err(Errno::from_i32)),
                Ok(_) => (0, Err(Errno::EIO)),
                Err(error) => (0, Err(Errno::from_i32(error))),
            };
            if matches!(&result, Err(error) if error.code() == libc::ESTALE) {
                let mut names = lock(&guest.names);
                inodes.iter().flatten().for_each(|inode| names.doubt(inode));
            }
            then(&guest, Moment { as_of, asked }, result);
        });
    }

    /// The same for a call that changes these nodes, or names in them.
    pub(super) fn change(
        self: &Arc<Self>,
        user: Caller,
        nodes: Vec<u64>,
        call: Call,
        then: impl FnOnce(&Arc<Self>, Moment, Result<Value, Errno>) + Send + 'static,
    ) {
        if !matches!(call, Call::StoreAll(_)) {
            self.share(nodes.iter().copied());
        }
        let changes_names =
            matches!(call, Call::Make { .. } | Call::Create { .. } | Call::Link { .. } | Call::Rename { .. } | Call::Remove { .. });
        let touch = if changes_names { Names::touch_names } else { Names::touch };
        touch(&mut lock(&self.names), &nodes);
        self.close_due();
        let is_in_order = call.may_reveal_change();
        self.call(user, call, move |guest, moment, result| {
            let mut moment = lock(&guest.names).end_change(&nodes, changes_names, moment);
            if !is_in_order && guest.has_siblings() {
                // It is then too old to be kept: see `jobs`.
                moment.asked = 0;
            }
            then(guest, moment, result);
        });
    }

    /// How home finds a node; by this open file if there is one.
    pub(super) fn place(&self, node: u64, handle: Option<u64>) -> Result<Place, Errno> {
        let place = lock(&self.names).place(node).ok_or(Errno::ESTALE)?;
        Ok(Place { handle: handle.or(place.handle), ..place })
    }

    pub(super) fn entry(&self, folder: u64, name: &[u8]) -> Result<Entry, Errno> {
        Ok(Entry { folder: self.place(folder, None)?, name: name.to_vec() })
    }

    pub(super) fn new_handle(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// What is known may be told to this user.
    pub(super) fn trusts(&self, user: Caller) -> bool {
        !self.is_root || user.uid == 0
    }

    /// The kernel may keep what it is told, for all users.
    pub(super) fn keeps(&self) -> bool {
        !self.is_root
    }

    // --- changes by others -----------------------------------------------------------------------------------------------

    /// Takes in what home reports, as soon as it does.
    pub(crate) fn follow(self: &Arc<Self>) {
        let names = lock(&self.names);
        let (after, overtaken) = (names.acknowledged(), names.overtaken_open());
        drop(names);
        // Until it is answered, home would keep repeating the changes that cannot be acknowledged.
        if let Some(handle) = overtaken {
            let guest = self.clone();
            return self.when_open(handle, move || guest.follow());
        }
        self.call(NOBODY, Call::Await(after), |guest, _, result| {
            // An error means that home has closed the trees.
            if let Ok(Value::News(news)) = result {
                guest.apply(news, Box::new(|| ()));
                guest.follow();
            }
        });
    }

    /// Calls `then` when the guest sees all changes that others have made until now. Whatever tells it of them must wait for this.
    pub(crate) fn refresh_then(self: &Arc<Self>, then: impl FnOnce() + Send + 'static) {
        let after = lock(&self.names).acknowledged();
        self.call(NOBODY, Call::Check(after), move |guest, _, result| match result {
            Ok(Value::News(news)) => guest.apply(news, Box::new(then)),
            _ => then(),
        });
    }

    pub(super) fn apply(self: &Arc<Self>, news: News, then: Then) {
        self.invalidate(|names| names.apply(news), then);
        self.follow_renames();
        self.close_due();
    }

    /// The guest has changed who may look into a folder, but may still do so itself. So the leases of its names just run out.
    pub(super) fn reopen_folder(&self, node: u64) {
        let mut tasks = lock(&self.names).reopen_folder(node);
        tasks.retain(|task| !matches!(task, Task::Name(..)));
        self.forget_then(tasks, || ());
    }

    /// The same if it may have lost the permission to search it. The `answer` waits until the kernel has none of its names.
    pub(super) fn close_folder(self: &Arc<Self>, node: u64, answer: impl FnOnce(&Self) + Send + 'static) {
        let guest = self.clone();
        self.invalidate(|names| names.reopen_folder(node), Box::new(move || answer(&guest)));
    }

    /// Calls `then` when the kernel has dropped the contents of a file, and home has what was written there through mappings.
    pub(super) fn forget_contents_then(&self, node: u64, then: impl FnOnce() + Send + 'static) {
        self.forget_then([Task::Contents(node)].into(), then);
    }

    /// Home has not done a write that the kernel's cache has.
    pub(super) fn discard(&self, node: u64) {
        self.invalidate(|names| names.discard(node), Box::new(|| ()));
    }

    // --- open files ------------------------------------------------------------------------------------------------------

    /// Returns whether the kernel may cache the file for this handle, and if so, whether what it has is still right.
    pub(super) fn add(&self, handle: u64, mut file: OpenFile) -> Option<bool> {
        let (mut names, mut files) = (lock(&self.names), lock(&self.files));
        let conflicts = |other: &OpenFile| other.job != file.job && (other.is_written || file.is_written);
        let is_contended = names.handles(file.node).iter().filter_map(|handle| files.get(handle)).any(conflicts);
        file.is_cached &= !is_contended && !names.is_also_served(file.node);
        files.insert(handle, file);
        let is_clean = names.open(file.node, handle, file.is_cached);
        file.is_cached.then_some(is_clean)
    }

    /// Home is about to open a file that the guest has already.
    pub(super) fn open_later(&self, handle: u64) {
        lock(&self.opening).insert(handle, Vec::new());
    }

    /// It has done so.
    pub(super) fn has_opened(&self, handle: u64) {
        let waiting = lock(&self.opening).remove(&handle);
        waiting.into_iter().flatten().for_each(|then| then());
    }

    /// Does something when home has opened a file.
    pub(super) fn when_open(&self, handle: u64, then: impl FnOnce() + Send + 'static) {
        if let Some(waiting) = lock(&self.opening).get_mut(&handle) {
            return waiting.push(Box::new(then));
        }
        then();
    }

    /// Home has sent what is in a file.
    pub(super) fn keep_contents(&self, handle: u64, (moment, bytes): Contents) {
        let mut contents = lock(&self.contents);
        if contents.len() < MAX_CONTENTS {
            contents.insert(handle, (moment, bytes));
        }
    }

    /// The answer to a read, if it is known.
    pub(super) fn take_contents(&self, (node, handle): (u64, u64), offset: u64, size: u32) -> Option<Vec<u8>> {
        let (moment, bytes) = lock(&self.contents).remove(&handle)?;
        let rest = bytes.get(usize::try_from(offset).ok()?..).filter(|_| lock(&self.names).is_as_of(node, moment))?;
        let read = rest[..rest.len().min(size as usize)].to_vec();
        if read.len() < rest.len() {
            self.keep_contents(handle, (moment, bytes));
        }
        Some(read)
    }

    pub(super) fn remove(&self, handle: u64) -> Option<OpenFile> {
        lock(&self.contents).remove(&handle);
        lock(&self.locks).retain(|(_, _, other, _), _| *other != handle);
        lock(&self.files).remove(&handle)
    }
}

/// For calls that need no rights.
pub(super) const NOBODY: Caller = Caller::nobody(JobId::NONE);

pub(crate) fn user_of(request: &Request) -> User {
    User { uid: request.uid().unwrap_or(0), gid: request.gid().unwrap_or(0) }
}
