//! End of a guest on this node: it has exited, has moved on, or never arrived.

use std::time::Duration;

use mosix_criu::freezer::{Freezer, WAITING_ROOM};
use mosix_protocol::local::PostCopyEnd;
use mosix_runtime::agent::Ending;
use mosix_runtime::cgroups::remove_when_empty;
use mosix_transfer::files;

use super::body::ReceivingThread;
use crate::seat::Seats;
use crate::task::GuestTask;

/// How often, and at what interval, the processes of a cancelled split are moved back to their old group.
const REJOIN_ATTEMPTS: u32 = 300;
const REJOIN_PAUSE: Duration = Duration::from_secs(1);

impl GuestTask {
    /// Ends the agent, and with it the guest. An agent whose job has exited may be kept for the next one.
    pub(super) fn dismiss_agent(&mut self) {
        self.channels.close();
        match self.seat.take() {
            Some(seat)
                if seat.is_idle()
                    && let Some(agent) = self.links.take_agent() =>
            {
                Seats::park(&self.group.host, seat, agent)
            }
            seat => seat.into_iter().for_each(|seat| seat.leave_environment()),
        }
        self.links.dismiss_agent();
    }

    pub(crate) async fn clean_up(mut self, writer_task: tokio::task::JoinHandle<()>) {
        self.dismiss_agent();
        self.arrival.cancel_return();
        self.channels.peers().reap(&self.links).await;
        let hop_dir = self.hop.as_ref().map(|hop| hop.dir().to_owned());
        if let Some(origin) = self.origin.take().filter(|_| !self.hop_state.has_sent_body()) {
            // CRIU detaches when the agent has exited.
            if let Some(ending) = self.links.take_ending() {
                let _ = tokio::task::spawn_blocking(move || ending.join()).await;
            }
            // Whatever is still in this group's cgroup is killed below.
            for _ in 0..REJOIN_ATTEMPTS {
                if origin.rejoin(&self.group) {
                    break;
                }
                tokio::time::sleep(REJOIN_PAUSE).await;
            }
        }
        for key in self.requests.take_process_keys() {
            self.group.node().scheduler.wish_is_answered(key);
        }
        let supplying = self.hop.take_if(|hop| hop.is_supplying());
        self.end_hop(true);
        self.arrival.cancel();
        if supplying.is_some() {
            // It stays registered, so that a drain and a shutdown wait for it.
            let mut info = self.group.info.borrow_mut();
            (info.running, info.outer_pid, info.agent_pid) = (false, None, None);
            let (shim_pid, process) = (std::process::id().cast_signed(), &self.group.process);
            info.postcopy =
                Some(PostCopyEnd::Supplying { shim_pid, home_pid: process.pid, command: process.comm.clone(), uid: process.uid });
        } else {
            self.group.host.unregister(self.group.stamp);
        }
        let freezer = self.group.freezer.clone();
        let (images_dir, receiving) = self.arrival.take_transfer();
        // The agent takes a moment to exit, and after a hop the frozen body here is a duplicate that must not run even for that long. So
        // its processes are killed before the thaw: killed tasks never return to user space. If the kernel refuses, the cgroup stays frozen.
        let is_killed =
            freezer.kill().inspect_err(|error| tracing::warn!("cannot kill the remaining processes of a guest: {error}")).is_ok();
        let (ending, network) = (self.links.take_ending(), self.network.take());
        let must_drain_network = self.arrival.has_ended();
        if self.arrival.must_remember_copy() {
            self.group.host.note_never_ran(self.group.stamp, self.links.lease());
        }
        let state_dir = self.group.node().config.state_dir.clone();
        let removal = tokio::task::spawn_blocking(move || {
            if is_killed {
                let _ = freezer.thaw_killed();
            }
            // Until they have ended, the agent's CRIU and the receiving thread may still create files.
            ending.into_iter().for_each(Ending::join);
            receiving.into_iter().for_each(ReceivingThread::stop);
            for dir in std::iter::once(images_dir).chain(hop_dir) {
                files::discard(&dir);
            }
            remove_when_empty(&Freezer::known(freezer.dir().join(WAITING_ROOM)));
            remove_when_empty(&freezer);
            mosix_files::node_cache::Store::remove_if_unused(&state_dir);
        });
        // This shim may otherwise exit as soon as the guest has ended.
        let (needed, network) = (self.group.node().needed.clone(), network.filter(|_| must_drain_network));
        tokio::task::spawn_local(async move {
            if let Some(network) = network {
                network.finish().await;
            }
            let _ = removal.await;
            drop(needed);
        });
        drop(self.links);
        if let Some(hop) = supplying {
            hop.finish_supply(&self.group).await;
            self.group.host.unregister(self.group.stamp);
        }
        let _ = writer_task.await;
    }
}
