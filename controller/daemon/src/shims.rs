//! The shims of this node, as others need them: what they carry, and what they can be asked for.
//!
//! A shim is a process that carries what has been moved, and lives on when `mosixd` ends. There is one with the node's port, one for each login session with processes that
//! have moved ([`sessions`]), one for each guest, and perhaps older ones that are being emptied. [`crate::link`] connects with them and enters here what they tell.

mod pids;
mod sessions;
mod table;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;

use mosix_api::checkpoint::Checkpoint;
use mosix_api::control::{Check, Moved};
use mosix_policy::{NodeId, Request, Urgency};
use mosix_protocol::local::{FromShim, Guest, Hello, MoveError, Process, ToShim};
use mosix_scheduler::migrator::{GuestFigures, Migration};
use mosix_scheduler::{Departure, Migrator, Node, Reservation, process};
use mosix_sys::job_namespace::JobNamespace;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use self::pids::PidMap;
use self::table::Table;
use crate::paging::Hold;

/// One shim, as long as the connection lasts.
pub(crate) struct Shim {
    pub(crate) hello: Hello,
    orders: mpsc::UnboundedSender<ToShim>,
    /// Set if it runs in a job's namespace.
    pids: Option<RefCell<PidMap>>,
    /// Its state is known.
    pub(crate) ready: watch::Sender<bool>,
    /// It is for a session, and about to end.
    is_leaving: Cell<bool>,
    /// The user whose processes a session's shim has got from this daemon.
    user: Cell<Option<u32>>,
    /// What it is moving away, by policy key.
    pub(crate) departing: RefCell<BTreeMap<u64, Departure>>,
    /// Guests that it may take, by the number of their home and that of the request.
    pub(crate) expected: RefCell<BTreeMap<(u32, u64), Reservation>>,
}

impl Shim {
    /// One that has said who it is. It gets what comes out of the queue behind `orders`.
    pub(crate) fn new(hello: Hello, orders: mpsc::UnboundedSender<ToShim>) -> Self {
        Self {
            pids: JobNamespace::of(hello.pid).map(|namespace| RefCell::new(PidMap::new(namespace))),
            hello,
            orders,
            ready: watch::Sender::new(false),
            is_leaving: Cell::default(),
            user: Cell::default(),
            departing: RefCell::default(),
            expected: RefCell::default(),
        }
    }

    /// One that has just ended gets nothing, and is noticed elsewhere.
    pub(crate) fn tell(&self, mut order: ToShim) {
        if let Some(pids) = &self.pids {
            pids.borrow_mut().translate_order(&mut order);
        }
        let _ = self.orders.send(order);
    }

    /// One of its messages with this node's PIDs; `None` if it is to be ignored.
    pub(crate) fn translate(&self, mut message: FromShim) -> Option<FromShim> {
        self.pids.as_ref().is_none_or(|pids| pids.borrow_mut().translate_message(&mut message)).then_some(message)
    }

    /// Whether it ran in the namespace of a job that has ended. The kernel may have killed it before it could report that.
    pub(crate) fn has_ended_with_job(&self) -> bool {
        self.pids.as_ref().is_some_and(|pids| pids.borrow().namespace.has_ended())
    }

    /// Whether it takes orders.
    pub(crate) fn listens(&self) -> bool {
        !self.orders.is_closed()
    }
}

/// A request that has not been answered.
struct PendingMove {
    pid: i32,
    progress: Option<mpsc::UnboundedSender<String>>,
    reply: oneshot::Sender<Result<Moved, MoveError>>,
    shim: Rc<Shim>,
}

/// Another question, and whom it was put to.
type Question<T> = (oneshot::Sender<T>, Rc<Shim>);

/// How many shims there are beside the one for this home's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Others {
    /// Each for the processes of one session.
    pub(crate) for_sessions: usize,
    /// Each for one guest.
    pub(crate) for_guests: usize,
    /// Of an earlier version or configuration.
    pub(crate) replaced: usize,
}

