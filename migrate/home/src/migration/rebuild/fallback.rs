//! Decides whether a move home is a rebuild. A group that cannot be rebuilt comes home as a guest, and is tried again if the reason can pass.

use std::time::Duration;

use mosix_commit::MigrationId;
use mosix_eligibility::judging::parent_of;
use mosix_protocol::local::{Cause, MoveError};

use crate::deputy::DeputyTask;
use crate::migration::MigrationEvent;
use crate::migration::order::Goal;
use crate::{Event, MoveOrder, request_to_come_home};

/// The pause before a guest at home is tried again. It doubles with each attempt, which freezes the guest.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const MAX_RETRIES: u32 = 8;

/// The rebuilds of a group so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    /// The last move that was one.
    pub(super) attempt: Option<MigrationId>,
    /// Why the group is a guest at home.
    pub(crate) refusal: Option<MoveError>,
    /// It, or a group that it was split off, has been a guest at home.
    pub(crate) was_guest: bool,
    retries: u32,
    /// Further attempts, for new rules of the site.
    rule_retries: u32,
    /// The epoch for which the newest timer runs.
    retry_after: Option<u32>,
}

impl History {
    /// For a process that is split off this group.
    pub(crate) fn of_split(&self) -> Self {
        Self { was_guest: self.was_guest, ..Self::default() }
    }
}

fn has_terminal_master(stub: i32) -> bool {
    let is_master = |fd: &i32| std::fs::read_link(format!("/proc/{stub}/fd/{fd}")).is_ok_and(|path| path.ends_with("ptmx"));
    mosix_sys::procfs::fds(stub).is_ok_and(|fds| fds.iter().any(is_master))
}

impl DeputyTask {
    /// The conditions that need no images.
    pub(super) fn may_rebuild(&self) -> Result<(), MoveError> {
        if !self.node.config.moving.rebuild {
            return Err(MoveError::failed("`moving.rebuild` is off"));
        }
        let mut ancestors = std::iter::successors(parent_of(self.plan.root.pid), |pid| parent_of(*pid));
        // That ancestor learns of its stops and its exit only through this deputy.
        if self.splits.has_placeholder_elsewhere() || ancestors.any(|pid| self.home.deputies.borrow().contains_key(&pid)) {
            return Err(MoveError::transient("its parent, or another relative that it has left, is a guest"));
        }
        // Refusing it later would cost a second dump. A guest at home may try, since it may have closed the terminal.
        if self.info.borrow().node != self.node.id() && self.members.alive().iter().any(|pid| has_terminal_master(*pid)) {
            return Err(MoveError::failed("it has a pseudo-terminal of its own"));
        }
        if self.splits.has_unreported_exits() || self.members.root_ended() {
            return Err(MoveError::transient("one of its processes has just exited"));
        }
        Ok(())
    }

    /// Returns whether the order is to be a rebuild, and notes in it why a move home is none.
    pub(in crate::migration) fn choose_rebuild(&self, order: &mut MoveOrder) -> bool {
        if order.target != self.node.id() || order.is_checkpoint() || self.body.is_some() || order.not_rebuilt.is_some() {
            return false;
        }
        order.not_rebuilt = self.may_rebuild().err();
        order.not_rebuilt.is_none()
    }

    /// After a failed move: if that was a rebuild, and a guest might succeed, returns the order for that.
    pub(in crate::migration) fn fall_back(&mut self, error: &MoveError) -> Option<MoveOrder> {
        let has_failed = self.rebuild()?.has_failed;
        if self.info.borrow().node == self.node.id() {
            self.stay_guest(error.clone());
            return None;
        }
        if !has_failed || error.cause == Cause::Gone {
            return None;
        }
        tracing::info!(pid = self.plan.root.pid, "comes home as a guest: {error}");
        Some(MoveOrder { not_rebuilt: Some(error.clone()), ..self.migration.as_mut()?.take_order()? })
    }

    /// The group is a guest at home, for this reason.
    pub(in crate::migration) fn stay_guest(&self, why: MoveError) {
        let history = &mut self.info.borrow_mut().homecoming;
        if why.is_transient && history.retries < MAX_RETRIES {
            let (events, pause, id) =
                (self.events.downgrade(), RETRY_PAUSE * (1 << history.retries), self.migration.as_ref().map(|it| it.id()));
            let epoch = id.unwrap_or(self.machine.migration_id()).epoch;
            history.retry_after = Some(epoch);
            tokio::task::spawn_local(async move {
                tokio::time::sleep(pause).await;
                events.upgrade()?.send(Event::Migration(MigrationEvent::RetryRebuild(epoch))).await.ok()
            });
        }
        (history.refusal, history.was_guest) = (Some(why), true);
    }

    /// Whether a guest at home may be frozen once more, so that a new rule of the site applies.
    pub(in crate::migration) fn take_rebuild_attempt(&self) -> bool {
        let may_try = self.info.borrow().homecoming.rule_retries < MAX_RETRIES && self.may_rebuild().is_ok();
        self.info.borrow_mut().homecoming.rule_retries += u32::from(may_try);
        may_try
    }

    pub(in crate::migration) async fn retry_rebuild(&mut self, epoch: u32) {
        let info = self.info.borrow().clone();
        let Some(before) =
            info.homecoming.refusal.clone().filter(|_| info.node == self.node.id() && info.homecoming.retry_after == Some(epoch))
        else {
            return;
        };
        match self.may_rebuild() {
            Err(why) => self.stay_guest(why),
            Ok(()) if self.is_unsettled() => self.stay_guest(before),
            Ok(()) => {
                self.info.borrow_mut().homecoming.retries += 1;
                let request = request_to_come_home(&self.node, &info, epoch);
                let order = MoveOrder::new(self.node.id(), request, Goal::Move(tokio::sync::oneshot::channel().0));
                self.begin(MoveOrder { is_retry: true, ..order }).await;
            }
        }
    }
}
