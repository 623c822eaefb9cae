//! Orders the work that runs beside the protocol at home: the dump, and the list of home's processes for the destination.

use super::{Action, Coordinator, Event, MigrationId, ProtocolError, State};

/// Input of the [`Sequencer`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// An event of the protocol.
    Protocol(Event),
    /// Like [`Event::Begin`], for a checkpoint: a move that is never committed.
    BeginCheckpoint {
        /// Node name.
        target: String,
    },
    /// Source of a hop: it is about to freeze the guest.
    HolderFreezes,
    /// Local: a dump of the body at home has started.
    DumpStarted,
    /// Local: that dump has ended, successfully or not, and CRIU has detached from the body.
    DumpEnded,
    /// Local: the destination has the list of home's processes, or sending the list has failed.
    Introduced,
}

impl From<Event> for Input {
    fn from(event: Event) -> Self {
        Self::Protocol(event)
    }
}

/// Output of the [`Sequencer`], to be executed in the order given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// An action of the protocol. [`Action::StartDump`] also starts to send the list of home's processes. [`Action::ReleaseSource`] leaves a
    /// body at home untouched: see [`Step::ReleaseBody`].
    Protocol(Action),
    /// Interrupt the dump at home. [`Action::Thaw`] follows when the dump has ended.
    InterruptDump,
    /// Turn the body at home, if there is one, into stubs; report [`Event::Released`].
    ReleaseBody,
}

/// A [`Coordinator`] whose inputs and actions are delayed until their preconditions hold. It makes no decision about the commit.
#[derive(Debug, Clone)]
pub struct Sequencer {
    coordinator: Coordinator,
    flags: Flags,
}

/// Progress of the current move that the protocol does not track.
#[derive(Debug, Clone, Default)]
struct Flags {
    is_checkpoint: bool,
    holder_freezes: bool,
    is_dumping: bool,
    is_introducing: bool,
    /// `Prepared` has arrived before `Dumped`.
    prepared_awaits_dump: bool,
    /// `Prepared` has arrived before `Introduced`.
    prepared_awaits_introduction: bool,
    /// `Done` has arrived before `DumpEnded`.
    release_awaits_dump: bool,
}

impl Sequencer {
    /// Why a checkpoint is cancelled if its destination reports [`Event::Prepared`].
    pub const CHECKPOINT_RESTORED: &str = "a newer mosix-shim has received the images; try again";

    /// Wraps a coordinator for which no dump runs.
    #[must_use]
    pub fn new(coordinator: Coordinator) -> Self {
        Self { coordinator, flags: Flags::default() }
    }

    /// See [`Coordinator::state`].
    #[must_use]
    pub fn state(&self) -> State {
        self.coordinator.state()
    }

    /// See [`Coordinator::stamp`].
    #[must_use]
    pub fn migration_id(&self) -> MigrationId {
        self.coordinator.stamp()
    }

    /// See [`Coordinator::at_rest`].
    #[must_use]
    pub fn at_rest(&self) -> bool {
        self.coordinator.at_rest()
    }

    /// Whether no move is in progress, or the guest only has to fetch the rest of its pages.
    #[must_use]
    pub fn has_settled(&self) -> bool {
        self.at_rest() || self.state() == State::Filling
    }

    /// See [`Coordinator::lacks_pages`].
    #[must_use]
    pub fn lacks_pages(&self) -> bool {
        self.coordinator.lacks_pages()
    }

