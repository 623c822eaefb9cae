//! The CPU features that this node's processes need. Those with a baseline can need fewer than the node has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::Mutex;
use mosix_attributes::cpu;
use mosix_eligibility::facts;
use mosix_policy::{Features, NodeId};
use tokio::task::spawn_blocking;

use crate::Scheduler;

/// Minimum interval between two examinations of the candidates.
const INTERVAL: Duration = Duration::from_secs(2);

/// The needs of the candidates for balancing. An examination reads their memory and files, so it runs on another thread.
#[derive(Default)]
pub(crate) struct Baselines(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    known: BTreeMap<i32, Features>,
    /// The processes that have been asked for since the last examination.
    asked: BTreeMap<i32, Features>,
    examined: Option<Instant>,
}

impl Baselines {
    /// As of the last examination. There is none while all known nodes have this node's features.
    pub(crate) fn needs(&self, scheduler: &Scheduler, pid: i32) -> Features {
        let own = scheduler.features;
        if common(scheduler).covers(own) {
            return own;
        }
        let mut state = self.0.lock();
        if Arc::strong_count(&self.0) == 1 {
            state.asked.insert(pid, own);
            if state.examined.is_none_or(|then| then.elapsed() >= INTERVAL) {
                let (shared, mut asked) = (self.0.clone(), std::mem::take(&mut state.asked));
                spawn_blocking(move || {
                    asked.iter_mut().for_each(|(pid, needs)| *needs = of_tree(*pid, own));
                    let mut state = shared.lock();
                    (state.known, state.examined) = (asked, Some(Instant::now()));
                });
            }
        }
        state.known.get(&pid).copied().unwrap_or(own)
    }
}

fn of_tree(pid: i32, own: Features) -> Features {
    cpu::needs(&facts::descendants(pid).unwrap_or_default(), own)
}

/// The present needs of a process that has not left. For a `target` that has all features they are all, so that it may load any code there.
pub(crate) async fn needs_now(scheduler: &Scheduler, pid: i32, target: Option<NodeId>) -> Features {
    let own = scheduler.features;
    let theirs = target.and_then(|target| Some(scheduler.peers.window.borrow().get(target)?.record.features));
    if theirs.unwrap_or_else(|| common(scheduler)).covers(own) || target == Some(scheduler.node.id()) {
        return own;
    }
    spawn_blocking(move || of_tree(pid, own)).await.unwrap_or(own)
}

/// Why the baseline of a process that has not left does not hold.
pub(crate) async fn exceptions(scheduler: &Scheduler, pid: i32) -> Vec<String> {
    let own = scheduler.features;
    let all = spawn_blocking(move || cpu::beyond_baseline(&facts::descendants(pid).unwrap_or_default(), own)).await.unwrap_or_default();
    all.into_iter().take(3).map(|why| format!("CPUs with only its baseline, because {why}")).collect()
}

/// The features of this node that all known nodes have.
pub fn common(scheduler: &Scheduler) -> Features {
    scheduler.peers.window.borrow().entries().map(|heard| heard.record.features).fold(scheduler.features, Features::within)
}
