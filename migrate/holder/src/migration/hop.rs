//! A hop: this node sends a guest on to another one. This shim is the source, the guest's agent runs CRIU, and home coordinates.
//!
//! [`GuestTask::on_hop`] lists the phases. The guest gets all messages from home until shortly before it is stopped. Later ones are queued;
//! they return to home with the result, or go to the guest if it stays ([`super::hop_state`]). Before the dump the guest is quiesced, so that
//! no message or connection is cut off halfway:
//!
//! ```text
//! sending thread                 guest task                                                   home
//! CRIU is ready: CriuReady --->  Settling ------------------------------------------------->  holds back new connections
//!                                waits until the guest has accepted existing ones  <--------  KeepsNew
//! CRIU stops it  <-------------  Freezing ------------------------------------------------->  queues its orders, answers Quiet
//! Stopped ------------------>    waits for the TCP close of connections that the guest closed
//!                                Still ---------------------------------------------------->  holds back packets
//! CRIU continues  <------------  waits until all earlier packets have arrived  <------------  KeepsPackets
//! ```
//!
//! A guest without sockets needs only `Freezing`.

use mosix_protocol::agent::{FromAgent, ToAgent};
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::FromHolder;
use mosix_runtime::deferred_drop::drop_later;
use mosix_transfer::failure::classify;
use mosix_transfer::send::Sent;
use mosix_transfer::span;
use tracing::Instrument;

use super::dumper::Go;
use super::hop_state::{Action, Dump, HopOrder, Input, Route};
use super::source::Hop;
use crate::task::GuestTask;

/// Events of a hop, in the order of [`GuestTask::on_hop`].
pub enum HopEvent {
    /// Home orders a hop.
    Ordered(HopOrder),
    /// The agent reports CRIU's progress.
    Progress(FromAgent),
    /// CRIU is about to stop the guest.
    CriuReady(Go),
    /// Home holds back new connections.
    ConnectionsHeld,
    /// Result of waiting for the guest to accept its pending connections.
    Settled(Go, Result<(), String>),
    /// Home sends no more orders.
    Quiet,
    /// The guest's threads are stopped.
    Stopped(Go),
    /// Result of waiting for the TCP close of connections that the guest had closed.
    Drained(Go, Result<(), String>),
    /// Home holds back all packets after `mark`.
    PacketsHeld { mark: u32 },
    /// The guest is frozen and has been sent to the destination.
    Sent(Box<Sent>),
    /// CRIU has detached; or the dump has failed, and the guest continues.
    ThreadExited(Box<Result<Option<mosix_pages::Source>, MoveError>>),
    /// The guest runs at the destination.
    Release,
    /// Home cancels the hop.
    Thaw,
}

impl GuestTask {
    /// The phases of a hop:
    ///
    /// 1. **Copy.** Home orders the hop. The sending thread copies memory while the guest runs, then starts CRIU.
    /// 2. **Quiesce.** The guest accepts its pending connections, all channels pass through home again, and home's orders are queued.
    /// 3. **Stop.** CRIU stops the guest. Closed connections finish, and packets in flight arrive.
    /// 4. **Dump.** The thread sends the images. Home gets the queued orders back, then `Dumped`.
    /// 5. **Decision.** Home releases the frozen body, or thaws it. A thaw can come in any phase.
    ///
    /// At a post-copy this node then delivers pages until the destination has all, even if the guest task has ended for another reason.
    pub(crate) async fn on_hop(&mut self, event: HopEvent) {
        match event {
            // 1. Copy
            HopEvent::Ordered(order) => {
                self.step_hop(Input::Ordered(order)).await;
                self.hop_if_complete().await;
            }
            HopEvent::Progress(report) => self.forward_progress(report).await,
            // 2. Quiesce
            HopEvent::CriuReady(go) if self.network.is_none() => self.quiesce(go, Ok(())).await,
            HopEvent::CriuReady(go) => self.ask_home(FromHolder::Settling, go).await,
            HopEvent::ConnectionsHeld => self.settle_connections(),
            HopEvent::Settled(go, settled) => self.quiesce(go, settled).await,
            HopEvent::Quiet => self.step_hop(Input::Quiet).await,
            // 3. Stop
            HopEvent::Stopped(go) => self.drain_connections(go),
            HopEvent::Drained(go, Ok(())) => self.ask_home(FromHolder::Still, go).await,
            HopEvent::Drained(go, failed) => drop(go.try_send(failed)),
            HopEvent::PacketsHeld { mark } => self.drain_packets(mark),
            // 4. Dump
            HopEvent::Sent(sent) => {
                self.hop.iter_mut().for_each(Hop::sent);
                self.step_hop(Input::Sent(Dump { frozen_at: sent.since, downtime: sent.record })).await;
            }
            HopEvent::ThreadExited(result) => self.thread_exited(*result).await,
            // 5. Decision
            HopEvent::Release => self.step_hop(Input::Release).await,
            HopEvent::Thaw => self.step_hop(Input::Thaw).await,
        }
    }

