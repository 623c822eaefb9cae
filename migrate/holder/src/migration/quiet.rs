//! Quiesces a guest before it is dumped for a hop, so that no message or connection is cut off halfway.
//!
//! ```text
//! sending thread                 guest task                                                   home
//! CRIU is ready: HopFreezes -->  Settling ------------------------------------------------->  holds back new connections
//!                                waits until the guest has accepted existing ones  <--------  KeepsNew
//! CRIU stops it  <-------------  Freezing ------------------------------------------------->  queues its orders, answers Quiet
//! HopStopped --------------->    waits for the TCP close of connections that the guest closed
//!                                Still ---------------------------------------------------->  holds back packets
//! CRIU continues  <------------  waits until all earlier packets have arrived  <------------  KeepsPackets
//! ```
//!
//! A guest without sockets needs only `Freezing`.

use mosix_protocol::peer::FromHolder;

use super::dumper::Go;
use crate::task::{Event, GuestTask};

impl GuestTask {
    /// CRIU is about to stop the guest. Connections that peers have begun are completed first.
    pub(crate) async fn hop_freezes(&mut self, go: Go) {
        if self.network.is_none() {
            return self.hop_settled(go, Ok(())).await;
        }
        self.ask_home(FromHolder::Settling, go).await;
    }

    /// Sends a message to home; the sending thread waits for the answer.
    async fn ask_home(&mut self, message: FromHolder, go: Go) {
        let Some(hop) = &mut self.hop else { return };
        hop.asked = Some(go);
        self.tell_home(message).await;
    }

    /// Home holds back new connections.
    pub(crate) fn hop_settles(&mut self) {
        let (Some(network), Some(go)) = (&self.network, self.hop.as_mut().and_then(|hop| hop.asked.take())) else { return };
        let (settled, events) = (network.settled(self.freezer_members()), self.events.clone());
        tokio::task::spawn_local(async move {
            let settled = settled.await;
            let _ = events.send(Event::HopSettled(go, settled)).await;
        });
    }

    /// From now on orders from home are queued. Those delivered before are ahead of `GoOn` in the agent's queue.
    pub(crate) async fn hop_settled(&mut self, go: Go, mut settled: Result<(), String>) {
        if self.hop.is_some() && settled.is_ok() {
            self.inputs.close_all();
            self.peer_channels.forbid();
            self.reap_peer_channels().await;
            settled = self.detach_placeholders().await;
        }
        let Some(hop) = &mut self.hop else { return };
        hop.freezing = settled.is_ok();
        if hop.freezing {
            self.tell_home(FromHolder::Freezing).await;
        }
        let _ = go.try_send(settled);
    }

    /// The threads are stopped. The kernel still serves the connections, until those that the guest had just closed have finished the TCP
    /// close.
    pub(crate) fn hop_stopped(&self, go: Go) {
        let Some(network) = &self.network else { return };
        let (drained, events) = (network.drained(self.freezer_members()), self.events.clone());
        tokio::task::spawn_local(async move {
            let drained = drained.await;
            let _ = events.send(Event::HopDrained(go, drained)).await;
        });
    }

    /// The wait for the TCP close is over. If it has succeeded, asks home to hold back packets.
    pub(crate) async fn hop_drained(&mut self, go: Go, drained: Result<(), String>) {
        match drained {
            Ok(()) => self.ask_home(FromHolder::Still, go).await,
            Err(_) => drop(go.try_send(drained)),
        }
    }

    /// Home holds back packets: waits for those that it sent before `mark`.
    pub(crate) fn hop_packets_held(&mut self, mark: u32) {
        let (Some(network), Some(go)) = (&self.network, self.hop.as_mut().and_then(|hop| hop.asked.take())) else { return };
        let emptied = network.emptied(mark, self.freezer_members());
        tokio::task::spawn_local(async move {
            emptied.await;
            let _ = go.try_send(Ok(()));
        });
    }

    /// Home sends no more orders: the result can be reported if the body has been sent.
    pub(crate) async fn hop_is_quiet(&mut self) {
        let Some(hop) = &mut self.hop else { return };
        hop.quiet = true;
        if let Some(sent) = hop.sent.take() {
            self.hop_sent(sent).await;
        }
    }
}
