//! Handling of the outcome of a move.

use mosix_api::control::{MemoryMode, Moved};
use mosix_api::events::{Move, What};
use mosix_commit::Report;
use mosix_model::NodeId;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::local::{FromShim, Moment, MoveError, Took};
use mosix_runtime::sys::has_ended;

use super::state::Arrival;
use super::{Migration, MigrationEvent};
use crate::deputy::DeputyTask;
use crate::{Event, MoveOrder};

/// A move whose copy runs, and whose order is not answered yet.
pub(super) struct Arrived {
    pub(super) order: MoveOrder,
    /// Without the total time, and without a post-copy.
    moved: Moved,
    from: NodeId,
}

impl DeputyTask {
    pub(super) async fn report(&mut self, report: Report) {
        match report {
            Report::Moved => self.moved(),
            Report::Filled => self.filled(),
            Report::Stayed { why } => self.stayed(why).await,
            Report::InDoubt => self.wait_for_fence(),
            Report::Lost { why } => self.lost(&why).await,
            Report::Ended => {
                self.fail_order(MoveError::gone("the process ended"));
                self.over = true;
            }
        }
    }

    fn moved(&mut self) {
        let Some(Arrival { order, keys, downtime }) = self.migration.as_mut().and_then(Migration::arrived) else { return };
        let lacks_pages = self.machine.lacks_pages();
        let from = {
            let share = self.share_after(&order, &self.info.borrow());
            let mut info = self.info.borrow_mut();
            info.share = share;
            info.moves += 1;
            info.moving = lacks_pages;
            info.since = Moment::now();
            std::mem::replace(&mut info.node, order.target)
        };
        let moved = Moved {
            pid: self.plan.root.pid,
            from: self.node.name_of(from),
            to: self.node.name_of(order.target),
            total_ms: 0.0,
            freeze_ms: downtime.freeze_ms,
            patched: (downtime.dumped, downtime.restored) == (MemoryMode::Patched, MemoryMode::Patched),
            sent_bytes: downtime.page_bytes + downtime.image_bytes,
            record: downtime,
            rebuilt: self.rebuild().is_some(),
            not_rebuilt: order.not_rebuilt.as_ref().map(|error| error.why.clone()),
            postcopy: None,
        };
        self.info.borrow_mut().homecoming.refusal = None;
        order.not_rebuilt.clone().into_iter().for_each(|why| self.stay_guest(why));
        let arrived = Arrived { order, moved, from };
        if lacks_pages {
            arrived.order.tell(format!("running on {}; fetching the rest of its memory", arrived.moved.to));
            if let Some(filling) = self.filling() {
                filling.await_pages(arrived);
            }
        } else {
            self.answer(arrived);
        }
        self.home.mirrors.request_scan();
        self.channels.holder_changed(keys);
        self.catch_up(true);
    }

    /// Reports a move that is complete.
    pub(super) fn answer(&mut self, Arrived { order, moved, from }: Arrived) {
        self.migration.iter_mut().for_each(Migration::left_home);
        let postcopy = self.filling().and_then(|filling| filling.figures());
        let (whole, after) = (order.asked.elapsed(), postcopy.unwrap_or_default());
        let moved = Moved { total_ms: whole.as_secs_f64() * 1000.0, sent_bytes: moved.sent_bytes + after.bytes, postcopy, ..moved };
        let Moved { pid, total_ms, freeze_ms, sent_bytes, .. } = moved;
        // For the policy a post-copy costs as much as a freeze of the same length.
        let took = Took::new(whole, (freeze_ms + after.ms) / 1000.0, &moved.record);
        self.node.scheduler.sent(order.request.memory_bytes, order.target, took);
        tracing::info!(pid, comm = self.plan.root.comm, from = moved.from, to = moved.to, freeze_ms, total_ms, "moved");
        self.node.scheduler.tell(FromShim::Completed { key: pid as u64, moved: Box::new(moved.clone()) });
        self.node.scheduler.record(order.request.id, What::Moved { of: self.movement(&order, from), total_ms, freeze_ms, sent_bytes });
        order.moved(moved);
    }