    /// Gives the state machine an input, and executes its actions.
    pub(super) async fn step_hop(&mut self, input: Input) {
        for action in self.hop_state.on(input) {
            match action {
                Action::Start(order) => self.start_hop(order).await,
                Action::SendFreezing => self.links.tell_home(FromHolder::Freezing).await,
                Action::Return(order) => self.links.tell_home(FromHolder::Late(order)).await,
                Action::SendDumped(Dump { frozen_at, downtime }) => {
                    let frozen_us = u64::try_from(frozen_at.elapsed().as_micros()).unwrap_or(u64::MAX);
                    self.links.tell_home(FromHolder::Dumped { frozen_us, downtime }).await;
                }
                Action::ResetAttributes => self.group.attributes.stay(),
                Action::SendDumpFailed(error) => self.links.tell_home(FromHolder::DumpFailed { error }).await,
                Action::Disconnect => self.hop.iter().for_each(Hop::disconnect),
                Action::Thaw => self.thaw().await,
                Action::Deliver(order) => self.links.tell_agent(order).await,
                Action::SendThawed => self.links.tell_home(FromHolder::Thawed).await,
                Action::Release(dump) => self.release(dump).await,
            }
        }
    }

    /// Starts a waiting hop, unless memory is still missing, a process is being split off, or a placeholder is not watched yet.
    pub(crate) async fn hop_if_complete(&mut self) {
        if self.placeholders.is_complete(self.hop_state.is_filled()) {
            self.placeholders.drop_stale_messages();
            self.step_hop(Input::Stable).await;
        }
    }

    /// An order from home for the guest. It is queued if the guest is about to be stopped.
    pub(crate) async fn deliver_or_queue(&mut self, order: ToAgent) {
        match self.hop_state.route(order) {
            Route::Deliver(order) => self.channels.deliver(order, &self.links).await,
            Route::Queued => {}
            Route::Lost(order) => {
                tracing::error!(group = self.group.id(), "home sends too much to a guest that is being moved: {order:?} is lost");
            }
        }
    }

    async fn start_hop(&mut self, order: HopOrder) {
        let (origin, placeholders) = (self.origin.as_ref(), self.placeholders.detached());
        let starting = Hop::start(&order, &self.group, &self.links, origin, placeholders, &mut self.requests, &self.events);
        match starting.instrument(span(order.stamp)).await {
            Ok(hop) => {
                self.hop = Some(hop);
                // This input causes no action.
                self.hop_state.on(Input::Started);
            }
            Err(error) => self.links.tell_home(FromHolder::DumpFailed { error: classify(&error) }).await,
        }
    }

    async fn forward_progress(&self, report: FromAgent) {
        let criu_waits = super::dumper::awaits_answer(&report);
        let is_forwarded = self.hop.as_ref().is_some_and(|hop| hop.forward(report));
        // The thread that ordered the dump has ended and reported why.
        if criu_waits && !is_forwarded {
            self.links.tell_agent(ToAgent::GoOn { veto: Some("the move was aborted".into()) }).await;
        }
    }

