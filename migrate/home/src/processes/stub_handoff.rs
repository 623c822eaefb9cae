//! Hands stubs off to a process that leaves home while some of its descendants are already remote. The stubs of the descendants move along, as their
//! placeholders in the process tree at the target. The deputy that owns these stubs detaches from them while the other group's processes are frozen.
//! Afterwards it watches the stubs again, and also reports stops and exits of its processes to the other deputy.
//!
//! Meanwhile the deputy handles nothing else. Events wait, bounded as usual by the limits on messages from and to its guest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use mosix_eligibility::facts::descendants;
use mosix_protocol::local::MoveError;
use mosix_runtime::cgroups::Membership;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs;
use mosix_runtime::sys::has_ended;
use mosix_stub::StubError;
use tokio::sync::{mpsc, oneshot};

use super::MemberEvent;
use crate::deputy::DeputyTask;
use crate::deputy::inbox::Inbox;
use crate::{Event, POLL_INTERVAL, TREE_TIMEOUT};

/// Request for the stubs that descend from the process `below`.
pub struct HandoffRequest {
    pub(crate) below: i32,
    pub(crate) since: Instant,
    pub(crate) reply: oneshot::Sender<Result<StubHandoff, MoveError>>,
}

/// Detached stubs, which no deputy watches. When this is dropped, their deputy watches them again, unless `back` has reported that the other group's
/// processes have left and that the stubs are already watched.
pub(crate) struct StubHandoff {
    pub(crate) pids: Vec<i32>,
    /// CRIU's names of their open files, to be declared as external.
    pub(crate) external: Vec<String>,
    pub(crate) signal_queue: Arc<SignalQueue>,
    /// Returns the stubs, with the event queue of the other deputy, to which stops and exits of their processes are reported.
    pub(crate) back: oneshot::Sender<mpsc::Sender<Event>>,
}

impl DeputyTask {
    /// Puts the request back into the queue.
    pub(crate) fn retry_handoff(&self, request: HandoffRequest) {
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(POLL_INTERVAL).await;
            let _ = events.send(Event::Member(MemberEvent::StubHandoff(request))).await;
        });
    }

    pub(crate) async fn hand_off_stubs(&mut self, HandoffRequest { below, since, reply }: HandoffRequest, inbox: &mut Inbox) {
        let tree = descendants(below).unwrap_or_default();
        let wanted: BTreeSet<i32> = self.members.alive().iter().copied().filter(|pid| tree.contains(pid)).collect();
        let is_busy = self.is_unsettled();
        if is_busy && since.elapsed() < TREE_TIMEOUT {
            // The end of a move is reported before the last holder has released the group.
            self.retry_handoff(HandoffRequest { below, since, reply });
            return;
        }
        let detached = if is_busy { Err("that process is being moved".to_owned()) } else { self.detach_stubs(&wanted).await };
        let pids = match detached {
            Ok(pids) => pids,
            Err(why) => {
                let process = self.plan.root.pid;
                let why = format!("cannot take the stub of the remote descendant {process} along: {why}; try again in a moment");
                let _ = reply.send(Err(MoveError::transient(why)));
                return;
            }
        };
        let external = self.plan.channels.iter().filter_map(|channel| channel.external.clone()).chain(self.plan.external_terminals());
        let (back, returned) = oneshot::channel();
        let handoff = StubHandoff {
            pids: pids.keys().copied().collect(),
            external: external.collect(),
            signal_queue: self.members.signal_queue().clone(),
            back,
        };
        let _ = reply.send(Ok(handoff));
        let mut waiting = Vec::new();
        tokio::pin!(returned);
        let relative = loop {
            tokio::select! {
                relative = &mut returned => break relative.ok(),
                Some(event) = inbox.recv() => waiting.push(event),
            }
        };
        match relative {
            Some(events) => {
                let killed: Vec<i32> = pids.keys().copied().filter(|pid| has_ended(*pid)).collect();
                self.splits.add_relative(events, pids.into_keys().collect());
                for pid in killed {
                    self.was_killed(pid).await;
                }
            }
            None => self.reattach_stubs(pids).await,
        }
        for event in waiting {
            self.take(event).await;
            self.finish_if_ended().await;
        }
    }

    /// Detaches the watcher from these stubs. Returns those that still live, with the cgroups that they belong to.
    async fn detach_stubs(&mut self, pids: &BTreeSet<i32>) -> Result<BTreeMap<i32, Membership>, String> {
        let mut detached = BTreeMap::new();
        for pid in pids {
            let place = stubs::place_of(*pid, &self.node.cgroups.home);
            match self.watcher_call(*pid, |watcher, pid| watcher.lay_down(pid)).await {
                Ok(()) => drop(detached.insert(*pid, place)),
                Err(StubError::Gone { .. }) => self.was_killed(*pid).await,
                Err(error) => {
                    self.reattach_stubs(detached).await;
                    return Err(error.to_string());
                }
            }
        }
        Ok(detached)
    }

    async fn reattach_stubs(&mut self, pids: BTreeMap<i32, Membership>) {
        for (pid, back) in pids {
            let dir = self.node.cgroups.home.join(format!("home-{:x}-{pid}", self.machine.migration_id().group));
            if !stubs::raise(&self.node.watcher, pid, true, dir, self.members.signal_queue(), &back).await {
                self.was_killed(pid).await;
            }
        }
    }
}
