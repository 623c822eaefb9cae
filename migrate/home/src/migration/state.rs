//! The state of one move, from its order until the commit state machine is at rest again.

use std::rc::Rc;
use std::time::Instant;

use mosix_api::control::{Downtime, MemoryMode};
use mosix_commit::{MigrationId, State};
use mosix_model::Record;
use mosix_pages::Source;
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::ToHolder;
use mosix_runtime::deferred_drop::drop_later;
use mosix_runtime::scheduler::Departure;
use mosix_transfer::failure::FirstError;
use mosix_transfer::send::Sent;
use tokio::sync::Notify;
use tracing::Span;

use super::filling::Filling;
use super::link::Link;
use super::order::{Goal, MoveOrder};
use super::rebuild::{Rebuild, RebuildEvent};

/// Local events of a move.
pub enum MigrationEvent {
    /// Request to move the group.
    Ordered(MoveOrder),
    /// The destination has received the list of home's other processes, or sending it has failed.
    Introduced(MigrationId),
    /// The home body is frozen and has been sent.
    Sent(MigrationId, Box<Sent>),
    /// The dump of the home body has finished. It succeeded, and the `Source` follows the body's memory; or it failed, and the body runs.
    Dumped(MigrationId, Box<Result<Option<Source>, MoveError>>),
    /// The home bodies are stubs now, except for the listed ones, which were killed meanwhile; or they could not become stubs.
    Stubbed(MigrationId, Result<Vec<i32>, String>),
    /// No progress in this state within its time limit.
    Timeout(MigrationId, State),
    /// It is certain that the destination of this epoch no longer has a copy.
    Fenced(MigrationId),
    /// The original process has ended.
    BodyGone,
    /// Progress of a rebuild.
    Rebuild(MigrationId, RebuildEvent),
    /// The pause has passed after the move of this epoch left the group a guest at home.
    RetryRebuild(u32),
    /// The cgroup of the stubs has been frozen or thawed.
    CgroupFrozen(bool),
    /// This rule of the site has been added since the group left.
    NewRule(String),
}

pub(crate) struct Migration {
    /// While set, the body counts towards the destination's load.
    departure: Option<Departure>,
    /// Link to the destination, until that has become the holder.
    link: Option<Link>,
    /// The description of a placed job in the offer.
    pub(super) exec: Option<mosix_transfer::exec::Exec>,
    /// Takes the place of the link if the group is rebuilt at home.
    rebuild: Option<Box<Rebuild>>,
    /// Set until the order is answered, which is before the source is released.
    order: Option<MoveOrder>,
    /// CRIU keys of the channels at the destination.
    keys: Vec<(u16, String)>,
    /// How the destination can receive memory.
    takes: MemoryMode,
    /// The destination's CPU.
    pub(crate) cpu: mosix_model::Features,
    /// Load record of a destination whose policy has refused the move.
    refusal: Option<Record>,
    /// Interrupts the dump of the home body.
    interrupt: Rc<Notify>,
    /// Why the move has failed. The state machine keeps only the text.
    error: FirstError,
    /// Follows the memory of the frozen body; see [`Sent`].
    follower: Option<Source>,
    /// The images of a checkpoint were complete before the move was aborted.
    is_saved: bool,
    /// Why the body has not become a stub yet.
    stub_error: Option<String>,
    frozen_at: Option<Instant>,
    downtime: Downtime,
    pub(super) filling: Filling,
    /// The state machine's ID has advanced by the time at which a failure is reported.
    id: MigrationId,
}

/// Result of a successful move.
pub(super) struct Arrival {
    pub(super) order: MoveOrder,
    pub(super) keys: Vec<(u16, String)>,
    pub(super) downtime: Downtime,
}

fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}

impl Migration {
    pub(super) fn new(order: MoveOrder, id: MigrationId) -> Self {
        Self {
            departure: None,
            link: None,
            exec: None,
            rebuild: None,
            order: Some(order),
            keys: Vec::new(),
            takes: MemoryMode::Images,
            cpu: mosix_model::Features::default(),
            refusal: None,
            interrupt: Rc::default(),
            error: FirstError::default(),
            follower: None,
            is_saved: false,
            stub_error: None,
            frozen_at: None,
            downtime: Downtime::default(),
            filling: Filling::default(),
            id,
        }
    }

    pub(crate) fn order(&self) -> Option<&MoveOrder> {
        self.order.as_ref()
    }

    pub(super) fn take_order(&mut self) -> Option<MoveOrder> {
        self.order.take()
    }

    pub(super) fn with_rebuild(self, rebuild: Option<Rebuild>) -> Self {
        Self { rebuild: rebuild.map(Box::new), ..self }
    }

