//! Lends stubs to a process that leaves home while some of its descendants are already remote. The stubs of the descendants move along, as
//! their placeholders in the process tree at the target. The deputy that owns these stubs lends them while the other group's processes are
//! frozen. Afterwards it watches the stubs again, and also reports to the other deputy what becomes of its processes.
//!
//! Meanwhile the deputy handles nothing else. Events wait, bounded as usual by the limits on messages from and to its guest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use mosix_deputy::StubError;
use mosix_engine::facts::descendants;
use mosix_node::cgroups::Membership;
use mosix_node::signal_queue::SignalQueue;
use mosix_node::stubs;
use mosix_node::sys::has_ended;
use tokio::sync::{mpsc, oneshot};

use super::split::Relative;
use super::{CATCHING_UP, DeputyTask, Event};
use crate::TREE_PATIENCE;

/// Request for the stubs below this process.
pub struct Lend {
    pub(crate) below: i32,
    pub(crate) since: Instant,
    pub(crate) reply: oneshot::Sender<Result<StubLoan, String>>,
}

/// Lent stubs, which nobody watches. When this is dropped, their deputy watches them again, unless `back` has reported that the other
/// group's processes have left and that the stubs are already watched.
pub(crate) struct StubLoan {
    pub(crate) pids: Vec<i32>,
    /// CRIU's names of their open files, to be declared as external.
    pub(crate) external: Vec<String>,
    pub(crate) signal_queue: Arc<SignalQueue>,
    /// Returns the stubs, with the queue of the other deputy, which is told what becomes of their processes.
    pub(crate) back: oneshot::Sender<mpsc::Sender<Event>>,
}

impl DeputyTask {
    /// Puts the request back into the queue.
    pub(super) fn lend_later(&self, lend: Lend) {
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(CATCHING_UP).await;
            let _ = events.send(Event::Lend(lend)).await;
        });
    }

    pub(super) async fn lend(&mut self, Lend { below, since, reply }: Lend, queue: &mut mpsc::Receiver<Event>) {
        let tree = descendants(below).unwrap_or_default();
        let wanted: BTreeSet<i32> = self.alive.iter().copied().filter(|pid| tree.contains(pid)).collect();
        let is_busy = self.order.is_some() || self.body.is_some() || !self.machine.at_rest() || self.is_parting();
        if is_busy && since.elapsed() < TREE_PATIENCE {
            // The end of a move is reported before the last holder has released the group.
            self.lend_later(Lend { below, since, reply });
            return;
        }
        let laid_down = if is_busy { Err("it is being moved itself".to_owned()) } else { self.lay_down(&wanted).await };
        let pids = match laid_down {
            Ok(pids) => pids,
            Err(why) => {
                let process = self.plan.root.pid;
                let _ = reply
                    .send(Err(format!("process {process} of its tree, which is away, does not go along: {why}; try again in a moment")));
                return;
            }
        };
        let external = self.plan.channels.iter().filter_map(|channel| channel.external.clone()).chain(self.plan.external_terminals());
        let (back, returned) = oneshot::channel();
        let loan =
            StubLoan { pids: pids.keys().copied().collect(), external: external.collect(), signal_queue: self.signal_queue.clone(), back };
        let _ = reply.send(Ok(loan));
        let mut waiting = Vec::new();
        tokio::pin!(returned);
        let relative = loop {
            tokio::select! {
                relative = &mut returned => break relative.ok(),
                Some(event) = queue.recv() => waiting.push(event),
            }
        };
        match relative {
            Some(events) => {
                let killed: Vec<i32> = pids.keys().copied().filter(|pid| has_ended(*pid)).collect();
                self.relatives.push(Relative { events, members: pids.into_keys().collect() });
                for pid in killed {
                    self.was_killed(pid).await;
                }
            }
            None => self.raise(pids).await,
        }
        for event in waiting {
            self.take(event).await;
            self.finish_if_ended().await;
        }
    }

    /// Returns the stubs that still live, with the cgroups that they belong to.
    async fn lay_down(&mut self, pids: &BTreeSet<i32>) -> Result<BTreeMap<i32, Membership>, String> {
        let mut laid_down = BTreeMap::new();
        for pid in pids {
            let place = stubs::place_of(*pid, &self.node.freezer_root);
            match self.watcher_call(*pid, |watcher, pid| watcher.lay_down(pid)).await {
                Ok(()) => drop(laid_down.insert(*pid, place)),
                Err(StubError::Gone { .. }) => self.was_killed(*pid).await,
                Err(error) => {
                    self.raise(laid_down).await;
                    return Err(error.to_string());
                }
            }
        }
        Ok(laid_down)
    }

    async fn raise(&mut self, pids: BTreeMap<i32, Membership>) {
        for (pid, back) in pids {
            let dir = self.node.freezer_root.join(format!("home-{:x}-{pid}", self.machine.stamp().group));
            if !stubs::raise(&self.node.watcher, pid, dir, &self.signal_queue, &back).await {
                self.was_killed(pid).await;
            }
        }
    }
}
