//! Admission control: the only way by which moves change the scheduler's state.
//!
//! A guest is admitted by the policy's verdict on the committed load of this node. Ledger entries are owned by guards ([`Reservation`], [`Departure`]) that
//! undo them on drop, so a shim that dies leaves none behind.

use std::rc::Rc;

use mosix_api::control::{MemoryMode, Moved};
use mosix_eligibility::facts::NamedFile;
use mosix_policy::{NodeId, Own, Record, Request, Reserved, Terms, Verdict};
use mosix_protocol::local::{Cause, MoveError, Took};

use crate::{Scheduler, asking, backoff, balance, bursts, cost, log, measure, polling, results, unfit};

/// The scheduler's interface for the side that moves processes.
pub trait Admission {
    /// Reserves room for a guest for `lease_s` seconds. `what` describes it for `mosixctl explain`.
    ///
    /// # Errors
    /// The policy refuses the guest, or the ledger cannot take the reservation.
    fn admit(&self, request: &Request, what: &str, lease_s: f64) -> Result<Reservation, Refusal>;

    /// Restores a reservation that an earlier `mosixd` has granted.
    fn readmit(&self, request: &Request, lease_s: f64) -> Reservation;

    /// Records that another node has accepted a process of this node; it counts there from now on. If `cpus` is `None`, its measured demand is used.
    fn depart(&self, key: u64, pid: i32, cpus: Option<u16>, memory_bytes: u64) -> Departure;

    /// Reports an outcome or a finding that later decisions depend on.
    fn report(&self, feedback: Feedback);
}

/// Why a guest is not admitted.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The policy's verdict.
    #[error("{0}")]
    Policy(mosix_policy::Refusal),
    /// The ledger is full, or has already completed this request.
    #[error("no more reservations are possible")]
    Ledger,
}

impl From<Refusal> for MoveError {
    fn from(refusal: Refusal) -> Self {
        let is_transient = matches!(refusal, Refusal::Policy(mosix_policy::Refusal::Busy { .. }));
        Self { is_transient, ..Self::new(Cause::Refused, refusal) }
    }
}

/// Outcomes of moves, and findings of the shims. Keys are the policy's: the pid of a process, or the number of a guest.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are described with their variants")]
pub enum Feedback {
    /// A process of this home has changed its state in [`Migrator::processes`](crate::Migrator::processes), or was removed from there.
    Process { pid: i32, is_removed: bool },
    /// A guest has changed its state in [`Migrator::guests`](crate::Migrator::guests), or was removed from there.
    Guest { group: u64, is_removed: bool },
    /// A request for a move is no longer pending.
    Answered { key: u64 },
    /// A hop of a guest, or of one of its processes (`is_part`), has failed.
    Declined { key: u64, target: NodeId, is_part: bool, error: MoveError },
    /// A process of this node now runs on `target`; `took` is the cost of the move.
    Sent { memory_bytes: u64, target: NodeId, took: Took },
    /// A move of a process of this home is complete.
    Completed { key: u64, moved: Box<Moved> },
    /// A move of a process of this home was aborted.
    GivenUp,
    /// How new moves copy memory.
    MemoryMode(MemoryMode),
    /// The files of a process that are missing on `target`, and those that are present.
    Files { key: u64, target: NodeId, missing: Vec<NamedFile>, present: Vec<NamedFile> },
    /// A process can only move with its parent while it runs `program`.
    Bound { pid: u32, program: Option<String> },
    /// A record of another node has arrived outside of gossip.
    Heard(Record),
    /// The member with this name cannot be reached.
    Unreachable(String),
    /// A process of this home comes home for a system call.
    Recalled { pid: i32, request: u64, call: String, stay: mosix_protocol::local::Stay },
}

impl Admission for Rc<Scheduler> {
    fn admit(&self, request: &Request, what: &str, lease_s: f64) -> Result<Reservation, Refusal> {
        release_advance(self, request);
        if reserve(self, request, what, lease_s)? == Reserved::New && matches!(request.terms, Terms::Exchange { .. }) {
            balance::complete_exchange(self, request.source.node);
        }
        polling::admitted(self, request);
        Ok(Reservation(Entry::new(self, request.home.0, request.id)))
    }

    fn readmit(&self, request: &Request, lease_s: f64) -> Reservation {
        add_to_ledger(self, request, lease_s);
        Reservation(Entry::new(self, request.home.0, request.id))
    }

    fn depart(&self, key: u64, pid: i32, cpus: Option<u16>, memory_bytes: u64) -> Departure {
        let (own, cpus) = (self.node.id().0, cpus.unwrap_or_else(|| measure::cpus_of_guest(self, pid)));
        self.ledger.borrow_mut().leave(own, key, cpus, memory_bytes);
        self.leaving.borrow_mut().insert(key, cpus);
        // It counts as gone, so other processes may follow while it is copied.
        asking::answered(self, key);
        Departure(Entry::new(self, own, key))
    }