    pub(super) fn rebuild(&self) -> Option<&Rebuild> {
        self.rebuild.as_deref()
    }

    pub(super) fn rebuild_mut(&mut self) -> Option<&mut Rebuild> {
        self.rebuild.as_deref_mut()
    }

    pub(crate) fn span(&self) -> Span {
        mosix_transfer::span(self.id)
    }

    pub(super) fn id(&self) -> MigrationId {
        self.id
    }

    /// Shows a stage of the move to the user who waits for it.
    pub(super) fn progress(&self, stage: String) {
        if let Some(order) = &self.order {
            order.tell(stage);
        }
    }

    pub(super) fn connect(&mut self, link: Link) {
        self.link = Some(link);
    }

    /// Whether the link to the destination is open, and belongs to this epoch.
    pub(crate) fn has_link(&self, epoch: u32) -> bool {
        self.link.as_ref().is_some_and(|link| link.epoch == epoch)
    }

    /// `None` unless the destination executes the job.
    pub(super) fn take_exec(&mut self) -> Option<mosix_transfer::exec::Exec> {
        self.exec.take().filter(|_| self.link.as_ref().is_some_and(Link::has_sent_placement))
    }

    pub(super) fn take_link(&mut self) -> Option<Link> {
        self.link.take()
    }

    /// Sends to the destination, unless the link is closed.
    pub(super) fn send(&self, message: ToHolder) {
        if let Some(link) = &self.link {
            link.send(message);
        }
    }

    pub(crate) fn accepted(&mut self, keys: Vec<(u16, String)>, takes: MemoryMode) {
        (self.keys, self.takes) = (keys, takes);
    }

    pub(crate) fn refused(&mut self, record: Record) {
        self.refusal = Some(record);
    }

    pub(super) fn is_refused(&self) -> bool {
        self.refusal.is_some()
    }

    pub(super) fn takes(&self) -> MemoryMode {
        self.takes
    }

    /// The destination is ready, and copying begins.
    pub(super) fn copying(&mut self) {
        self.downtime.prepare_ms = self.order.as_ref().map_or(0.0, |order| elapsed_ms(order.asked));
    }

    /// The dump of the home body begins. The result is notified by [`Self::interrupt_dump`].
    pub(super) fn dumping(&mut self, departure: Departure) -> Rc<Notify> {
        self.departure = Some(departure);
        self.interrupt.clone()
    }

    pub(super) fn interrupt_dump(&self) {
        self.interrupt.notify_one();
    }

    /// The source was frozen at `since`, and has sent everything.
    pub(super) fn sent(&mut self, since: Instant, record: Downtime) {
        self.frozen_at = Some(since);
        self.filling.sent();
        // If the source sends no pages separately, the destination's memory mode is not used.
        let restored = if record.dumped == MemoryMode::Images { MemoryMode::Images } else { self.takes };
        self.downtime = Downtime { prepare_ms: self.downtime.prepare_ms, restored, ..record };
    }

    /// Stores the result of the dump at home. Returns the text of its error, if any.
    pub(super) fn dumped(&mut self, result: Result<Option<Source>, MoveError>) -> Option<String> {
        match result {
            Ok(follower) => {
                self.follower = follower;
                None
            }
            Err(error) => Some(self.failed(error)),
        }
    }

    /// Stores a failure, and returns its text for the state machine.
    pub(super) fn failed(&mut self, error: MoveError) -> String {
        self.error.keep(error)
    }

    /// The copy is complete.
    pub(super) fn prepared(&mut self) {
        self.downtime.prepared_ms = self.frozen_at.map_or(0.0, elapsed_ms);
    }

    /// The destination aborts the move while the source is frozen, which is the regular end of a checkpoint.
    pub(super) fn destination_failed(&mut self) {
        self.is_saved = matches!(&self.order, Some(MoveOrder { goal: Goal::Checkpoint(staging, _), .. }) if staging.is_complete());
    }

    /// The home body runs again.
    pub(super) fn thawed(&mut self) {
        drop_later(self.follower.take());
        self.departure = None;
    }

    /// The copy of the home body runs, and has all its memory.
    pub(super) fn left_home(&mut self) {
        self.departure.take().into_iter().for_each(Departure::left);
    }

    /// The home bodies are stubs without memory. Before that, ending the write protection would hold up their pages.
    pub(super) fn stop_following(&mut self) {
        drop_later(self.follower.take());
    }

    pub(super) fn stub_error(&self) -> Option<&str> {
        self.stub_error.as_deref()
    }

    /// Stores why the body cannot become a stub. Returns whether the reason is new.
    pub(super) fn set_stub_error(&mut self, why: &str) -> bool {
        self.stub_error.replace(why.to_owned()).as_deref() != Some(why)
    }