/// All that the shims carry.
pub(crate) struct Shims {
    node: Rc<Node>,
    all: RefCell<Vec<Rc<Shim>>>,
    processes: RefCell<Table<i32, Process>>,
    guests: RefCell<Table<u64, Guest>>,
    migrations: RefCell<BTreeMap<u64, PendingMove>>,
    examinations: RefCell<BTreeMap<u64, Question<Vec<Check>>>>,
    confirmations: RefCell<BTreeMap<u64, Question<()>>>,
    checkpoints: RefCell<BTreeMap<u64, Question<Result<Checkpoint, MoveError>>>>,
    session_starts: RefCell<BTreeMap<u64, Question<Option<Rc<Shim>>>>>,
    /// Sessions whose shims are being started, and what tells that one is up, or has failed.
    starting: RefCell<BTreeSet<i32>>,
    started: Notify,
    last_id: Cell<u64>,
    /// These processes and their descendants can only move home.
    pub(crate) pinned: RefCell<BTreeSet<i32>>,
    /// No process moves any more.
    pub(crate) is_stopping: Cell<bool>,
}

impl Migrator for Shims {
    fn migrate(&self, migration: Migration) -> Pin<Box<dyn Future<Output = Result<Moved, MoveError>> + '_>> {
        let Migration { pid, target, mut request, work_s, lag_s, progress } = migration;
        Box::pin(async move {
            self.expect_floor()?;
            let hold = Hold::default().and(&self.node.config, pid).await;
            request.memory_bytes += hold.far_bytes;
            let Some(shim) = self.carrier(pid).await else {
                return Err(MoveError::transient("mosix-shim is starting; try again in a moment"));
            };
            if target != self.node.id() && shim.hello.protocol != mosix_wire::frame::PROTOCOL_VERSION {
                return Err(MoveError::new(
                    mosix_protocol::local::Cause::Unfit,
                    "a mosix-shim from before an upgrade has it, and cannot reach the upgraded nodes",
                ));
            }
            if target != self.node.id() && self.is_pinned(pid) {
                return Err(MoveError::transient("its job is being parked or handed over"));
            }
            let (id, (reply, answer)) = (self.new_id(), oneshot::channel());
            self.migrations.borrow_mut().insert(id, PendingMove { pid, progress, reply, shim: shim.clone() });
            shim.tell(ToShim::Migrate { id, pid, target, request, work_s, lag_s });
            answer
                .await
                .unwrap_or_else(|_| Err(MoveError::gone("mosix-shim exited during the move. If the process had already left, it is lost")))
        })
    }

    fn request_hop(&self, group: u64, part: Option<u64>, target: NodeId, request: Request) -> bool {
        // A shim in a job's namespace could not name an exited process in its answer.
        if part.is_some_and(|key| process::uid(key as i32).is_none()) {
            return false;
        }
        let order = match part {
            Some(key) => ToShim::WishPart { group, key, target, request },
            None => ToShim::Wish { group, target, request },
        };
        self.tell_shim_of(group, order)
    }

    fn report(&self, group: u64, GuestFigures { work_s, traced_s, rss_bytes, lag_s }: GuestFigures) {
        self.tell_shim_of(group, ToShim::Figures { group, work_s, traced_s, rss_bytes, lag_s });
    }

    fn hurry(&self, urgency: Urgency) {
        self.all.borrow().iter().for_each(|shim| shim.tell(ToShim::Hurry { urgency }));
    }

    fn limit_downtime(&self, pid: i32, limit: std::time::Duration) {
        self.all.borrow().iter().for_each(|shim| shim.tell(ToShim::LimitDowntime { pid, limit }));
    }

    fn processes(&self) -> Ref<'_, BTreeMap<i32, Process>> {
        Ref::map(self.processes.borrow(), Table::states)
    }

    fn guests(&self) -> Ref<'_, BTreeMap<u64, Guest>> {
        Ref::map(self.guests.borrow(), Table::states)
    }

    fn away(&self) -> usize {
        self.processes().values().filter(|process| process.node != self.node.id()).count()
    }

    fn is_saving_job(&self) -> bool {
        !self.pinned.borrow().is_empty()
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }
}

/// What they carry.
impl Shims {
    /// None yet.
    pub(crate) fn new(node: Rc<Node>) -> Self {
        Self {
            node,
            all: RefCell::default(),
            processes: RefCell::default(),
            guests: RefCell::default(),
            migrations: RefCell::default(),
            examinations: RefCell::default(),
            confirmations: RefCell::default(),
            checkpoints: RefCell::default(),
            session_starts: RefCell::default(),
            starting: RefCell::default(),
            started: Notify::default(),
            last_id: Cell::default(),
            pinned: RefCell::default(),
            is_stopping: Cell::default(),
        }
    }

    /// Owner of a process of this home.
    pub(crate) fn owner(&self, pid: i32) -> Option<u32> {
        let moved = self.processes().get(&pid).map(|process| process.uid);
        moved.or_else(|| process::uid(pid))
    }