    /// Sends a message to home; the sending thread waits for the answer.
    async fn ask_home(&mut self, message: FromHolder, go: Go) {
        let Some(hop) = &mut self.hop else { return };
        hop.pause(go);
        self.links.tell_home(message).await;
    }

    /// Completes the connections that peers have begun.
    fn settle_connections(&mut self) {
        let (Some(network), Some(go)) = (&self.network, self.hop.as_mut().and_then(Hop::take_paused)) else { return };
        let settled = network.settled(self.group.freezer.members());
        self.report_later(async move { HopEvent::Settled(go, settled.await) });
    }

    /// From now on orders from home are queued. Those delivered before are ahead of `GoOn` in the agent's queue.
    async fn quiesce(&mut self, go: Go, mut settled: Result<(), String>) {
        if self.hop.is_none() {
            return;
        }
        if settled.is_ok() {
            self.channels.quiesce(&self.links).await;
            settled = self.placeholders.detach(&self.links).await;
        }
        if settled.is_ok() {
            self.step_hop(Input::Stopping).await;
        }
        let _ = go.try_send(settled);
    }

    /// The kernel still serves the connections of a stopped guest, until those that it had just closed have finished the TCP close.
    fn drain_connections(&self, go: Go) {
        let Some(network) = &self.network else { return };
        let drained = network.drained(self.group.freezer.members());
        self.report_later(async move { HopEvent::Drained(go, drained.await) });
    }

    /// Waits for the packets that home sent before `mark`.
    fn drain_packets(&mut self, mark: u32) {
        let (Some(network), Some(go)) = (&self.network, self.hop.as_mut().and_then(Hop::take_paused)) else { return };
        let emptied = network.emptied(mark, self.group.freezer.members());
        tokio::task::spawn_local(async move {
            emptied.await;
            let _ = go.try_send(Ok(()));
        });
    }

    async fn thread_exited(&mut self, result: Result<Option<mosix_pages::Source>, MoveError>) {
        let Some(hop) = &mut self.hop else { return result.map_or((), drop_later) };
        let result = result.map(|tracker| hop.keep_tracker(tracker));
        let result = result.inspect_err(|why| tracing::debug!(group = self.group.id(), "{why}"));
        self.step_hop(Input::ThreadExited(result)).await;
    }

    /// Resumes the guest after a cancelled hop, whether or not the dump was complete.
    async fn thaw(&mut self) {
        match &self.origin {
            // The agent may already have exited. Processes that remain are moved again at the clean-up.
            Some(origin) => drop(origin.rejoin(&self.group)),
            None => self.links.tell_agent(ToAgent::Thaw).await,
        }
        self.group.attributes.stay();
        self.placeholders.reattach();
        self.enable_direct_paths();
        self.end_hop(false);
    }

    async fn release(&mut self, dump: Option<Dump>) {
        if let (Some(hop), Some(dump)) = (self.hop.as_ref().filter(|hop| !hop.is_supplying()), &dump) {
            hop.record_success(&self.group, dump);
        }
        let kept = self.hop.as_ref().map(Hop::kept_memory).unwrap_or_default();
        let placeholders = match self.origin.take() {
            Some(origin) => origin.leave_placeholders(&self.group, &kept).await,
            None => None,
        };
        self.links.tell_home(FromHolder::Released).await;
        match self.hop.as_mut().filter(|hop| hop.is_supplying()) {
            Some(hop) => hop.supply_after_release(dump, placeholders),
            None => self.end_hop(true),
        }
        self.is_over = true;
    }

    pub(super) fn end_hop(&mut self, has_left: bool) {
        if let Some(hop) = self.hop.take() {
            hop.end(has_left);
        }
        self.group.node().scheduler.wish_is_answered(self.group.id());
    }
}
