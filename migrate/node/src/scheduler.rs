//! `mosixd` as seen from here: admission control, and what it must know for its decisions.
//!
//! It may be absent at any time. Questions wait for the next one; what counts in its ledger ([`Reservation`], [`Departure`]) is told to each new one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mosix_link::local::{FromShim, MoveError, Took};
use mosix_policy::{Features, NodeId, Record, Request};
use mosix_wire::control::MemoryMode;
use mosix_wire::events::{Event, What};
use tokio::sync::{Notify, mpsc, oneshot};

/// Entries for `explain` and events that are kept while no `mosixd` is connected.
const MAX_NOTES: usize = 256;
/// For `mosixd` to answer a question. The source waits longer.
const PATIENCE: Duration = Duration::from_secs(8);

/// Handle for all tasks of the shim.
#[derive(Clone)]
pub struct Scheduler(Rc<State>);

struct State {
    way: Cell<MemoryMode>,
    link: RefCell<Option<mpsc::UnboundedSender<FromShim>>>,
    /// Notified when a `mosixd` has connected.
    connected: Notify,
    /// Where it takes connections of other nodes.
    socket: RefCell<PathBuf>,
    /// It connects to the shims of guests.
    meets_others: Cell<bool>,
    notes: RefCell<VecDeque<FromShim>>,
    /// By policy key.
    departing: RefCell<BTreeMap<u64, FromShim>>,
    /// By the home's number and that of the request, with the end of the reservation.
    expected: RefCell<BTreeMap<(u32, u64), (Request, Instant)>>,
    questions: RefCell<BTreeMap<u64, oneshot::Sender<Answer>>>,
    last_id: Cell<u64>,
}

/// Answer to a question about admission.
pub(crate) type Answer = Result<Record, (String, Record)>;

/// Why a guest is not admitted.
pub struct Refusal {
    pub why: String,
    /// `None`: nobody answered.
    pub record: Option<Record>,
}

impl Scheduler {
    /// Without a connection.
    pub(crate) fn new(way: MemoryMode) -> Self {
        Self(Rc::new(State {
            way: Cell::new(way),
            link: RefCell::default(),
            connected: Notify::new(),
            socket: RefCell::default(),
            meets_others: Cell::new(false),
            notes: RefCell::default(),
            departing: RefCell::default(),
            expected: RefCell::default(),
            questions: RefCell::default(),
            last_id: Cell::new(0),
        }))
    }

    /// A `mosixd` has connected, and takes connections of other nodes at `socket`. Returns its messages, which begin with what counts in its ledger.
    pub fn connect(&self, socket: PathBuf, meets_others: bool) -> mpsc::UnboundedReceiver<FromShim> {
        let (link, queue) = mpsc::unbounded_channel();
        let state = &self.0;
        let mut messages = vec![FromShim::Memory { way: state.way.get() }];
        messages.extend(state.departing.borrow().values().cloned());
        messages.extend(state.expected.borrow().values().map(|(request, until)| FromShim::Expected {
            request: request.clone(),
            lease_s: until.saturating_duration_since(Instant::now()).as_secs_f64(),
        }));
        messages.push(FromShim::Ready);
        messages.extend(std::mem::take(&mut *state.notes.borrow_mut()));
        // The receiver is right here.
        messages.into_iter().for_each(|message| drop(link.send(message)));
        *state.socket.borrow_mut() = socket;
        state.meets_others.set(meets_others);
        *state.link.borrow_mut() = Some(link);
        // Its predecessor answers no more.
        state.questions.borrow_mut().clear();
        state.connected.notify_waiters();
        queue
    }

    /// The connection that gave out these messages has ended.
    pub fn disconnect(&self, queue: mpsc::UnboundedReceiver<FromShim>) {
        drop(queue);
        let is_closed = self.0.link.borrow().as_ref().is_none_or(mpsc::UnboundedSender::is_closed);
        if is_closed {
            self.0.link.take();
            self.0.questions.borrow_mut().clear();
        }
    }