    /// Whether the job of this process is being parked or handed over.
    pub(crate) fn is_pinned(&self, pid: i32) -> bool {
        let pinned = self.pinned.borrow();
        !pinned.is_empty()
            && std::iter::successors(Some(pid), |pid| mosix_eligibility::judging::parent_of(*pid)).any(|above| pinned.contains(&above))
    }

    /// All shims.
    pub(crate) fn all(&self) -> Vec<Rc<Shim>> {
        self.all.borrow().clone()
    }

    /// The one for new processes.
    pub(crate) fn newest(&self) -> Option<Rc<Shim>> {
        self.all.borrow().iter().find(|shim| !shim.hello.is_retired).cloned()
    }

    /// Their process numbers.
    pub(crate) fn pids(&self) -> Vec<i32> {
        self.all.borrow().iter().map(|shim| shim.hello.pid).collect()
    }

    /// Process number of the one for this home's processes, if it is up, and how many others there are.
    pub(crate) fn census(&self) -> (Option<i32>, Others) {
        let all = self.all.borrow();
        let newest = all.iter().find(|shim| !shim.hello.is_retired);
        let for_guests = all.iter().filter(|shim| shim.hello.is_for_guest).count();
        let for_sessions = all.iter().filter(|shim| newest.is_some_and(|newest| shim.is_for_session_beside(newest))).count();
        let for_network = all.iter().filter(|shim| shim.hello.is_for_network).count();
        let replaced = all.iter().filter(|shim| shim.hello.is_retired).count() - for_guests - for_sessions - for_network;
        (newest.map(|shim| shim.hello.pid), Others { for_sessions, for_guests, replaced })
    }
}

/// What they are asked for.
impl Shims {
    /// Numbers of requests begin with this daemon's pid: a shim may still answer the one before.
    fn new_id(&self) -> u64 {
        self.last_id.set(self.last_id.get() + 1);
        u64::from(std::process::id()) << 32 | self.last_id.get()
    }

    fn expect_floor(&self) -> Result<(), MoveError> {
        self.newest().and_then(|shim| shim.hello.below_floor.clone()).map_or(Ok(()), |why| Err(MoveError::failed(why)))
    }

    /// Has a process of this home saved in a new folder.
    ///
    /// # Errors
    /// It was not saved, and runs on.
    pub(crate) async fn checkpoint(&self, pid: i32, dir: PathBuf, request: Request) -> Result<Checkpoint, MoveError> {
        self.expect_floor()?;
        let hold = Hold::default().and(&self.node.config, pid).await;
        if hold.far_bytes > 0 && dir.ancestors().find_map(|dir| statfs(dir).ok()).is_some_and(|it| it.filesystem_type() == TMPFS_MAGIC) {
            return Err(MoveError::failed(format!("it borrows memory, and {} is in memory too: save it to a disk", dir.display())));
        }
        let Some(shim) = self.carrier(pid).await.filter(|shim| self.takes_new(shim)) else {
            return Err(MoveError::failed("a mosix-shim from before an upgrade has this process, or a new one is just being started"));
        };
        let (id, (reply, answer)) = (self.new_id(), oneshot::channel());
        self.checkpoints.borrow_mut().insert(id, (reply, shim.clone()));
        shim.tell(ToShim::Checkpoint { id, pid, dir, request });
        answer.await.unwrap_or_else(|_| Err(MoveError::failed("mosix-shim has exited; see its log")))
    }

    /// What can be moved here, and how well. Empty if no shim answers.
    pub(crate) async fn examine(&self) -> Vec<Check> {
        let Some(shim) = self.newest() else { return Vec::new() };
        let (id, (reply, answer)) = (self.new_id(), oneshot::channel());
        self.examinations.borrow_mut().insert(id, (reply, shim.clone()));
        shim.tell(ToShim::Examine { id });
        answer.await.unwrap_or_default()
    }

    /// Returns when each guest's home has been heard again, or the guest is gone.
    pub(crate) async fn confirm_guests(&self) {
        let ask = |shim: &Rc<Shim>| {
            let (id, (reply, answer)) = (self.new_id(), oneshot::channel());
            self.confirmations.borrow_mut().insert(id, (reply, shim.clone()));
            shim.tell(ToShim::Confirm { id });
            answer
        };
        let answers: Vec<_> = self.all.borrow().iter().map(ask).collect();
        for answer in answers {
            // A shim that has ended has no guests.
            let _ = answer.await;
        }
    }