    /// The copy runs. `None` if the order has been answered already.
    pub(super) fn arrived(&mut self) -> Option<Arrival> {
        let order = self.order.take()?;
        let downtime = Downtime { freeze_ms: self.frozen_at.map_or(0.0, elapsed_ms), ..std::mem::take(&mut self.downtime) };
        Some(Arrival { order, keys: std::mem::take(&mut self.keys), downtime })
    }

    /// The error for a move that was aborted for the reason `why`.
    pub(super) fn abort_error(&mut self, why: String) -> MoveError {
        MoveError { record: self.refusal.take().map(Box::new), ..self.error.take(MoveError::failed(why)) }
    }

    /// Answers the order of an aborted move: with `error`, unless the move has saved a checkpoint.
    pub(super) fn stayed(&mut self, error: MoveError) {
        match self.order.take() {
            Some(MoveOrder { goal: Goal::Checkpoint(_, reply), .. }) if self.is_saved => drop(reply.send(Ok(()))),
            Some(order) => order.fail(error),
            None => {}
        }
    }

    /// Answers the order with an error, unless it has been answered.
    pub(crate) fn fail(&mut self, error: MoveError) {
        if let Some(order) = self.order.take() {
            order.fail(error);
        }
    }
}

#[cfg(test)]
mod tests {
    use mosix_model::{Features, Figures, NodeId, Request, Terms};
    use mosix_protocol::agent::Carried;
    use mosix_protocol::local::Cause;
    use mosix_runtime::scheduler::closed_record;
    use tokio::sync::oneshot;

    use super::*;
    use crate::migration::checkpoint::{Staging, keep};

    fn migration(goal: Goal) -> Migration {
        let request = Request {
            id: 1,
            source: Figures { node: NodeId(1), speed: 1.0, cpus: 1, committed: 0, memory_total_bytes: 1, memory_used_bytes: 1 },
            home: NodeId(1),
            cpus: 1,
            memory_bytes: 0,
            kappa: 0.0,
            manual: true,
            needs: Features::default(),
            apart_here: 0.0,
            apart_there: 0.0,
            terms: Terms::Room,
        };
        Migration::new(MoveOrder::new(NodeId(2), request, goal), MigrationId { group: 1, epoch: 1 })
    }

    fn moving() -> Migration {
        migration(Goal::Move(oneshot::channel().0))
    }

    #[test]
    fn the_error_of_a_dump_counts_only_if_it_has_aborted_the_move() {
        let cause = |why: &str| {
            let mut migration = moving();
            assert_eq!(migration.dumped(Err(MoveError::new(Cause::NoRoom, "full"))).as_deref(), Some("full"));
            migration.abort_error(why.into()).cause
        };
        assert_eq!((cause("full"), cause("cancelled")), (Cause::NoRoom, Cause::Failed));
    }

    #[test]
    fn a_refusal_carries_the_load_record() {
        let mut migration = moving();
        migration.refused(closed_record(NodeId(2), Features::default()));
        let why = migration.failed(MoveError::new(Cause::Refused, "busy"));
        let error = migration.abort_error(why);
        assert_eq!((error.cause, error.record.map(|record| record.node)), (Cause::Refused, Some(NodeId(2))));
    }

    #[test]
    fn an_arrival_has_the_keys_and_the_memory_mode_that_was_used() {
        for mode in [MemoryMode::Images, MemoryMode::Patched] {
            let mut migration = moving();
            migration.accepted(vec![(1, "pipe:[5]".into())], MemoryMode::Patched);
            migration.sent(Instant::now(), Downtime { dumped: mode, ..Downtime::default() });
            let Arrival { keys, downtime, .. } = migration.arrived().unwrap();
            assert_eq!((keys, downtime.restored), (vec![(1, "pipe:[5]".into())], mode));
            assert!(migration.arrived().is_none(), "an order is answered once");
        }
    }

    #[test]
    fn a_checkpoint_succeeds_only_if_its_images_were_complete_before_the_abort() {
        let is_saved = |steps: &[&str]| {
            let (dir, (reply, mut answer)) = (tempfile::tempdir().unwrap(), oneshot::channel());
            let mut migration = migration(Goal::Checkpoint(Staging::new(dir.path().to_owned()), reply));
            for step in steps {
                match *step {
                    "complete" => Staging::complete(dir.path()),
                    "no images" => drop(keep(dir.path(), dir.path(), &Carried::default())),
                    _ => migration.destination_failed(),
                }
            }
            migration.stayed(MoveError::failed("its images are saved"));
            answer.try_recv().unwrap().is_ok()
        };
        assert!(is_saved(&["complete", "abort"]));
        assert!(!is_saved(&["abort", "complete"]) && !is_saved(&["complete"]) && !is_saved(&["no images", "abort"]));
    }
}
