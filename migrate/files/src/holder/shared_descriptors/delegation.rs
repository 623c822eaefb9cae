//! Lock delegation: the guest's node grants record locks by itself while nobody else has the file open.
//!
//! An owner that unlocks a file [often](super::unlock_rate) asks for a delegation. Home closes a [gate](OpenGate) on the file, which holds up everybody who
//! opens it, and takes a lock on the whole file for that owner: the *cover*. From then on the owner's locks are only noted here ([`Ranges`]). When somebody
//! comes to the gate home recalls the delegation: the cover is reduced to the locks that the owner really has, and the gate opens.
//!
//! Home thus never holds less than the guest believes to have. If a recall is not answered in time the gate opens all the same, and others find the file locked.
//!
//! A delegation is also returned when another owner of the guest asks for a lock, when a descriptor of the file is closed, before a hop, and when it is not used.
//!
//! Only files on home's local file systems are delegated. Each delegated lock still costs one FUSE call.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::unlock_rate::UnlockRate;
use crate::holder::connection::Home;
use crate::lock;
use crate::lock_ranges::Ranges;
use crate::protocol::{Delegation, Done, Lock, MAX_DELEGATIONS, NO_FILE, Owner, What};
use crate::trees::protocol::User;

/// How often home is told of the calls that it has not seen. A delegation without any in that time is returned.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A delegation that has answered so many calls was worth its price, and the next one is asked for without a pause.
const WORTHWHILE_CALLS: u64 = 1000;

type Then = Box<dyn FnOnce() + Send>;

/// A file, by its node in one of the two file systems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Served(u16),
    InTree(u64),
}

/// The description at home on which a lock is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Description {
    Served(u16),
    InTree(User, u64),
}

/// A call of the guest that concerns the locks of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LockCall {
    Set(Description, Lock),
    Test(Description, Lock),
    Close,
}

/// Who answers a [`LockCall`].
pub(crate) enum Route {
    /// The lock is granted, or nothing conflicts with the one that is tested.
    Local,
    /// Home, which has the guest's exact locks as long as the ticket lives.
    Home(Ticket),
}

/// What a lock that goes home does besides, and a delegation does once. Both wait.
pub(crate) trait Coherence: Send + 'static {
    /// Has the guest see what others have written.
    fn refresh(&self);
    /// Has others see what the guest has written.
    fn flush(&self);
}

/// The delegations of one guest.
pub(crate) struct Delegations {
    home: Arc<Home>,
    /// Open files that have seen a [`LockCall`].
    files: Mutex<BTreeMap<Key, File>>,
}

#[derive(Default)]
struct File {
    state: State,
    /// Tickets that live.
    open_tickets: usize,
    /// Tickets so far.
    tickets: u64,
    rate: UnlockRate,
}

#[derive(Default)]
enum State {
    #[default]
    AtHome,
    /// The delegation is being taken or returned, and these wait for that.
    Changing(Vec<Then>),
    Held(Held),
}

struct Held {
    description: Description,
    cover: Lock,
    ranges: Ranges,
    /// Calls since the last report.
    calls: u32,
    /// Has the delegation returned.
    recall: Sender<()>,
    /// Calls that wait for that.
    waiting: Vec<Then>,
}

impl Held {
    /// Answers a call if the cover allows that. None overtakes one that waits.
    fn answers(&mut self, call: LockCall) -> bool {
        let (LockCall::Set(description, asked) | LockCall::Test(description, asked)) = call else { return false };
        if !self.waiting.is_empty() || (description, asked.owner) != (self.description, self.cover.owner) {
            return false;
        }
        // Under a shared cover other processes of the guest may have shared locks.
        let is_covered = i32::from(self.cover.kind) == libc::F_WRLCK || i32::from(asked.kind) != libc::F_WRLCK;
        let is_answered = is_covered && (matches!(call, LockCall::Test(..)) || self.ranges.set(&asked));
        self.calls = self.calls.saturating_add(is_answered.into());
        is_answered
    }
}

impl Delegations {
    pub(crate) fn new(home: Arc<Home>) -> Arc<Self> {
        Arc::new(Self { home, files: Mutex::default() })
    }

    /// Tells `then` who answers a call: at once, or on a thread that may wait when a delegation has been taken or returned.
    pub(crate) fn route(self: &Arc<Self>, key: Key, call: LockCall, then: impl FnOnce(Route) + Send + 'static) {
        let mut files = lock(&self.files);
        let file = files.entry(key).or_default();
        let waiting = match &mut file.state {
            State::AtHome => {
                (file.open_tickets, file.tickets) = (file.open_tickets + 1, file.tickets + 1);
                let first = (file.open_tickets == 1).then_some(file.tickets);
                drop(files);
                return then(Route::Home(Ticket { delegations: self.clone(), key, call, first }));
            }
            State::Changing(waiting) => waiting,
            State::Held(held) => {
                if held.answers(call) {
                    drop(files);
                    return then(Route::Local);
                }
                let _ = held.recall.send(());
                &mut held.waiting
            }
        };
        let delegations = self.clone();
        waiting.push(Box::new(move || delegations.route(key, call, then)));
    }

    /// Whether home will learn of an unlock of this file only when its delegation is returned.
    pub(crate) fn is_held(&self, key: Key) -> bool {
        lock(&self.files).get(&key).is_some_and(|file| matches!(file.state, State::Held(_)))
    }

