//! Stubs in a body's process tree. They stand for remote processes, and move along with the body.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use antidote::Mutex;
use anyhow::Result;
use mosix_eligibility::facts::descendants;
use mosix_runtime::signal_queue::SignalQueue;
use tokio::sync::{mpsc, oneshot};

use crate::processes::MemberEvent;
use crate::processes::stub_handoff::{HandoffRequest, StubHandoff};
use crate::{Event, Home, stubs};

pub(super) struct TreeStubs {
    root: i32,
    known: Mutex<BTreeSet<i32>>,
    /// Deputies of the remote processes in the tree, and the stubs that they have handed off.
    owners: Vec<mpsc::Sender<Event>>,
    handoffs: Mutex<Vec<StubHandoff>>,
}

impl TreeStubs {
    pub(super) fn new(home: &Home, root: i32) -> Self {
        Self { root, known: Mutex::new(stubs(home)), owners: stub_owners(home, root), handoffs: Mutex::default() }
    }

    /// All stubs that may be in the tree.
    pub(super) fn known(&self) -> BTreeSet<i32> {
        self.known.lock().clone()
    }

    /// Borrows the stubs in this tree from their deputies: they are detached and move along.
    pub(super) fn borrow(&self) -> Result<()> {
        for owner in &self.owners {
            let (reply, answer) = oneshot::channel();
            let _ = owner.blocking_send(Event::Member(MemberEvent::StubHandoff(HandoffRequest {
                below: self.root,
                since: Instant::now(),
                reply,
            })));
            // Without an answer the deputy has ended, and its stubs with it.
            if let Ok(handoff) = answer.blocking_recv() {
                let handoff = handoff?;
                self.known.lock().extend(&handoff.pids);
                self.handoffs.lock().push(handoff);
            }
        }
        Ok(())
    }

    /// The borrowed stubs, each with the queue for its events.
    pub(super) fn borrowed(&self) -> Vec<(i32, Arc<SignalQueue>)> {
        let handoffs = self.handoffs.lock();
        handoffs.iter().flat_map(|handoff| handoff.pids.iter().map(|pid| (*pid, handoff.signal_queue.clone()))).collect()
    }

    pub(super) fn has_borrowed(&self) -> bool {
        !self.handoffs.lock().is_empty()
    }

    /// CRIU's names of the external files of the borrowed stubs.
    pub(super) fn external(&self) -> BTreeSet<String> {
        self.handoffs.lock().iter().flat_map(|handoff| handoff.external.clone()).collect()
    }

    /// The body has left: tells the owners that the deputy with the queue `events` has their stubs' copies.
    pub(super) fn confirm(&self, events: &mpsc::Sender<Event>) {
        for handoff in std::mem::take(&mut *self.handoffs.lock()) {
            let _ = handoff.back.send(events.clone());
        }
    }

    /// The body stays: the owners take their stubs back.
    pub(super) fn give_back(&self) {
        self.handoffs.lock().clear();
    }
}

/// Deputies of the remote processes below `root`.
fn stub_owners(home: &Home, root: i32) -> Vec<mpsc::Sender<Event>> {
    let tree = descendants(root).unwrap_or_default();
    let deputies = home.deputies.borrow();
    let away = tree.iter().filter_map(|pid| deputies.get(pid)).filter(|deputy| deputy.info.borrow().is_stub);
    away.map(|deputy| (deputy.info.borrow().group, deputy.events.clone())).collect::<BTreeMap<_, _>>().into_values().collect()
}
