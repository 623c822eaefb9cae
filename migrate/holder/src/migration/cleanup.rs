//! End of a guest on this node: it has exited, has moved on, or never arrived.

use std::sync::Arc;

use mosix_commit::DestinationState;
use mosix_runtime::agent::Ending;
use mosix_runtime::cgroups::remove_when_empty;
use mosix_transfer::files;

use crate::migration::hop::HopOrder;
use crate::task::{GuestTask, Receiving};

/// How often, and at what interval, the processes of a cancelled split are moved back to their old group.
const REJOIN_ATTEMPTS: u32 = 300;
const REJOIN_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

impl GuestTask {
    /// Removes the guest from the node's list, unless a later epoch has replaced it.
    pub(crate) fn unregister(&self) {
        let mut guests = self.host.guests.borrow_mut();
        if guests.get(&self.stamp.group).is_some_and(|guest| guest.stamp == self.stamp) {
            guests.remove(&self.stamp.group);
        }
        let mut copies = self.host.copies.borrow_mut();
        if copies.get(&self.stamp.group).is_some_and(|copy| copy.stamp == self.stamp) {
            copies.remove(&self.stamp.group);
        }
    }

    /// Orders a hop. It starts when all memory has arrived and all placeholders are watched; a guest cannot be dumped before.
    pub(crate) async fn hop_ordered(&mut self, order: HopOrder) {
        self.hop_waits = Some(order);
        self.hop_if_complete().await;
    }

    /// Starts a waiting hop if the guest is complete.
    pub(crate) async fn hop_if_complete(&mut self) {
        if self.is_incomplete() {
            return;
        }
        self.placeholders.drop_stale_messages();
        if let Some(order) = self.hop_waits.take() {
            self.start_hop(order).await;
        }
    }

    /// Memory is still missing, a process is being split off, or a placeholder is not watched yet.
    pub(crate) fn is_incomplete(&self) -> bool {
        !self.filled || self.placeholders.has_pending() || Arc::strong_count(&self.hold) > 1
    }

    /// Pids of its processes on this node.
    pub(crate) fn freezer_members(&self) -> Vec<i32> {
        self.freezer.members()
    }

    /// Closes the agent's socket. The agent then exits, and the kernel kills everything in its pid namespace.
    pub(crate) fn dismiss_agent(&mut self) {
        self.inputs.close_all();
        self.loans.forget();
        self.peer_channels.forbid();
        if let Some(agent) = self.agent.take() {
            self.ending = Some(agent.end());
        }
    }

    pub(crate) async fn clean_up(mut self, writer_task: tokio::task::JoinHandle<()>) {
        self.dismiss_agent();
        self.returning = None;
        self.reap_peer_channels().await;
        let hop_dir = self.hop_dir();
        if let Some(origin) = self.origin.take().filter(|_| !self.has_been_sent()) {
            // CRIU detaches when the agent has exited.
            if let Some(ending) = self.ending.take() {
                let _ = tokio::task::spawn_blocking(move || ending.join()).await;
            }
            // Whatever is still in this group's cgroup is killed below.
            for _ in 0..REJOIN_ATTEMPTS {
                if self.rejoin(&origin) {
                    break;
                }
                tokio::time::sleep(REJOIN_PAUSE).await;
            }
        }
        for key in std::mem::take(&mut self.wishes) {
            self.node.scheduler.wish_is_answered(key);
        }
        self.end_hop(true);
        self.reservation = None;
        self.unregister();
        let freezer = self.freezer.clone();
        let images_dir = self.images_dir.clone();
        // The agent takes a moment to exit, and after a hop the frozen body here is a duplicate that must not run even for that long. So
        // its processes are killed before the thaw: killed tasks never return to user space. If the kernel refuses, the cgroup stays frozen.
        let is_killed = freezer.kill().inspect_err(|error| tracing::warn!("cannot kill what is left of a guest: {error}")).is_ok();
        let (ending, receiving, network) = (self.ending.take(), self.receiving.take(), self.network.take());
        let must_drain_network = self.machine.state() == DestinationState::Ended;
        if self.machine.state() == DestinationState::Dropped && !self.is_aborted {
            self.host.note_never_ran(self.stamp, self.lease);
        }
        tokio::task::spawn_blocking(move || {
            if is_killed {
                let _ = freezer.thaw();
            }
            // Until they have ended, the agent's CRIU and the receiving thread may still create files.
            ending.into_iter().for_each(Ending::join);
            if let Some(Receiving { breaker, end }) = receiving {
                breaker.cut();
                let _ = end.recv();
            }
            for dir in std::iter::once(images_dir).chain(hop_dir) {
                files::discard(&dir);
            }
            remove_when_empty(&freezer);
        });
        if let Some(network) = network.filter(|_| must_drain_network) {
            // This shim may exit as soon as the guest has ended.
            let needed = self.node.needed.clone();
            tokio::task::spawn_local(async move {
                network.finish().await;
                drop(needed);
            });
        }
        drop(self.to_home);
        let _ = writer_task.await;
    }
}
