//! Drives the commit state machine: turns events, timeouts and the loss of links into its inputs.

use std::collections::VecDeque;
use std::time::Duration;

use mosix_commit::{Event as On, Input, MigrationId, Sequencer, State};
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::{FromHolder, Opening};

use super::link::LinkNews;
use super::{Migration, MigrationEvent};
use crate::deputy::DeputyTask;
use crate::{Event, MoveOrder};

/// Interval between queries to a target that does not answer.
const QUERY_INTERVAL: Duration = Duration::from_millis(500);

impl DeputyTask {
    /// Passes an input to the state machine and executes its steps, including those of follow-up inputs.
    pub(crate) async fn step(&mut self, migration_id: MigrationId, input: impl Into<Input>) {
        let (had_settled, was_at_rest) = (self.machine.has_settled(), self.machine.at_rest());
        let mut inputs = VecDeque::from([input.into()]);
        while let Some(input) = inputs.pop_front() {
            let before = self.machine.state();
            let was_late = input == Input::Protocol(On::Timeout);
            match self.machine.on(migration_id, input) {
                Ok(steps) => {
                    for step in steps {
                        inputs.extend(self.run_phase(step).await);
                    }
                }
                Err(error) => tracing::warn!(pid = self.plan.root.pid, "{error}"),
            }
            // A repeated message may be lost again.
            if self.machine.state() != before || was_late {
                self.arm_timeout();
            }
        }
        if !had_settled && self.machine.has_settled() {
            // Handles clients that connected, and reports about children, from the time when the bodies became stubs.
            self.report_split_off();
            self.accept_waiting_clients();
        }
        if !was_at_rest && self.machine.at_rest() {
            self.announce_ends();
            // A deputy that ends drops the move last, after it has unregistered the group.
            if !self.over {
                self.migration = None;
            }
        }
    }

    pub(crate) async fn migration_event(&mut self, event: MigrationEvent) {
        match event {
            MigrationEvent::Ordered(order) => self.begin(order).await,
            MigrationEvent::Introduced(migration_id) => self.step(migration_id, Input::Introduced).await,
            MigrationEvent::Sent(migration_id, sent) => self.sent(migration_id, sent.since, sent.record).await,
            MigrationEvent::Dumped(migration_id, result) => self.dumped(migration_id, *result).await,
            MigrationEvent::Stubbed(migration_id, Ok(killed)) => self.stubbed(migration_id, killed).await,
            MigrationEvent::Stubbed(migration_id, Err(why)) => self.not_stubbed(migration_id, why).await,
            MigrationEvent::Timeout(migration_id, state) => {
                if self.machine.state() == state && self.machine.migration_id() == migration_id {
                    // Both ends of a copy give up by themselves if it stalls, and the lease covers a node that is gone.
                    if state == State::Accepted && self.rebuild().is_none_or(|rebuild| rebuild.is_receiving()) {
                        return self.arm_timeout();
                    }
                    self.step(migration_id, On::Timeout).await;
                }
            }
            MigrationEvent::Fenced(migration_id) => self.step(migration_id, On::Fenced).await,
            MigrationEvent::BodyGone => self.body_gone().await,
            MigrationEvent::Rebuild(migration_id, event) => self.rebuild_event(migration_id, event).await,
            MigrationEvent::CgroupFrozen(is_frozen) => self.cgroup_frozen(is_frozen),
            MigrationEvent::NewRule(rule) => self.obey_new_rule(&rule).await,
            MigrationEvent::RetryRebuild(epoch) => self.retry_rebuild(epoch).await,
        }
    }

    /// Keeps the error of another node, and returns its text for the state machine.
    pub(crate) fn note_failure(&mut self, migration_id: MigrationId, error: MoveError) -> String {
        match self.migration.as_mut().filter(|migration| migration.id() == migration_id) {
            Some(migration) => migration.failed(error),
            None => error.why,
        }
    }

    /// The destination holds a complete copy.
    pub(crate) async fn destination_prepared(&mut self, migration_id: MigrationId) {
        if let Some(migration) = self.migration.as_mut().filter(|migration| migration.order().is_some_and(MoveOrder::is_checkpoint)) {
            migration.failed(MoveError::transient(Sequencer::CHECKPOINT_RESTORED));
        }
        self.step(migration_id, On::Prepared).await;
    }

    /// The destination has no copy, and will make none.
    pub(crate) async fn destination_failed(&mut self, migration_id: MigrationId, error: MoveError) {
        // After an earlier abort, the source may have resumed before the images of a checkpoint were complete.
        if migration_id == self.machine.migration_id() && matches!(self.machine.state(), State::Accepted | State::Frozen) {
            self.migration.iter_mut().for_each(Migration::destination_failed);
        }
        let why = self.note_failure(migration_id, error);
        self.step(migration_id, On::Failed { why }).await;
    }