    /// Returns all delegations of a frozen guest, and waits for that.
    pub(crate) fn return_all(self: &Arc<Self>) {
        let delegated: Vec<Key> = lock(&self.files).iter().filter(|(_, file)| file.is_delegated()).map(|(key, _)| *key).collect();
        let (returned, all_returned) = channel::<()>();
        for key in delegated {
            let returned = returned.clone();
            self.route(key, LockCall::Close, move |_| drop(returned));
        }
        drop(returned);
        let _ = all_returned.recv();
    }

    /// The life of one delegation, on a thread of its own. The file is [`State::Changing`], and the owner has no lock.
    fn hold(&self, key: Key, description: Description, owner: Owner, coherence: &impl Coherence) {
        let Ok(Done::Delegated(cover)) = self.ask(description, Delegation::Take(owner)) else { return self.enter(key, State::AtHome) };
        coherence.refresh();
        let (recall, recalled) = channel();
        let (by_home, (tell, has_rival)) = (recall.clone(), channel());
        self.ask_then(description, Delegation::AwaitRecall, move || tell.send(()).and(by_home.send(())).unwrap_or(()));
        self.enter(key, State::Held(Held { description, cover, ranges: Ranges::default(), calls: 0, recall, waiting: Vec::new() }));
        let calls = self.report_until_recall(key, description, &recalled);
        let ranges = self.with(key, |file| {
            if calls >= WORTHWHILE_CALLS {
                file.rate = UnlockRate::default();
            }
            let State::Held(held) = std::mem::take(&mut file.state) else { return Ranges::default() };
            file.state = State::Changing(held.waiting);
            held.ranges
        });
        coherence.flush();
        if has_rival.try_recv().is_ok() {
            self.home.await_output(None);
        }
        // It fails only if home has closed the file.
        let _ = self.ask(description, Delegation::Return(ranges.reductions_of(&cover)));
        self.enter(key, State::AtHome);
    }

    /// Returns the number of calls that were answered, when the delegation is recalled or idle.
    fn report_until_recall(&self, key: Key, description: Description, recalled: &Receiver<()>) -> u64 {
        let mut total = 0;
        loop {
            let is_recalled = recalled.recv_timeout(REPORT_INTERVAL) != Err(RecvTimeoutError::Timeout);
            let calls = self.with(key, |file| if let State::Held(held) = &mut file.state { std::mem::take(&mut held.calls) } else { 0 });
            total += u64::from(calls);
            if calls > 0 {
                self.ask_then(description, Delegation::Used(calls), || ());
            }
            if is_recalled || calls == 0 {
                return total;
            }
        }
    }

    /// Ends [`State::Changing`], and routes the calls that have waited.
    fn enter(&self, key: Key, state: State) {
        if let State::Changing(waiting) = self.with(key, |file| std::mem::replace(&mut file.state, state)) {
            waiting.into_iter().for_each(|then| then());
        }
    }

    fn with<T>(&self, key: Key, action: impl FnOnce(&mut File) -> T) -> T {
        action(lock(&self.files).entry(key).or_default())
    }

    fn ask(&self, description: Description, step: Delegation) -> Result<Done, i32> {
        let (file, what) = description.question(step);
        self.home.ask(file, &what)
    }

    fn ask_then(&self, description: Description, step: Delegation, then: impl FnOnce() + Send + 'static) {
        let (file, what) = description.question(step);
        self.home.ask_then(file, &what, |_| then());
    }
}

impl File {
    fn is_delegated(&self) -> bool {
        !matches!(self.state, State::AtHome)
    }
}

impl Description {
    fn question(self, step: Delegation) -> (u16, What) {
        match self {
            Self::Served(file) => (file, What::Delegation(None, step)),
            Self::InTree(user, handle) => (NO_FILE, What::Delegation(Some((user, handle)), step)),
        }
    }
}

/// A call that goes home. No delegation of its file is taken while it lives.
pub(crate) struct Ticket {
    delegations: Arc<Delegations>,
    key: Key,
    call: LockCall,
    /// Its number, if no other one lived when it was issued.
    first: Option<u64>,
}

impl Ticket {
    /// Home has done the call. If that has left its owner without a lock, and is one of many, asks for a delegation. Does not wait.
    pub(crate) fn done(self, coherence: impl Coherence) {
        let LockCall::Set(description, asked) = self.call else { return };
        if asked.owner == Owner::Flock || !asked.releases_all() {
            return;
        }
        let (delegations, key) = (self.delegations.clone(), self.key);
        let mut files = lock(&self.delegations.files);
        let has_room = files.values().filter(|file| file.is_delegated()).count() < MAX_DELEGATIONS;
        let file = files.entry(key).or_default();
        // After a call that overlapped with this one it is unknown which locks the owner has.
        if self.first == Some(file.tickets) && file.rate.note(Instant::now()) && has_room {
            let hold = move || delegations.hold(key, description, asked.owner, &coherence);
            if std::thread::Builder::new().name("delegation".into()).spawn(hold).is_ok() {
                file.state = State::Changing(Vec::new());
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut files = lock(&self.delegations.files);
        let Some(file) = files.get_mut(&self.key) else { return };
        file.open_tickets -= 1;
        if matches!(self.call, LockCall::Close) && file.open_tickets == 0 && !file.is_delegated() {
            files.remove(&self.key);
        }
    }
}

/// Waits for work that ends with a callback.
pub(crate) fn wait_for(work: impl FnOnce(Then)) {
    let (tell, done) = channel();
    work(Box::new(move || tell.send(()).unwrap_or(())));
    let _ = done.recv();
}

#[cfg(test)]
mod tests;
