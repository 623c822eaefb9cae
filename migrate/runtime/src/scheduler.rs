//! The shim's interface to `mosixd`: admission control, and the reports that `mosixd` needs for its decisions.
//!
//! `mosixd` may be absent at any time. Admission requests then wait for the next instance, and ledger entries ([`Reservation`], [`Departure`])
//! are replayed to each new instance.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mosix_api::control::MemoryMode;
use mosix_api::events::{Event, What};
use mosix_model::{Features, NodeId, Record, Request};
use mosix_protocol::local::{FromShim, MoveError, Took};
use tokio::sync::{Notify, mpsc, oneshot};

/// Maximum number of `explain` entries and events that are buffered while no `mosixd` is connected.
const MAX_NOTES: usize = 256;
/// Time limit for `mosixd` to answer an admission request. The source of the move waits longer.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(8);

/// Handle of the connection to `mosixd`, shared by all tasks of the shim.
#[derive(Clone)]
pub struct Scheduler(Rc<State>);

struct State {
    memory_mode: Cell<MemoryMode>,
    link: RefCell<Option<mpsc::UnboundedSender<FromShim>>>,
    /// Notified when a `mosixd` has connected.
    connected: Notify,
    /// Socket on which `mosixd` accepts connections of other nodes.
    socket: RefCell<PathBuf>,
    notes: RefCell<VecDeque<FromShim>>,
    /// Open departures, by policy key.
    departing: RefCell<BTreeMap<u64, FromShim>>,
    /// Open reservations with their expiry, by home and request ID.
    expected: RefCell<BTreeMap<(u32, u64), (Request, Instant)>>,
    questions: RefCell<BTreeMap<u64, oneshot::Sender<Answer>>>,
    last_id: Cell<u64>,
}

/// Answer to an admission request.
pub(crate) type Answer = Result<Record, (MoveError, Record)>;

/// Why a guest is not admitted.
pub struct Refusal {
    /// The reason.
    pub error: MoveError,
    /// This node's load record; `None` if no `mosixd` answered.
    pub record: Option<Record>,
}

impl Scheduler {
    /// Creates a handle that is not connected yet.
    pub(crate) fn new(memory_mode: MemoryMode) -> Self {
        Self(Rc::new(State {
            memory_mode: Cell::new(memory_mode),
            link: RefCell::default(),
            connected: Notify::new(),
            socket: RefCell::default(),
            notes: RefCell::default(),
            departing: RefCell::default(),
            expected: RefCell::default(),
            questions: RefCell::default(),
            last_id: Cell::new(0),
        }))
    }

    /// Registers a new `mosixd`, which accepts connections of other nodes at `socket`. Returns the queue of messages to it, which begins with the
    /// open ledger entries.
    pub fn connect(&self, socket: PathBuf) -> mpsc::UnboundedReceiver<FromShim> {
        let (link, queue) = mpsc::unbounded_channel();
        let state = &self.0;
        let mut messages = vec![FromShim::Memory { way: state.memory_mode.get() }];
        messages.extend(state.departing.borrow().values().cloned());
        messages.extend(state.expected.borrow().values().map(|(request, until)| FromShim::Expected {
            request: request.clone(),
            lease_s: until.saturating_duration_since(Instant::now()).as_secs_f64(),
        }));
        messages.push(FromShim::Ready);
        messages.extend(std::mem::take(&mut *state.notes.borrow_mut()));
        // Sending cannot fail: `queue` is still open.
        messages.into_iter().for_each(|message| drop(link.send(message)));
        *state.socket.borrow_mut() = socket;
        *state.link.borrow_mut() = Some(link);
        // The previous `mosixd` no longer answers; the waiting tasks ask again.
        state.questions.borrow_mut().clear();
        state.connected.notify_waiters();
        queue
    }

    /// Unregisters the connection that used `queue`, unless a newer one has replaced it.
    pub fn disconnect(&self, queue: mpsc::UnboundedReceiver<FromShim>) {
        drop(queue);
        let is_closed = self.0.link.borrow().as_ref().is_none_or(mpsc::UnboundedSender::is_closed);
        if is_closed {
            self.0.link.take();
            self.0.questions.borrow_mut().clear();
        }
    }

    /// Whether a `mosixd` is connected.
    pub fn is_connected(&self) -> bool {
        self.0.link.borrow().is_some()
    }

    /// Socket on which `mosixd` accepts connections of other nodes.
    pub fn socket(&self) -> PathBuf {
        self.0.socket.borrow().clone()
    }

    /// Sends a message to `mosixd`. If none is connected, `explain` entries and events are buffered, and other messages are dropped.
    pub fn tell(&self, message: FromShim) {
        let unsent = match &*self.0.link.borrow() {
            Some(link) => link.send(message).err().map(|error| error.0),
            None => Some(message),
        };
        if let Some(note @ (FromShim::Note { .. } | FromShim::Event { .. })) = unsent {
            let mut notes = self.0.notes.borrow_mut();
            if notes.len() >= MAX_NOTES {
                notes.pop_front();
            }
            notes.push_back(note);
        }
    }

    /// Whether messages are buffered for the next `mosixd`.
    pub fn has_news(&self) -> bool {
        !self.0.notes.borrow().is_empty()
    }

    /// Adds an entry for `explain`.
    pub fn note(&self, rule: &str, key: u64, text: String) {
        self.tell(FromShim::Note { uid: None, rule: rule.to_owned(), key, text });
    }

    /// The same about a process of user `uid` that is about to end.
    pub fn note_for(&self, uid: u32, rule: &str, key: u64, text: String) {
        self.tell(FromShim::Note { uid: Some(uid), rule: rule.to_owned(), key, text });
    }