    /// Home cannot serve a remote group any longer. A body that has not left resumes at home; otherwise the group is lost.
    pub(crate) async fn cancel_or_lose(&mut self, why: &str) {
        if self.body.is_some() && !self.machine.may_have_left() {
            return self.step(self.machine.migration_id(), On::Cancel { why: why.into() }).await;
        }
        self.lost(why).await;
    }

    pub(crate) async fn link_lost(&mut self, stamp: MigrationId, why: String) {
        if let Some(migration) = self.migration.as_mut().filter(|migration| migration.has_link(stamp.epoch)) {
            migration.take_link();
            tracing::debug!(pid = self.plan.root.pid, "link to the target: {why}");
            // Before the target has answered, the cause is what users need: a closed port, another version, a revoked member.
            let event = match self.machine.state() {
                State::Offered => On::Failed { why: format!("the link to the destination was lost: {why}") },
                _ => On::LinkLost,
            };
            self.step(stamp, event).await;
        } else if self.holder.has_link(stamp.epoch) {
            self.holder.replace_link(None);
            if self.members.has_ended() {
                return;
            }
            let node = self.node.name_of(self.info.borrow().node);
            if matches!(self.machine.state(), State::Frozen | State::Prepared | State::Committed | State::InDoubt) {
                // The source had sent everything: the copy is the body now, if it can be completed.
                return tracing::warn!(pid = self.plan.root.pid, "{node}, from where it is moving, is gone ({why})");
            }
            self.lost(&format!("{node}, where it ran, is gone ({why})")).await;
        }
    }

    /// The body has ended. If it is a stub by now, the watcher reports it.
    async fn body_gone(&mut self) {
        if self.body.is_none() {
            return;
        }
        let stamp = self.machine.migration_id();
        if self.machine.at_rest() {
            self.over = true;
        } else if !self.plan.others.is_empty() {
            // The other processes live on here. If their copies already run, they live on at the target, and the copy of this one is killed
            // when the bodies are stubs.
            if !self.machine.may_have_left() {
                self.step(stamp, On::Cancel { why: "the root process of the tree has exited".into() }).await;
            }
        } else if self.machine.state() == State::Releasing {
            tracing::debug!(pid = self.plan.root.pid, "was killed while it became a stub");
            self.holder.kill_guest();
            self.over = true;
        } else {
            self.step(stamp, On::ProcessGone).await;
        }
    }

    fn arm_timeout(&self) {
        let (stamp, state) = (self.machine.migration_id(), self.machine.state());
        let config = &self.node.config;
        let limit = match state {
            State::Accepted => config.move_timeout() + config.copy_timeout(),
            // A silent destination fails earlier, by the limits of its link.
            State::Offered | State::Frozen | State::Prepared => config.move_timeout(),
            State::Committed | State::InDoubt | State::Aborting | State::Thawing | State::Discarding => config.connect_timeout(),
            // Releasing is done by this shim, which reports its end without a timeout. The destination limits a post-copy.
            State::Running | State::Releasing | State::Filling | State::Done | State::Lost | State::Ended => return,
        };
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            tokio::time::sleep(limit).await;
            let _ = events.send(Event::Migration(MigrationEvent::Timeout(stamp, state))).await;
        });
    }

    /// The link broke between commit and answer. A target that is reachable again and never got the commit says so. Otherwise it has killed
    /// its copy by the end of its lease at the latest, because it could not report to home; home waits longer than that.
    pub(super) fn wait_for_fence(&self) {
        tracing::warn!(
            pid = self.plan.root.pid,
            "the link broke while the move was being committed: querying the destination until it has certainly aborted"
        );
        let (node, events, stamp) = (self.node.clone(), self.events.clone(), self.machine.migration_id());
        let target = self.order().map(|order| self.node.name_of(order.target)).unwrap_or_default();
        tokio::task::spawn_local(async move {
            let asking = async {
                while node.ask(&target, &Opening::NeverRan { stamp }).await.is_err() {
                    tokio::time::sleep(QUERY_INTERVAL).await;
                }
            };
            let outcome = match tokio::time::timeout(node.config.lease().home(), asking).await {
                Ok(()) => Event::Link(
                    stamp,
                    LinkNews::Message(FromHolder::NeverRan {
                        error: MoveError::failed(format!("the link to {target} was lost for a while")),
                    }),
                ),
                Err(_) => Event::Migration(MigrationEvent::Fenced(stamp)),
            };
            let _ = events.send(outcome).await;
        });
    }
}
