//! Handling of the outcome of a move.

use std::time::Instant;

use mosix_commit::Report;
use mosix_eligibility::eligible::ChannelKind;
use mosix_model::NodeId;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::local::{FromShim, Moment, MoveError, Took};
use mosix_runtime::sys::has_ended;
use mosix_wire::control::{Downtime, MemoryMode, Moved};
use mosix_wire::events::{Move, What};

use crate::MoveOrder;
use crate::deputy::DeputyTask;

impl DeputyTask {
    pub(crate) async fn report(&mut self, report: Report) {
        match report {
            Report::Moved => self.moved().await,
            Report::Stayed { why } => self.stayed(why).await,
            Report::InDoubt => self.wait_for_fence(),
            Report::Lost { why } => self.lost(&why).await,
            Report::Ended => {
                self.answer(Err(MoveError::gone("the process ended")));
                self.over = true;
            }
        }
    }

    pub(crate) async fn moved(&mut self) {
        let Some(order) = self.order.take() else { return };
        self.keys = std::mem::take(&mut self.next_keys);
        let freeze_ms = self.frozen_at.take().map_or(0.0, |at| at.elapsed().as_secs_f64() * 1000.0);
        let from = {
            let share = self.share_after(&self.info.borrow());
            let mut info = self.info.borrow_mut();
            info.share = share;
            info.moves += 1;
            info.moving = false;
            info.since = Moment::now();
            std::mem::replace(&mut info.node, order.target)
        };
        let took = Took::new(order.asked.elapsed(), freeze_ms / 1000.0, &self.downtime);
        self.node.scheduler.sent(order.request.memory_bytes, order.target, took);
        let moved = Moved {
            pid: self.plan.root.pid,
            from: self.node.name_of(from),
            to: self.node.name_of(order.target),
            total_ms: order.asked.elapsed().as_secs_f64() * 1000.0,
            freeze_ms,
            patched: (self.downtime.dumped, self.downtime.restored) == (MemoryMode::Patched, MemoryMode::Patched),
            sent_bytes: self.downtime.page_bytes + self.downtime.image_bytes,
            record: Downtime { freeze_ms, ..std::mem::take(&mut self.downtime) },
        };
        tracing::info!(
            pid = moved.pid,
            comm = self.plan.root.comm,
            from = moved.from,
            to = moved.to,
            freeze_ms = moved.freeze_ms,
            total_ms = moved.total_ms,
            "moved"
        );
        self.node.scheduler.tell(FromShim::Completed { key: self.plan.root.pid as u64, moved: Box::new(moved.clone()) });
        let Moved { total_ms, freeze_ms, sent_bytes, .. } = moved;
        self.node.scheduler.record(order.request.id, What::Moved { of: self.movement(&order, from), total_ms, freeze_ms, sent_bytes });
        let _ = order.reply.send(Ok(moved));
        self.home.mirrors.request_scan();
        self.catch_up(true).await;
    }

    pub(crate) async fn stayed(&mut self, why: String) {
        self.frozen_at = None;
        self.next = None;
        if let Some(network) = &self.network {
            network.stayed().await;
        }
        self.info.borrow_mut().moving = false;
        let record = self.refused.take().map(Box::new);
        let is_checkpoint = self.order.as_ref().is_some_and(|order| order.checkpoint_dir.is_some());
        if !is_checkpoint {
            self.node.scheduler.tell(FromShim::GivenUp);
            tracing::info!(pid = self.plan.root.pid, "stays: {why}");
        }
        // Refusals of automatic moves are not recorded: a full node refuses repeatedly, and such moves just go elsewhere.
        if let Some(order) = self.order.as_ref().filter(|order| !is_checkpoint && (order.request.manual || record.is_none())) {
            let of = self.movement(order, self.info.borrow().node);
            self.node.scheduler.record(order.request.id, What::MoveFailed { of, error: why.clone() });
        }
        let gone = (self.body.is_some() || !self.is_splitting()) && has_ended(self.plan.root.pid);
        let error = if gone { MoveError::gone(why) } else { MoveError { record: record.clone(), ..self.failure(why, record.is_some()) } };
        self.answer(Err(error));
        self.catch_up(false).await;
        // A process that never left needs no deputy; one that was to be split off still has its old group's deputy.
        self.over = self.body.is_some() || self.is_splitting();
    }

    /// Describes the current move for the event log.
    pub(crate) fn movement(&self, order: &MoveOrder, from: NodeId) -> Move {
        let root = &self.plan.root;
        Move {
            id: self.machine.stamp().to_string(),
            pid: root.pid,
            command: root.comm.clone(),
            uid: root.uid,
            home: self.node.identity.name().to_owned(),
            from: self.node.name_of(from),
            to: self.node.name_of(order.target),
            why: String::new(),
        }
    }

    pub(crate) fn answer(&mut self, result: Result<Moved, MoveError>) {
        if let Some(order) = self.order.take() {
            let _ = order.reply.send(result);
        }
    }

    /// Delivers the pending messages. A new holder also gets the current state, and is asked again whether the guest waits for input.
    pub(crate) async fn catch_up(&mut self, is_new: bool) {
        if is_new {
            self.came_stopped = self.info.borrow().stopped.then(Instant::now);
        }
        if let Some(stdio) = self.stdio.as_mut().filter(|_| is_new) {
            stdio.forget_window();
            stdio.flow_control.forget_room();
            self.peer_channels.forget();
            self.show_terminal().await;
        }
        let mut has_old_window = false;
        for message in std::mem::take(&mut self.pending_messages) {
            match message {
                // Only the current state counts: the window has been sent already, and pending input is reported below.
                ToAgent::Terminal { modes: None, .. } | ToAgent::Pending if is_new => {}
                message => {
                    has_old_window |= matches!(message, ToAgent::Terminal { .. });
                    self.tell_guest(message);
                }
            }
        }
        if let Some(stdio) = self.stdio.as_mut().filter(|_| has_old_window) {
            stdio.forget_window();
            self.show_terminal().await;
        }
        self.report_split_off();
        self.accept_waiting_clients().await;
        if is_new {
            self.tell_unseen().await;
            if self.terminal_pending {
                self.tell_guest(ToAgent::Pending);
            }
            // The new pipes do not have the end-of-file yet.
            for id in self.ended_inputs() {
                self.tell_guest(ToAgent::EndOfInput { id });
            }
        }
    }

    /// Input pipes that have reached end-of-file.
    pub(crate) fn ended_inputs(&self) -> Vec<u16> {
        let has_ended = |id: u16| self.stdio.as_ref().is_some_and(|stdio| !stdio.has_input(id));
        let pipes = self.plan.channels.iter().filter(|channel| channel.kind == ChannelKind::PipeIn);
        pipes.map(|channel| channel.id).filter(|id| has_ended(*id)).collect()
    }

    pub(crate) fn progress(&self, stage: String) {
        if let Some(progress) = self.order.as_ref().and_then(|order| order.progress.as_ref()) {
            let _ = progress.send(stage);
        }
    }
}