    pub fn is_connected(&self) -> bool {
        self.0.link.borrow().is_some()
    }

    /// The last `mosixd` connects to the shims of guests, as the next one will.
    pub fn meets_others(&self) -> bool {
        self.0.meets_others.get()
    }

    /// Where `mosixd` takes connections of other nodes.
    pub fn socket(&self) -> PathBuf {
        self.0.socket.borrow().clone()
    }

    /// Tells `mosixd`, if there is one. Entries for `explain` and events wait for the next.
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

    /// Something waits for the next `mosixd`.
    pub fn has_news(&self) -> bool {
        !self.0.notes.borrow().is_empty()
    }

    /// An entry for `explain`.
    pub fn note(&self, rule: &str, key: u64, text: String) {
        self.tell(FromShim::Note { rule: rule.to_owned(), key, text });
    }

    /// For the record of events: a move that began with this admission request.
    pub fn record(&self, request: u64, what: What) {
        let time_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        self.tell(FromShim::Event { request, event: Box::new(Event { seq: 0, time_ms, what }) });
    }

    /// Another node's record has come with an answer.
    pub fn heard(&self, record: Record) {
        self.tell(FromShim::Heard { record });
    }

    pub(crate) fn set_memory_mode(&self, way: MemoryMode) {
        self.0.way.set(way);
        self.tell(FromShim::Memory { way });
    }

    /// Asks whether a guest may come within `lease`.
    ///
    /// # Errors
    /// It may not, or no `mosixd` answers in time.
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
        match tokio::time::timeout(PATIENCE, asking).await {
            Ok(Ok(record)) => {
                let key = (request.home.0, request.id);
                self.0.expected.borrow_mut().insert(key, (request.clone(), Instant::now() + lease));
                Ok((Reservation { scheduler: self.clone(), key, is_open: true }, record))
            }
            Ok(Err((why, record))) => Err(Refusal { why, record: Some(record) }),
            Err(_) => Err(Refusal { why: "mosixd does not run there at present: try again later".to_owned(), record: None }),
        }
    }

    /// `None`: `mosixd` has ended, or there is none.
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

    /// `mosixd` has answered a question.
    pub fn answered(&self, id: u64, answer: Answer) {
        if let Some(question) = self.0.questions.borrow_mut().remove(&id) {
            // Whoever asked may have given up. A reservation then ends with its lease.
            let _ = question.send(answer);
        }
    }

    /// The target has accepted a process of this node, which counts there from now on.
    pub fn depart(&self, key: u64, pid: i32, cpus: Option<u16>, memory_bytes: u64) -> Departure {
        let message = FromShim::Departing { key, pid, cpus, memory_bytes };
        self.0.departing.borrow_mut().insert(key, message.clone());
        self.tell(message);
        Departure { scheduler: self.clone(), key, is_open: true }
    }

    /// A wish of this node has been dealt with.
    pub fn wish_is_answered(&self, key: u64) {
        self.tell(FromShim::Answered { key });
    }

    /// A wish of this node came to nothing.
    pub fn wish_is_declined(&self, key: u64, target: NodeId, is_part: bool, error: MoveError) {
        self.tell(FromShim::Declined { key, target, is_part, error });
    }

    /// A process of this node runs elsewhere, and the move took so much.
    pub fn sent(&self, memory_bytes: u64, target: NodeId, took: Took) {
        self.tell(FromShim::Sent { memory_bytes, target, took });
    }
}

/// Room for a guest that has not come. Given up when it is dropped.
pub struct Reservation {
    scheduler: Scheduler,
    key: (u32, u64),
    is_open: bool,
}

impl Reservation {
    /// The guest runs.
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

/// A process that is leaving this node. It remains if this is dropped.
pub struct Departure {
    scheduler: Scheduler,
    key: u64,
    is_open: bool,
}

impl Departure {
    /// It runs elsewhere.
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

/// This node's record while no `mosixd` answers: it takes no guests.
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
