//! The thread that stops processes: to create or remove their twins, and while memory is exhausted.
//!
//! A process that is being stopped can need a far page, so the thread that serves faults must not do this. Faults that wait are the usual
//! brake; a stop is for processes that fill new mappings before these are registered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use mosix_eligibility::facts::descendants;
use mosix_sys::pause::Pause;
use tokio::sync::mpsc::UnboundedSender;

use super::roster::{self, Roster};
use crate::headroom::{Gauge, Level};
use crate::twin::Twin;

/// Maximum number of twins of one user.
const MAX_TWINS: usize = 256;
/// A process gets no second twin, or attempt at one, within this time.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a search for new processes, as a multiple of the time that it took.
const REST: u32 = 20;
/// The same while new ones are found.
const SHORT_REST: u32 = 3;

pub(super) struct Tracer {
    uid: u32,
    roster: Roster,
    created: UnboundedSender<Twin>,
    pauses: BTreeMap<i32, Pause>,
    /// The threads that create twins. In turn, that would leave the processes of a burst time to fill the node.
    creating: BTreeMap<i32, JoinHandle<()>>,
    tried: BTreeMap<i32, Instant>,
    search_due: Instant,
}

impl Tracer {
    pub(super) fn new(uid: u32, roster: Roster, created: UnboundedSender<Twin>) -> Self {
        Self {
            uid,
            roster,
            created,
            pauses: BTreeMap::new(),
            creating: BTreeMap::new(),
            tried: BTreeMap::new(),
            search_due: Instant::now(),
        }
    }

    /// Removes the twins that are `retired`, and runs until that channel closes.
    pub(super) fn run(mut self, retired: &Receiver<Twin>) {
        let mut gauge = Gauge::default();
        loop {
            let headroom = gauge.read();
            self.brake(headroom.level());
            if Instant::now() >= self.search_due {
                self.search().into_iter().for_each(|pid| self.attach(pid));
            }
            match retired.recv_timeout(headroom.interval()) {
                Ok(twin) => self.detach(twin),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn brake(&mut self, level: Level) {
        let roster = self.roster.lock();
        let is_braked = |pid| !roster.is_stuck && (level == Level::Exhausted || level == Level::Low && self.pauses.contains_key(pid));
        let wanted: BTreeSet<i32> =
            roster.attached.iter().filter(|pid| is_braked(*pid) || roster.obstructing.contains(pid)).copied().collect();
        drop(roster);
        self.pauses.retain(|pid, _| wanted.contains(pid));
        self.creating.retain(|_, thread| !thread.is_finished());
        for pid in wanted.into_iter().filter(|pid| !self.creating.contains_key(pid)) {
            self.pauses.entry(pid).or_insert_with(|| Pause::begin(pid));
        }
    }

    fn search(&mut self) -> Vec<i32> {
        let begun = Instant::now();
        self.tried.retain(|_, at| at.elapsed() < RETRY_PAUSE);
        let (mut roots, attached) = {
            let mut roster = self.roster.lock();
            roster.forget_ended();
            (roster.jobs.keys().copied().collect::<Vec<_>>(), roster.attached.clone())
        };
        // A process may have outlived the first one of its job.
        roots.extend(&attached);
        let mut all = BTreeSet::new();
        for root in roots {
            if !all.contains(&root) {
                all.extend(descendants(root).unwrap_or_default());
            }
        }
        let found: Vec<i32> =
            all.difference(&attached).copied().filter(|pid| !self.tried.contains_key(pid) && roster::needs_twin(*pid)).collect();
        let rest = if found.is_empty() && self.creating.is_empty() { REST } else { SHORT_REST };
        self.search_due = Instant::now() + (begun.elapsed() * rest).min(RETRY_PAUSE / 20);
        found
    }

    fn attach(&mut self, pid: i32) {
        {
            let mut roster = self.roster.lock();
            if roster.is_held(pid) || roster.attached.len() >= MAX_TWINS {
                return;
            }
            roster.attached.insert(pid);
        }
        self.tried.insert(pid, Instant::now());
        let (uid, roster, created) = (self.uid, self.roster.clone(), self.created.clone());
        let create = move || match roster::check(pid, uid).and_then(|()| Twin::create(pid, || roster::check(pid, uid).is_ok())) {
            Ok(twin) => drop(created.send(twin)),
            Err(error) => {
                tracing::debug!(pid, "the process cannot borrow memory: {error:#}");
                roster.lock().attached.remove(&pid);
            }
        };
        match Builder::new().name("twin".into()).spawn(create) {
            Ok(thread) => drop(self.creating.insert(pid, thread)),
            Err(_) => drop(self.roster.lock().attached.remove(&pid)),
        }
    }

    fn detach(&mut self, twin: Twin) {
        let pid = twin.process;
        self.pauses.remove(&pid);
        match twin.remove() {
            Ok(true) => {}
            // A new program needs its twin at once.
            Ok(false) => drop(self.tried.remove(&pid)),
            Err(error) => tracing::debug!(pid, "the memory of its twin stays mapped: {error:#}"),
        }
        self.roster.lock().attached.remove(&pid);
    }
}
