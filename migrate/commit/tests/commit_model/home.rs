//! Home in the model: the bare coordinator, or the sequencer with the work that it orders. The order is checked here.

use mosix_commit::{Action, Coordinator, Event, Input, MigrationId, Record, Sequencer, State, Step};

/// The machine under test, and the kind of its moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Bare,
    FirstMove,
    Hop,
    Checkpoint,
}

#[derive(Debug)]
pub(crate) enum Home {
    Bare(Coordinator),
    Sequenced(Driver),
}

/// The true state of the work beside the protocol, whatever the sequencer believes.
#[derive(Debug)]
pub(crate) struct Driver {
    machine: Sequencer,
    kind: Kind,
    /// The move whose dump at home has not ended.
    dump: Option<MigrationId>,
    /// The move whose destination does not have the list of home's processes yet.
    introduction: Option<MigrationId>,
    /// The latest moves for which home has received `Dumped`, `Prepared` and `HolderFreezes`.
    dumped: Option<MigrationId>,
    prepared: Option<MigrationId>,
    freezing: Option<MigrationId>,
}

impl Home {
    pub(crate) fn new(kind: Kind, coordinator: Coordinator) -> Self {
        if kind == Kind::Bare {
            return Self::Bare(coordinator);
        }
        let machine = Sequencer::new(coordinator);
        Self::Sequenced(Driver { machine, kind, dump: None, introduction: None, dumped: None, prepared: None, freezing: None })
    }

    pub(crate) fn state(&self) -> State {
        match self {
            Self::Bare(machine) => machine.state(),
            Self::Sequenced(driver) => driver.machine.state(),
        }
    }

    pub(crate) fn stamp(&self) -> MigrationId {
        match self {
            Self::Bare(machine) => machine.stamp(),
            Self::Sequenced(driver) => driver.machine.migration_id(),
        }
    }

    pub(crate) fn at_rest(&self) -> bool {
        match self {
            Self::Bare(machine) => machine.at_rest(),
            Self::Sequenced(driver) => driver.machine.at_rest(),
        }
    }

    pub(crate) fn lacks_pages(&self) -> bool {
        match self {
            Self::Bare(machine) => machine.lacks_pages(),
            Self::Sequenced(driver) => driver.machine.lacks_pages(),
        }
    }

    /// An event that the machine rejects is dropped, as a driver would drop it.
    pub(crate) fn on(&mut self, id: MigrationId, event: Event) -> Vec<Action> {
        match (self, event) {
            (Self::Bare(machine), event) => machine.on(id, event).unwrap_or_default(),
            (Self::Sequenced(driver), Event::Begin { target }) if driver.kind == Kind::Checkpoint => {
                driver.on(id, Input::BeginCheckpoint { target })
            }
            (Self::Sequenced(driver), event) => driver.on(id, event.into()),
        }
    }

    /// Ends the dump at home, if one runs. At a hop, the holder announces its freeze instead.
    pub(crate) fn advance_dump(&mut self) -> Vec<Action> {
        let Self::Sequenced(driver) = self else { return Vec::new() };
        if driver.kind == Kind::Hop && driver.machine.state() == State::Accepted {
            driver.freezing = Some(driver.machine.migration_id());
            return driver.on(driver.machine.migration_id(), Input::HolderFreezes);
        }
        let Some(id) = driver.dump.take() else { return Vec::new() };
        let actions = driver.on(id, Input::DumpEnded);
        // A timeout would repeat a forgotten action here, but the real driver has none while it releases the body.
        match driver.machine.state() {
            State::Thawing => assert_eq!(actions, [Action::Thaw]),
            State::Releasing => assert_eq!(actions, [Action::ReleaseSource]),
            _ => {}
        }
        actions
    }

    pub(crate) fn finish_introduction(&mut self) -> Vec<Action> {
        let Self::Sequenced(driver) = self else { return Vec::new() };
        driver.introduction.take().map(|id| driver.on(id, Input::Introduced)).unwrap_or_default()
    }
}

impl Driver {
    fn on(&mut self, id: MigrationId, input: Input) -> Vec<Action> {
        if id == self.machine.migration_id() && matches!(self.machine.state(), State::Accepted | State::Frozen) {
            match input {
                Input::Protocol(Event::Dumped) => self.dumped = Some(id),
                Input::Protocol(Event::Prepared) => self.prepared = Some(id),
                _ => {}
            }
        }
        let steps = self.machine.on(id, input).unwrap_or_default();
        let actions = steps.into_iter().filter_map(|step| self.execute(step)).collect();
        let (id, state) = (Some(self.machine.migration_id()), self.machine.state());
        assert!(state != State::Frozen || self.prepared != id || self.introduction == id, "a prepared copy is forgotten");
        assert!(state != State::Accepted || self.machine.is_frozen() == (self.freezing == id), "messages go to a frozen guest, or wait");
        actions
    }

    /// Returns the action that a step means for the world.
    fn execute(&mut self, step: Step) -> Option<Action> {
        let id = self.machine.migration_id();
        match &step {
            Step::Protocol(Action::StartDump) => {
                self.introduction = Some(id);
                if self.kind != Kind::Hop {
                    self.dump = Some(id);
                    assert_eq!(self.machine.on(id, Input::DumpStarted), Ok(Vec::new()));
                }
            }
            Step::Protocol(Action::WriteLog(Record::Committed)) => {
                assert_ne!(self.kind, Kind::Checkpoint, "a checkpoint is committed");
                assert_eq!((self.dumped, self.prepared, self.introduction), (Some(id), Some(id), None), "committed too early");
            }
            Step::Protocol(Action::Thaw) | Step::ReleaseBody => assert_eq!(self.dump, None, "{step:?} while CRIU holds the body"),
            Step::InterruptDump => assert_eq!(self.dump, Some(id), "no dump runs"),
            Step::Protocol(_) => {}
        }
        match step {
            Step::ReleaseBody => Some(Action::ReleaseSource),
            Step::InterruptDump | Step::Protocol(Action::ReleaseSource) => None,
            Step::Protocol(action) => Some(action),
        }
    }
}
