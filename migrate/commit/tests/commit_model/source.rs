//! The part of the node that holds the body, as a model: `mosixd` does these steps one by one. It never decides: once frozen it waits for home's word.

use mosix_commit::MigrationId;

/// What comes in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceEvent {
    /// Home: freeze and dump.
    Dump,
    /// Home: let it run; the epoch is over.
    Thaw,
    /// Home: the copy runs; give up the body.
    Release,
    /// Home: the group is lost; kill the body.
    Discard,
    /// Local: the image is complete.
    DumpComplete,
    /// Local: it could not be dumped.
    DumpFailed,
    /// Local: the process ended.
    BodyGone,
}

/// What must be done, in the order given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceAction {
    /// Freeze, dump, send the image (once).
    StartDump,
    /// Stop dumping if that goes on, and let the body run.
    Thaw,
    /// The frozen body becomes the deputy (at home) or is killed.
    Release,
    /// Kill the body.
    Kill,
    SendDumped,
    SendDumpFailed,
    SendThawed,
    SendReleased,
    /// There is no body any more.
    SendGone,
}

/// What became of the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceState {
    Running,
    /// It is frozen, and the image is not complete.
    Dumping,
    /// It is frozen, and the image is complete.
    Dumped,
    /// It was given up for the copy.
    Released,
    Gone,
}

#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) stamp: MigrationId,
    pub(crate) state: SourceState,
}

impl Source {
    /// Takes one event; what fits nowhere is dropped.
    pub(crate) fn on(&mut self, stamp: MigrationId, event: SourceEvent) -> Vec<SourceAction> {
        if stamp.epoch < self.stamp.epoch {
            return Vec::new();
        }
        match (self.state, event) {
            // Whatever home wants, there is no body; and it may stop asking for its end.
            (SourceState::Gone | SourceState::Released, SourceEvent::Release) => vec![SourceAction::SendReleased],
            (SourceState::Gone, SourceEvent::Dump | SourceEvent::Thaw | SourceEvent::Discard) => vec![SourceAction::SendGone],
            // A restarted home may not know that it was released before the copy was lost.
            (SourceState::Released, SourceEvent::Discard) => vec![SourceAction::SendGone],
            (SourceState::Gone | SourceState::Released, _) => Vec::new(),
            (_, SourceEvent::BodyGone) => {
                self.state = SourceState::Gone;
                vec![SourceAction::SendGone]
            }
            (SourceState::Running, event) => self.running(stamp, event),
            (SourceState::Dumping | SourceState::Dumped, event) => self.frozen(stamp, event),
        }
    }

    fn running(&mut self, stamp: MigrationId, event: SourceEvent) -> Vec<SourceAction> {
        match event {
            SourceEvent::Dump if stamp.epoch > self.stamp.epoch => {
                self.stamp = stamp;
                self.state = SourceState::Dumping;
                vec![SourceAction::StartDump]
            }
            // The request to dump in this epoch, if it still comes, must find it over.
            SourceEvent::Thaw => {
                self.stamp = stamp;
                vec![SourceAction::SendThawed]
            }
            _ => Vec::new(),
        }
    }

    fn frozen(&mut self, stamp: MigrationId, event: SourceEvent) -> Vec<SourceAction> {
        // Home never begins an epoch before the last one is over here.
        if stamp.epoch > self.stamp.epoch {
            return Vec::new();
        }
        match (self.state, event) {
            (_, SourceEvent::Thaw) => {
                self.state = SourceState::Running;
                vec![SourceAction::Thaw, SourceAction::SendThawed]
            }
            (SourceState::Dumping, SourceEvent::DumpComplete) => {
                self.state = SourceState::Dumped;
                vec![SourceAction::SendDumped]
            }
            (SourceState::Dumping, SourceEvent::DumpFailed) => vec![SourceAction::SendDumpFailed],
            (SourceState::Dumped, SourceEvent::Release) => {
                self.state = SourceState::Released;
                vec![SourceAction::Release, SourceAction::SendReleased]
            }
            (SourceState::Dumped, SourceEvent::Dump) => vec![SourceAction::SendDumped],
            (_, SourceEvent::Discard) => {
                self.state = SourceState::Gone;
                vec![SourceAction::Kill, SourceAction::SendGone]
            }
            _ => Vec::new(),
        }
    }
}