    /// Has its home take a guest back.
    pub(crate) fn evict(&self, group: u64, why: &str) {
        self.tell_shim_of(group, ToShim::Evict { group: Some(group), why: why.to_owned() });
    }

    /// Sends an order to the shim of a guest. Returns false if the guest is not here.
    fn tell_shim_of(&self, group: u64, order: ToShim) -> bool {
        self.guests.borrow().shim(&group).map(|shim| shim.tell(order)).is_some()
    }

    /// The list of members has changed.
    pub(crate) fn tell_of_members(&self) {
        self.all.borrow().iter().for_each(|shim| shim.tell(ToShim::Members));
    }
}

/// What they tell.
impl Shims {
    /// One is connected.
    pub(crate) fn add(&self, shim: Rc<Shim>) {
        self.all.borrow_mut().push(shim);
    }

    /// One has ended. Returns what it had.
    pub(crate) fn remove(&self, shim: &Rc<Shim>) -> (BTreeMap<i32, Process>, BTreeMap<u64, Guest>) {
        self.all.borrow_mut().retain(|known| !Rc::ptr_eq(known, shim));
        // Whoever waits for an answer learns it by that.
        self.migrations.borrow_mut().retain(|_, migration| !Rc::ptr_eq(&migration.shim, shim));
        self.examinations.borrow_mut().retain(|_, (_, asked)| !Rc::ptr_eq(asked, shim));
        self.confirmations.borrow_mut().retain(|_, (_, asked)| !Rc::ptr_eq(asked, shim));
        self.session_starts.borrow_mut().retain(|_, (_, asked)| !Rc::ptr_eq(asked, shim));
        self.checkpoints.borrow_mut().retain(|_, (_, asked)| !Rc::ptr_eq(asked, shim));
        (self.processes.borrow_mut().remove_all(shim), self.guests.borrow_mut().remove_all(shim))
    }

    /// A process of this home as it is now; `None`: it has no stub and is not being moved. True if it is elsewhere than before.
    pub(crate) fn enter_process(&self, shim: &Rc<Shim>, pid: i32, state: Option<Process>) -> bool {
        let place = |process: &Process| (process.node, process.is_stub);
        let (now, mut processes) = (state.as_ref().map(place), self.processes.borrow_mut());
        let before = match state {
            Some(state) => processes.insert(pid, state, shim),
            // Another one has it by now, or one with the same number.
            None if processes.of_other(&pid, shim).is_some() => return false,
            None => processes.remove(&pid),
        };
        before.map(|before| place(&before)) != now
    }

    /// A guest as it is now. True if it is not here any more.
    pub(crate) fn enter_guest(&self, shim: &Rc<Shim>, group: u64, state: Option<Guest>) -> bool {
        let mut guests = self.guests.borrow_mut();
        // One that has just left may be back, in another shim.
        let other = guests.of_other(&group, shim).map(|known| known.since);
        match state {
            Some(state) if other.is_some_and(|since| since > state.since) => false,
            Some(state) => {
                guests.insert(group, state, shim);
                false
            }
            None if other.is_some() => false,
            None => {
                guests.remove(&group);
                true
            }
        }
    }

    /// A requested move has reached its next stage.
    pub(crate) fn tell_stage(&self, id: u64, stage: String) {
        if let Some(progress) = self.migrations.borrow().get(&id).and_then(|migration| migration.progress.as_ref()) {
            // Whoever asked may have gone, here and below.
            let _ = progress.send(stage);
        }
    }

    /// A requested move is done, or off.
    pub(crate) fn answer_migration(&self, id: u64, result: Result<Moved, MoveError>) {
        if let Some(migration) = self.migrations.borrow_mut().remove(&id) {
            let _ = migration.reply.send(result);
        }
    }

    /// Answers [`Self::confirm_guests`].
    pub(crate) fn answer_confirmation(&self, id: u64) {
        if let Some((asked, _)) = self.confirmations.borrow_mut().remove(&id) {
            let _ = asked.send(());
        }
    }

    /// Answers [`Self::examine`].
    pub(crate) fn answer_examination(&self, id: u64, checks: Vec<Check>) {
        if let Some((asked, _)) = self.examinations.borrow_mut().remove(&id) {
            let _ = asked.send(checks);
        }
    }

    /// Answers [`Self::checkpoint`].
    pub(crate) fn answer_checkpoint(&self, id: u64, result: Result<Checkpoint, MoveError>) {
        if let Some((asked, _)) = self.checkpoints.borrow_mut().remove(&id) {
            let _ = asked.send(result);
        }
    }
}