    /// Adds to the event log an event of the move that began with the admission request `request`.
    pub fn record(&self, request: u64, what: What) {
        let time_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        self.tell(FromShim::Event { request, event: Box::new(Event { seq: 0, time_ms, what }) });
    }

    /// Reports another node's load record that arrived with an answer.
    pub fn heard(&self, record: Record) {
        self.tell(FromShim::Heard { record });
    }

    pub(crate) fn set_memory_mode(&self, memory_mode: MemoryMode) {
        self.0.memory_mode.set(memory_mode);
        self.tell(FromShim::Memory { way: memory_mode });
    }

    /// Requests admission of a guest that is to arrive within `lease`.
    ///
    /// # Errors
    /// `mosixd` refuses the guest, or does not answer in time.
    pub async fn admit(&self, request: &Request, what: String, lease: Duration) -> Result<(Reservation, Record), Refusal> {
        let asking = async {
            loop {
                let connected = self.0.connected.notified();
                if let Some(answer) = self.ask(request, what.clone(), lease).await {
                    return answer;
                }
                connected.await;
            }
        };
        match tokio::time::timeout(ADMISSION_TIMEOUT, asking).await {
            Ok(Ok(record)) => {
                let key = (request.home.0, request.id);
                self.0.expected.borrow_mut().insert(key, (request.clone(), Instant::now() + lease));
                Ok((Reservation { scheduler: self.clone(), key, is_open: true }, record))
            }
            Ok(Err((error, record))) => Err(Refusal { error, record: Some(record) }),
            Err(_) => Err(Refusal { error: MoveError::transient("mosixd does not run there at present; try again later"), record: None }),
        }
    }

    /// Sends one admission request; `None` if no `mosixd` is connected, or if it disconnects before it answers.
    async fn ask(&self, request: &Request, what: String, lease: Duration) -> Option<Answer> {
        if !self.is_connected() {
            return None;
        }
        let id = self.0.last_id.get() + 1;
        self.0.last_id.set(id);
        let (reply, answer) = oneshot::channel();
        self.0.questions.borrow_mut().insert(id, reply);
        self.tell(FromShim::Admit { id, request: request.clone(), what, lease_s: lease.as_secs_f64() });
        answer.await.ok()
    }

    /// Delivers the answer of `mosixd` to admission request `id`.
    pub fn answered(&self, id: u64, answer: Answer) {
        if let Some(question) = self.0.questions.borrow_mut().remove(&id) {
            // The requester may have timed out. The reservation then expires with its lease.
            let _ = question.send(answer);
        }
    }

    /// Reports that the target has accepted a process of this node, which counts towards the target's load from now on.
    pub fn depart(&self, key: u64, pid: i32, cpus: Option<u16>, memory_bytes: u64) -> Departure {
        let message = FromShim::Departing { key, pid, cpus, memory_bytes };
        self.0.departing.borrow_mut().insert(key, message.clone());
        self.tell(message);
        Departure { scheduler: self.clone(), key, is_open: true }
    }

    /// Reports that this node's request to move a guest, or one of its processes, has been handled.
    pub fn wish_is_answered(&self, key: u64) {
        self.tell(FromShim::Answered { key });
    }

    /// Reports that this node's request to move a guest, or one of its processes, has failed.
    pub fn wish_is_declined(&self, key: u64, target: NodeId, is_part: bool, error: MoveError) {
        self.tell(FromShim::Declined { key, target, is_part, error });
    }

    /// Reports a completed move from this node, with its cost.
    pub fn sent(&self, memory_bytes: u64, target: NodeId, took: Took) {
        self.tell(FromShim::Sent { memory_bytes, target, took });
    }
}

/// Capacity reserved for a guest that has not arrived yet. Dropping this releases it.
pub struct Reservation {
    scheduler: Scheduler,
    key: (u32, u64),
    is_open: bool,
}

impl Reservation {
    /// Reports that the guest runs here; `whole_s` is the duration of its move.
    pub fn arrived(mut self, memory_bytes: u64, whole_s: f64) {
        self.is_open = false;
        let (home, id) = self.key;
        self.scheduler.0.expected.borrow_mut().remove(&self.key);
        self.scheduler.tell(FromShim::Arrived { home: NodeId(home), id, memory_bytes, whole_s });
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.is_open {
            let (home, id) = self.key;
            self.scheduler.0.expected.borrow_mut().remove(&self.key);
            self.scheduler.tell(FromShim::Abandoned { home: NodeId(home), id });
        }
    }
}

/// A process that is leaving this node. Dropping this reports that it stays.
pub struct Departure {
    scheduler: Scheduler,
    key: u64,
    is_open: bool,
}

impl Departure {
    /// Reports that the process runs on the target.
    pub fn left(mut self) {
        self.end(FromShim::Departed { key: self.key });
    }

    fn end(&mut self, message: FromShim) {
        if std::mem::take(&mut self.is_open) {
            self.scheduler.0.departing.borrow_mut().remove(&self.key);
            self.scheduler.tell(message);
        }
    }
}

impl Drop for Departure {
    fn drop(&mut self) {
        self.end(FromShim::Remains { key: self.key });
    }
}

/// This node's load record while no `mosixd` answers: closed to guests.
pub fn closed_record(node: NodeId, features: Features) -> Record {
    Record {
        node,
        incarnation: 0,
        seq: 0,
        age_ms: 0,
        committed: 0,
        load: 0.0,
        speed: 1.0,
        cpus: 1,
        memory_total_bytes: 0,
        memory_free_bytes: 0,
        guests: 0,
        away: 0,
        closed: true,
        features,
        lag_mean_s: 0.0,
        lag_min_s: 0.0,
    }
}