    async fn stayed(&mut self, why: String) {
        self.migration.as_mut().and_then(Migration::take_link);
        self.discard_rebuild().await;
        if let Some(network) = &self.network {
            network.stayed().await;
        }
        self.info.borrow_mut().moving = false;
        let is_gone = (self.body.is_some() || !self.splits.is_splitting()) && (self.members.root_ended() || has_ended(self.plan.root.pid));
        let is_refused = self.migration.as_ref().is_some_and(Migration::is_refused);
        let error = self.migration.as_mut().filter(|_| !is_gone).map_or_else(|| MoveError::gone(&why), |it| it.abort_error(why.clone()));
        if let Some(order) = self.fall_back(&error) {
            let of = self.movement(&order, self.info.borrow().node);
            self.node.scheduler.record(0, What::MoveFailed { of, error: format!("{}{why}", mosix_api::words::GUEST_INSTEAD) });
            let events = self.events.clone();
            tokio::task::spawn_local(async move { events.send(Event::Migration(MigrationEvent::Ordered(order))).await });
        } else if !self.order().is_some_and(MoveOrder::is_checkpoint) {
            self.record_failure(&error.why, is_refused);
        }
        if let Some(migration) = &mut self.migration {
            migration.stayed(error);
        }
        self.catch_up(false);
        // A process that never left needs no deputy; one that was to be split off still has its old group's deputy.
        self.over = self.body.is_some() || self.splits.is_splitting();
    }

    fn record_failure(&self, why: &str, is_refused: bool) {
        self.node.scheduler.tell(FromShim::GivenUp);
        tracing::info!(pid = self.plan.root.pid, "stays: {why}");
        // Refusals of automatic moves are not recorded: a full node refuses repeatedly, and such moves just go elsewhere.
        if let Some(order) = self.order().filter(|order| order.request.manual || !is_refused) {
            let of = self.movement(order, self.info.borrow().node);
            self.node.scheduler.record(order.request.id, What::MoveFailed { of, error: why.to_owned() });
        }
    }

    /// Describes the current move for the event log.
    pub(super) fn movement(&self, order: &MoveOrder, from: NodeId) -> Move {
        let root = &self.plan.root;
        Move {
            id: self.migration.as_ref().map_or_else(|| self.machine.migration_id(), Migration::id).to_string(),
            pid: root.pid,
            command: root.comm.clone(),
            uid: root.uid,
            home: self.node.identity.name().to_owned(),
            from: self.node.name_of(from),
            to: self.node.name_of(order.target),
            why: order.why.clone(),
            is_why_public: false,
        }
    }

    /// Answers the order of the current move, if there is one, with an error.
    pub(crate) fn fail_order(&mut self, error: MoveError) {
        if let Some(migration) = &mut self.migration {
            migration.fail(error);
        }
    }

    /// Delivers the pending messages. A new holder also gets the current state, and is asked again whether the guest waits for input.
    fn catch_up(&mut self, is_new: bool) {
        if is_new {
            self.holder.guest_arrived(self.info.borrow().stopped);
            self.show_terminal();
        }
        let mut has_old_window = false;
        for message in self.holder.take_pending() {
            match message {
                // Only the current state counts: the window has been sent already, and pending input is reported below.
                ToAgent::Terminal { modes: None, .. } | ToAgent::Pending if is_new => {}
                message => {
                    has_old_window |= matches!(message, ToAgent::Terminal { .. });
                    self.tell_guest(message);
                }
            }
        }
        if let Some(stdio) = self.channels.stdio_mut().filter(|_| has_old_window) {
            stdio.forget_window();
            self.show_terminal();
        }
        self.report_split_off();
        self.accept_waiting_clients();
        if is_new {
            for message in self.channels.reminders(&self.plan.channels) {
                self.tell_guest(message);
            }
        }
    }
}