    /// Whether the guest may be frozen, so that a message to it would arrive too late.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        match self.state() {
            State::Running | State::Done | State::Offered | State::Releasing | State::Filling => false,
            State::Accepted => self.flags.holder_freezes,
            _ => true,
        }
    }

    /// Whether a copy of the body runs at the destination, or may run there.
    #[must_use]
    pub fn may_have_left(&self) -> bool {
        use State::{Committed, Discarding, Done, Filling, InDoubt, Lost, Releasing};
        matches!(self.state(), Committed | InDoubt | Releasing | Filling | Discarding | Lost | Done)
    }

    /// Processes one input.
    ///
    /// # Errors
    /// Those of [`Coordinator::on`].
    pub fn on(&mut self, migration_id: MigrationId, input: Input) -> Result<Vec<Step>, ProtocolError> {
        let is_current = migration_id == self.migration_id() && !self.at_rest();
        match input {
            Input::Protocol(Event::Begin { target }) => self.begin(migration_id, target, false),
            Input::BeginCheckpoint { target } => self.begin(migration_id, target, true),
            Input::Protocol(Event::Prepared) if is_current => self.prepared(),
            Input::Protocol(Event::Dumped) if is_current => {
                let mut steps = self.pass(migration_id, Event::Dumped)?;
                if std::mem::take(&mut self.flags.prepared_awaits_dump) {
                    steps.extend(self.prepared()?);
                }
                Ok(steps)
            }
            Input::Protocol(event) => self.pass(migration_id, event),
            _ if !is_current => Ok(Vec::new()),
            Input::HolderFreezes => {
                self.flags.holder_freezes = true;
                Ok(Vec::new())
            }
            Input::DumpStarted => {
                self.flags.is_dumping = true;
                Ok(Vec::new())
            }
            Input::DumpEnded => {
                self.flags.is_dumping = false;
                let thaw = (self.state() == State::Thawing).then_some(Step::Protocol(Action::Thaw));
                let release = std::mem::take(&mut self.flags.release_awaits_dump).then_some(Step::ReleaseBody);
                Ok(thaw.into_iter().chain(release).collect())
            }
            Input::Introduced => {
                self.flags.is_introducing = false;
                if std::mem::take(&mut self.flags.prepared_awaits_introduction) { self.prepared() } else { Ok(Vec::new()) }
            }
        }
    }

    fn begin(&mut self, migration_id: MigrationId, target: String, is_checkpoint: bool) -> Result<Vec<Step>, ProtocolError> {
        let steps = self.pass(migration_id, Event::Begin { target })?;
        self.flags = Flags { is_checkpoint, ..Flags::default() };
        Ok(steps)
    }

    fn prepared(&mut self) -> Result<Vec<Step>, ProtocolError> {
        // The source reports `Dumped` after it has cleaned up after CRIU, with the final plan and the messages that came too late.
        if self.state() == State::Accepted {
            self.flags.prepared_awaits_dump = true;
            return Ok(Vec::new());
        }
        if self.flags.is_checkpoint {
            // Another shim owns the node port, and does not know that the images are for a checkpoint.
            return self.pass(self.migration_id(), Event::Cancel { why: Self::CHECKPOINT_RESTORED.into() });
        }
        // The guest must see home's other processes from its first instruction on.
        if self.flags.is_introducing {
            self.flags.prepared_awaits_introduction = true;
            return Ok(Vec::new());
        }
        self.pass(self.migration_id(), Event::Prepared)
    }

    /// Passes an event to the coordinator, and delays the actions that would touch a body which CRIU still holds.
    fn pass(&mut self, migration_id: MigrationId, event: Event) -> Result<Vec<Step>, ProtocolError> {
        let mut steps = Vec::new();
        for action in self.coordinator.on(migration_id, event)? {
            match action {
                Action::StartDump => {
                    (self.flags.holder_freezes, self.flags.is_introducing) = (false, true);
                    steps.push(Step::Protocol(action));
                }
                // The dump ends with a freeze, which would come after the thaw and last for ever.
                Action::Thaw if self.flags.is_dumping => steps.push(Step::InterruptDump),
                Action::ReleaseSource => {
                    self.flags.release_awaits_dump = self.flags.is_dumping;
                    steps.push(Step::Protocol(action));
                    steps.extend((!self.flags.is_dumping).then_some(Step::ReleaseBody));
                }
                action => steps.push(Step::Protocol(action)),
            }
        }
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Record, Report};

    const ID: MigrationId = MigrationId { group: 7, epoch: 1 };
    const LOG_COMMIT: Step = Step::Protocol(Action::WriteLog(Record::Committed));

    fn accepted(begin: impl Into<Input>) -> Sequencer {
        let mut machine = Sequencer::new(Coordinator::new(ID.group, 0));
        on(&mut machine, begin);
        assert_eq!(on(&mut machine, Event::Accepted), [Step::Protocol(Action::StartDump)]);
        machine
    }

    fn moving() -> Sequencer {
        accepted(Event::Begin { target: "b".into() })
    }

    fn on(machine: &mut Sequencer, input: impl Into<Input>) -> Vec<Step> {
        machine.on(ID, input.into()).unwrap()
    }

    #[test]
    fn the_commit_follows_the_last_of_its_three_preconditions() {
        let inputs = [Event::Prepared.into(), Event::Dumped.into(), Input::Introduced];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut machine = moving();
            let steps = order.map(|index| on(&mut machine, inputs[index].clone()));
            assert_eq!(steps, [vec![], vec![], vec![LOG_COMMIT]], "{order:?}");
        }
    }

    #[test]
    fn the_links_switch_at_once_but_the_body_is_released_after_the_dump() {
        let mut machine = moving();
        for input in [Input::DumpStarted, Input::Introduced, Event::Dumped.into(), Event::Prepared.into()] {
            on(&mut machine, input);
        }
        on(&mut machine, Event::Logged(Record::Committed));
        assert_eq!(on(&mut machine, Event::Done), [Action::ReleaseSource, Action::Report(Report::Moved)].map(Step::Protocol));
        assert_eq!(on(&mut machine, Input::DumpEnded), [Step::ReleaseBody]);
    }

    #[test]
    fn an_abort_interrupts_the_dump_and_thaws_after_it() {
        let mut machine = moving();
        on(&mut machine, Input::DumpStarted);
        assert_eq!(on(&mut machine, Event::LinkLost), [Step::InterruptDump]);
        assert_eq!(on(&mut machine, Input::DumpEnded), [Step::Protocol(Action::Thaw)]);
    }

    #[test]
    fn a_checkpoint_whose_copy_was_restored_is_aborted() {
        let mut machine = accepted(Input::BeginCheckpoint { target: "a".into() });
        on(&mut machine, Event::Dumped);
        assert!(matches!(on(&mut machine, Event::Prepared)[..], [Step::Protocol(Action::SendAbort { epoch: 1, .. })]));
    }

    #[test]
    fn a_guest_counts_as_frozen_from_the_announcement_of_this_move() {
        let mut machine = moving();
        machine.on(MigrationId { epoch: 0, ..ID }, Input::HolderFreezes).unwrap();
        assert!(!machine.is_frozen());
        on(&mut machine, Input::HolderFreezes);
        assert!(machine.is_frozen());
    }
}