    fn report(&self, feedback: Feedback) {
        match feedback {
            Feedback::Process { pid, is_removed } => {
                bursts::heard(self, pid);
                crate::gains::heard(self, pid);
                if is_removed {
                    crate::history::forget_if_ended(self, pid);
                } else {
                    crate::history::heard(self, pid);
                    results::heard(self, pid);
                }
                self.wake();
            }
            Feedback::Guest { group, is_removed } => {
                if is_removed {
                    // A pending request for its hop gets no answer any more.
                    asking::answered(self, group);
                }
                self.wake();
            }
            Feedback::Answered { key } => asking::answered(self, key),
            Feedback::Declined { key, target, is_part: true, error } if error.cause != Cause::Refused => {
                backoff::split_failed(self, key, target, &error);
            }
            Feedback::Declined { key, target, error, .. } => backoff::failed(self, key, target, &error),
            Feedback::Sent { memory_bytes, target, took } => {
                cost::note_departure(self, memory_bytes, took);
                backoff::clear(self, target);
            }
            Feedback::Completed { key, moved } => log::completed(self, key, &moved),
            Feedback::GivenUp => log::aborted(self),
            Feedback::MemoryMode(mode) => cost::set_memory_mode(self, mode),
            Feedback::Files { key, target, missing, present } => unfit::learn(self, key, target, &missing, &present),
            Feedback::Recalled { pid, request, call, stay } => super::recalls::heard(self, pid, request, call, stay),
            Feedback::Bound { pid, program } => balance::bind(self, pid, program.as_deref()),
            Feedback::Heard(record) => self.learn(record),
            Feedback::Unreachable(name) => self.mark_unreachable(&name),
        }
    }
}

/// Enters a guest into the ledger if the policy admits it. A refusal is counted and logged.
pub(crate) fn reserve(scheduler: &Scheduler, request: &Request, what: &str, lease_s: f64) -> Result<Reserved, Refusal> {
    judge_and_enter(scheduler, request, lease_s).inspect_err(|why| {
        scheduler.log.stats.borrow_mut().refused += 1;
        scheduler.remember("admit", None, format!("refused {what}: {why}"));
    })
}

/// Ends the advance reservation for a request. Returns false if there is none.
pub(crate) fn release_advance(scheduler: &Scheduler, request: &Request) -> bool {
    scheduler.advances.borrow_mut().remove(&(request.home.0, request.id)) && scheduler.ledger.borrow_mut().abort(request.home.0, request.id)
}

fn judge_and_enter(scheduler: &Scheduler, request: &Request, lease_s: f64) -> Result<Reserved, Refusal> {
    let own = Own {
        figures: scheduler.offered_figures(),
        incoming: scheduler.ledger.borrow().transfers(scheduler.cpus()).0,
        accepts_guests: scheduler.takes_guests(),
        guest_room: scheduler.guest_room(),
        features: scheduler.features.adapting(),
        lag_mean_s: scheduler.measured.lags.get().0,
        lag_min_s: scheduler.measured.lags.get().1,
    };
    if let Verdict::Refuse(why) = mosix_policy::admit(&scheduler.params, &own, request) {
        return Err(Refusal::Policy(why));
    }
    match add_to_ledger(scheduler, request, lease_s) {
        reserved @ (Reserved::New | Reserved::Again) => Ok(reserved),
        Reserved::Done | Reserved::Full => Err(Refusal::Ledger),
    }
}

fn add_to_ledger(scheduler: &Scheduler, request: &Request, lease_s: f64) -> Reserved {
    let until_s = scheduler.node.now_s() + lease_s;
    scheduler.ledger.borrow_mut().reserve(request.home.0, request.id, request.cpus, request.memory_bytes, until_s)
}

/// An entry of the ledger. Aborted on drop while it is open.
struct Entry {
    scheduler: Rc<Scheduler>,
    node: u32,
    id: u64,
    is_open: bool,
}

impl Entry {
    fn new(scheduler: &Rc<Scheduler>, node: u32, id: u64) -> Self {
        Self { scheduler: scheduler.clone(), node, id, is_open: true }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if self.is_open {
            self.scheduler.ledger.borrow_mut().abort(self.node, self.id);
        }
        self.scheduler.wake();
    }
}

/// Capacity reserved for an incoming guest. Released on drop.
#[must_use = "dropping it releases the room"]
pub struct Reservation(Entry);

impl Reservation {
    /// Completes the reservation: the guest runs here, and its whole move took `whole_s` seconds.
    pub fn arrived(mut self, memory_bytes: u64, whole_s: f64) {
        let Entry { scheduler, node, id, is_open } = &mut self.0;
        *is_open = false;
        scheduler.ledger.borrow_mut().arrive(*node, *id, scheduler.node.now_s());
        cost::note_arrival(scheduler, memory_bytes, whole_s);
    }
}

/// A process that is leaving this node. If the guard is dropped, the process counts here again.
#[must_use = "dropping it cancels the departure"]
pub struct Departure(Entry);

impl Departure {
    /// Completes the departure: the process runs on the target.
    pub fn left(mut self) {
        let Entry { scheduler, node, id, is_open } = &mut self.0;
        *is_open = false;
        scheduler.ledger.borrow_mut().gone(*node, *id, scheduler.node.now_s());
        scheduler.usher.borrow_mut().note_departure();
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        self.0.scheduler.leaving.borrow_mut().remove(&self.0.id);
    }
}
