//! Home's part of the protocol, which alone decides.

use super::{MigrationId, ProtocolError, Record, unexpected};

/// Number of aborts sent before the link is closed instead: the process should not stay frozen because a node does not answer.
const ABORT_TRIES: u32 = 3;

const DESTINATION_DIED: &str = "the destination died after the commit";

/// Input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Local: move the group to this node. The [`MigrationId`] carries the new epoch.
    Begin {
        /// Node name.
        target: String,
    },
    /// Local: cancel the move. Has no effect after the commit.
    Cancel {
        /// Reason.
        why: String,
    },
    /// Destination: it has reserved resources and is ready.
    Accepted,
    /// Destination: it refuses the group, and holds nothing.
    Refused {
        /// Reason.
        why: String,
    },
    /// Source: the processes are frozen, and the image is complete.
    Dumped,
    /// Source: the dump failed, or the link to the source was lost. The source waits for Thaw.
    DumpFailed {
        /// Reason.
        why: String,
    },
    /// Destination: the copy is complete and waits for Commit.
    Prepared,
    /// Local: the record has been written to disk.
    Logged(Record),
    /// Local: the record could not be written.
    LogFailed {
        /// Reason.
        why: String,
    },
    /// Destination: the copy runs, and has all its pages.
    Done,
    /// Destination: it could not make the copy, and holds nothing.
    Failed {
        /// Reason.
        why: String,
    },
    /// Destination: it has dropped a prepared copy, which never ran and never will.
    NeverRan {
        /// Reason.
        why: String,
    },
    /// Destination: this epoch is unknown there, and will never run.
    Unknown,
    /// Destination: it has no copy of this epoch and will not make one.
    AbortAcked,
    /// Local: the link to the destination is lost.
    LinkLost,
    /// Local: the destination's lease has certainly expired, or its node was seen to restart.
    Fenced,
    /// Local: the time limit of this state has expired.
    Timeout,
    /// Source: the body runs again.
    Thawed,
    /// Source: the body is gone, and replaced by the deputy (or by nothing).
    Released,
    /// Source: the process has ended (killed while frozen, or its node died).
    ProcessGone,
    /// Destination: the copy runs, and still fetches pages from the source.
    Resumed,
    /// Destination: the copy may have run, could not get its pages, and is killed.
    Lost {
        /// Reason.
        why: String,
    },
}

/// Action for the driver, to be executed in the order given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send the offer.
    SendOffer {
        /// Node name.
        target: String,
    },
    /// Have the source freeze and dump the group.
    StartDump,
    /// Write and sync the record, then report [`Event::Logged`].
    WriteLog(Record),
    /// Send the commit.
    SendCommit,
    /// Send the abort.
    SendAbort {
        /// Epoch to abort, which may be an older one.
        epoch: u32,
        /// Reason.
        why: String,
    },
    /// Close the link to the destination permanently. Nothing more of this epoch may be sent there.
    CloseLink,
    /// Have the source cancel the dump and thaw the body; report [`Event::Thawed`].
    Thaw,
    /// Have the source release the frozen body (it becomes the deputy, or is killed); report [`Event::Released`]. It keeps the pages if
    /// [`Coordinator::lacks_pages`].
    ReleaseSource,
    /// The group is lost: have the source kill the frozen body; report [`Event::ProcessGone`].
    DiscardSource,
    /// The process was killed at home after its commit: have the guest killed, too.
    KillGuest,
    /// Report the outcome to the requester.
    Report(Report),
    /// Have the source free the pages that it has kept beyond its release.
    FreePages,
}

/// Outcome of a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Report {
    /// The group runs at the destination.
    Moved,
    /// The group runs where it was.
    Stayed {
        /// Reason.
        why: String,
    },
    /// The link broke after the commit: the outcome is not known yet.
    InDoubt,
    /// The node that held the committed body is lost, and the body with it.
    Lost {
        /// Reason.
        why: String,
    },
    /// The process ended during the move.
    Ended,
    /// Follows [`Self::Moved`] at a post-copy: the group does not depend on the source any more.
    Filled,
}

/// State of a move, see the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)] // The specification names and explains each.
pub enum State {
    Running,
    Offered,
    Accepted,
    Frozen,
    Prepared,
    Committed,
    InDoubt,
    Releasing,
    Done,
    Aborting,
    Thawing,
    Discarding,
    Lost,
    Ended,
    Filling,
}

/// Where the pages of a running copy are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pages {
    /// They all arrived before home knew that it runs.
    Sent,
    /// Some are only at the source.
    Lacking,
    /// The last one has arrived since.
    Fetched,
}

/// State machine at home, one for each group that has ever moved.
#[derive(Debug, Clone)]
pub struct Coordinator {
    group: u64,
    epoch: u32,
    state: State,
    /// Reason for the abort.
    why: String,
    /// The destination has no copy, or cannot receive the commit.
    acked: bool,
    /// A commit record may be on disk. An abort record must follow it before the source is thawed.
    must_log: bool,
    /// The process at the source is gone.
    gone: bool,
    tries: u32,
    pages: Pages,
}

impl Coordinator {
    /// For a group that is not moving. `epoch` is the latest one used, 0 for none.
    #[must_use]
    pub fn new(group: u64, epoch: u32) -> Self {
        Self {
            group,
            epoch,
            state: State::Running,
            why: String::new(),
            acked: false,
            must_log: false,
            gone: false,
            tries: 0,
            pages: Pages::Sent,
        }
    }

    /// State after a restart of home's shim, when all links are gone. `epoch` is the latest one begun, and `last` its last record. The
    /// actions must be executed like those of an event. Used only by the model test, to prove that the log is sufficient: `mosix-shim`
    /// evaluates the log itself.
    #[must_use]
    pub fn recover(group: u64, epoch: u32, last: Option<Record>) -> (Self, Vec<Action>) {
        let mut machine = Self::new(group, epoch);
        let actions = match last {
            None | Some(Record::Aborted) => {
                machine.why = "home's shim was restarted".to_owned();
                machine.acked = true;
                machine.state = State::Aborting;
                machine.after_abort()
            }
            Some(Record::Committed) => {
                machine.state = State::InDoubt;
                vec![Action::SendCommit]
            }
            Some(Record::Done) => {
                machine.state = State::Done;
                Vec::new()
            }
        };
        (machine, actions)
    }

    /// The current state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// ID of the current move, or of the last one.
    #[must_use]
    pub fn stamp(&self) -> MigrationId {
        MigrationId { group: self.group, epoch: self.epoch }
    }

    /// No move is in progress, and no action is pending.
    #[must_use]
    pub fn at_rest(&self) -> bool {
        matches!(self.state, State::Running | State::Done | State::Lost | State::Ended)
    }

    /// Whether the copy runs, and has pages that are only at the source.
    #[must_use]
    pub fn lacks_pages(&self) -> bool {
        self.pages == Pages::Lacking
    }

    /// Processes one event. After an error the state is unchanged.
    pub fn on(&mut self, stamp: MigrationId, event: Event) -> Result<Vec<Action>, ProtocolError> {
        if stamp.group != self.group {
            return Err(ProtocolError::WrongGroup { own: self.group, got: stamp.group });
        }
        if let Event::Begin { target } = event {
            return self.begin(stamp.epoch, target);
        }
        if stamp.epoch > self.epoch {
            return Err(ProtocolError::FutureEpoch { own: self.epoch, got: stamp.epoch });
        }
        if stamp.epoch < self.epoch {
            return Ok(Self::stale(stamp.epoch, &event));
        }
        match self.state {
            State::Offered | State::Accepted | State::Frozen | State::Prepared => self.before_commit(event),
            State::Committed | State::InDoubt => self.after_commit(event),
            State::Aborting => self.aborting(event),
            State::Releasing | State::Filling if self.lacks_pages() => self.filling(event),
            State::Thawing | State::Releasing | State::Filling | State::Discarding => self.finishing(event),
            // A destination that still holds an unwanted copy is told to drop it.
            State::Lost | State::Ended if matches!(event, Event::Accepted | Event::Prepared) => Ok(vec![self.send_abort()]),
            State::Running | State::Done | State::Lost | State::Ended => Ok(Vec::new()),
        }
    }

    fn begin(&mut self, epoch: u32, target: String) -> Result<Vec<Action>, ProtocolError> {
        if !matches!(self.state, State::Running | State::Done) {
            return Err(unexpected(self.state, Event::Begin { target }));
        }
        if epoch <= self.epoch {
            return Err(ProtocolError::UsedEpoch { own: self.epoch, got: epoch });
        }
        *self = Self::new(self.group, epoch);
        self.state = State::Offered;
        Ok(vec![Action::SendOffer { target }])
    }

    /// A destination that still holds a copy of an older epoch is told to drop it. If that epoch was committed, the destination runs the
    /// copy and ignores this.
    fn stale(epoch: u32, event: &Event) -> Vec<Action> {
        match event {
            Event::Accepted | Event::Prepared => vec![Action::SendAbort { epoch, why: "that move was aborted".to_owned() }],
            _ => Vec::new(),
        }
    }

    fn before_commit(&mut self, event: Event) -> Result<Vec<Action>, ProtocolError> {
        match (self.state, event) {
            (State::Offered, Event::Accepted) => {
                self.state = State::Accepted;
                Ok(vec![Action::StartDump])
            }
            (State::Offered, Event::Refused { why }) => {
                // Nothing was frozen or created.
                self.why = why;
                Ok(self.stay())
            }
            (State::Accepted, Event::Dumped) => {
                self.state = State::Frozen;
                Ok(Vec::new())
            }
            // The destination's message may overtake that of the source.
            (State::Accepted | State::Frozen, Event::Prepared) => {
                self.state = State::Prepared;
                self.must_log = true;
                Ok(vec![Action::WriteLog(Record::Committed)])
            }
            (State::Prepared, Event::Logged(Record::Committed)) => {
                self.state = State::Committed;
                Ok(vec![Action::SendCommit])
            }
            // The local disk is slow: there is nothing to send again.
            (State::Prepared, Event::Timeout) => Ok(Vec::new()),
            (_, Event::LinkLost) => Ok(self.abort("the link to the destination was lost", true)),
            (_, Event::Failed { why } | Event::NeverRan { why }) => Ok(self.abort(&why, true)),
            (_, Event::Unknown | Event::AbortAcked | Event::Fenced) => Ok(self.abort("the destination was restarted", true)),
            (State::Offered, Event::Timeout) => Ok(self.abort("the destination did not answer in time", false)),
            (_, Event::Timeout) => Ok(self.abort("dumping and restoring took too long", false)),
            (_, Event::Cancel { why } | Event::DumpFailed { why }) => Ok(self.abort(&why, false)),
            (_, Event::LogFailed { why }) => {
                // Nothing can be guaranteed if the disk cannot be written; the abort is attempted nevertheless.
                Ok(self.abort(&format!("the commit could not be logged: {why}"), false))
            }
            (_, Event::ProcessGone) => {
                self.gone = true;
                Ok(self.abort("the process ended", false))
            }
            // Duplicated or reordered messages.
            (_, Event::Accepted | Event::Refused { .. } | Event::Dumped | Event::Prepared) => Ok(Vec::new()),
            (state, event) => Err(unexpected(state, event)),
        }
    }

    fn after_commit(&mut self, event: Event) -> Result<Vec<Action>, ProtocolError> {
        match event {
            Event::Done | Event::Resumed => {
                self.state = State::Releasing;
                self.pages = if event == Event::Resumed { Pages::Lacking } else { Pages::Sent };
                Ok(vec![Action::ReleaseSource, Action::Report(Report::Moved)])
            }
            Event::NeverRan { why } => Ok(self.roll_back(why)),
            Event::Unknown | Event::Fenced => Ok(self.lose(DESTINATION_DIED.to_owned())),
            Event::Lost { why } => Ok(self.lose(why)),
            Event::LinkLost if self.state == State::Committed => {
                self.state = State::InDoubt;
                Ok(vec![Action::Report(Report::InDoubt)])
            }
            Event::Timeout | Event::Prepared => Ok(vec![Action::SendCommit]),
            Event::ProcessGone => {
                self.state = State::Ended;
                Ok(vec![Action::KillGuest, Action::Report(Report::Ended)])
            }
            // Late, duplicated or reordered messages. `Failed` was sent before the copy was prepared, by a node that has restarted since.
            Event::LinkLost | Event::Accepted | Event::Refused { .. } | Event::Dumped | Event::Failed { .. } | Event::Logged(_) => {
                Ok(Vec::new())
            }
            event => Err(unexpected(self.state, event)),
        }
    }

    /// The copy may have run, and is gone.
    fn lose(&mut self, why: String) -> Vec<Action> {
        self.state = State::Discarding;
        vec![Action::DiscardSource, Action::Report(Report::Lost { why })]
    }

    /// The copy runs and lacks pages. The release of the source and the last page come in either order.
    fn filling(&mut self, event: Event) -> Result<Vec<Action>, ProtocolError> {
        match (self.state, event) {
            (State::Releasing, Event::Done) => self.pages = Pages::Fetched,
            (_, Event::Done) => {
                self.pages = Pages::Fetched;
                return Ok(self.complete());
            }
            (_, Event::Released | Event::ProcessGone) => self.state = State::Filling,
            (State::Releasing, Event::Lost { why }) => self.why = why,
            (State::Releasing, event) => return self.finishing(event),
            (_, Event::Lost { why }) => self.why = why,
            (_, Event::Unknown | Event::Fenced) => self.why = DESTINATION_DIED.to_owned(),
            // The answer to a repeated commit is the destination's state.
            (_, Event::Timeout) => return Ok(vec![Action::SendCommit]),
            _ => {}
        }
        if self.state != State::Filling || self.why.is_empty() {
            return Ok(Vec::new());
        }
        self.state = State::Lost;
        Ok(vec![Action::Report(Report::Lost { why: std::mem::take(&mut self.why) }), Action::FreePages])
    }

    /// The source is released, and the copy has all its pages.
    fn complete(&mut self) -> Vec<Action> {
        self.state = State::Done;
        let after_post_copy = (self.pages == Pages::Fetched).then_some([Action::FreePages, Action::Report(Report::Filled)]);
        [Action::WriteLog(Record::Done)].into_iter().chain(after_post_copy.into_iter().flatten()).collect()
    }

    /// Aborts before Commit was sent: a copy at the destination can never run.
    fn abort(&mut self, why: &str, acked: bool) -> Vec<Action> {
        self.why = why.to_owned();
        self.acked = acked;
        self.tries = 1;
        self.state = State::Aborting;
        let mut actions = Vec::new();
        if self.must_log {
            actions.push(Action::WriteLog(Record::Aborted));
        }
        if !acked {
            actions.push(self.send_abort());
        }
        actions.extend(self.after_abort());
        actions
    }

    /// Aborts after Commit was sent: the destination has reported that its copy is gone.
    fn roll_back(&mut self, why: String) -> Vec<Action> {
        self.why = why;
        self.acked = true;
        self.must_log = true;
        self.state = State::Aborting;
        vec![Action::WriteLog(Record::Aborted)]
    }

    fn send_abort(&self) -> Action {
        Action::SendAbort { epoch: self.epoch, why: self.why.clone() }
    }

    fn aborting(&mut self, event: Event) -> Result<Vec<Action>, ProtocolError> {
        match event {
            Event::AbortAcked
            | Event::LinkLost
            | Event::Refused { .. }
            | Event::Failed { .. }
            | Event::NeverRan { .. }
            | Event::Unknown
            | Event::Fenced => {
                self.acked = true;
            }
            Event::Logged(Record::Aborted) | Event::LogFailed { .. } => self.must_log = false,
            Event::ProcessGone => self.gone = true,
            Event::Timeout if self.acked => {}
            Event::Timeout if self.tries >= ABORT_TRIES => {
                self.acked = true;
                let mut actions = vec![Action::CloseLink];
                actions.extend(self.after_abort());
                return Ok(actions);
            }
            Event::Timeout | Event::Accepted | Event::Prepared if !self.acked => {
                self.tries += u32::from(event == Event::Timeout);
                return Ok(vec![self.send_abort()]);
            }
            Event::Done | Event::Resumed => return Err(unexpected(self.state, event)),
            _ => return Ok(Vec::new()),
        }
        Ok(self.after_abort())
    }

    /// Continues when the destination has acknowledged the abort and the abort record has been written.
    fn after_abort(&mut self) -> Vec<Action> {
        if !self.acked || self.must_log {
            Vec::new()
        } else if self.gone {
            self.state = State::Ended;
            vec![Action::Report(Report::Ended)]
        } else {
            self.state = State::Thawing;
            vec![Action::Thaw]
        }
    }

    /// The decision has been made. The source has to follow it, and may answer late.
    fn finishing(&mut self, event: Event) -> Result<Vec<Action>, ProtocolError> {
        match (self.state, event) {
            (State::Thawing, Event::Thawed) => Ok(self.stay()),
            (State::Thawing, Event::Timeout) => Ok(vec![Action::Thaw]),
            (State::Thawing, Event::ProcessGone) => {
                self.state = State::Ended;
                Ok(vec![Action::Report(Report::Ended)])
            }
            (State::Releasing, Event::Released | Event::ProcessGone) => Ok(self.complete()),
            (State::Releasing, Event::Timeout) => Ok(vec![Action::ReleaseSource]),
            (State::Discarding, Event::ProcessGone) => {
                self.state = State::Lost;
                Ok(Vec::new())
            }
            (State::Discarding, Event::Timeout) => Ok(vec![Action::DiscardSource]),
            (state @ (State::Thawing | State::Discarding), event @ Event::Done) => Err(unexpected(state, event)),
            _ => Ok(Vec::new()),
        }
    }

    /// The body continues where it was, in the next epoch, so that further messages of this epoch are stale.
    fn stay(&mut self) -> Vec<Action> {
        self.state = State::Running;
        self.epoch = self.epoch.saturating_add(1);
        vec![Action::Report(Report::Stayed { why: std::mem::take(&mut self.why) })]
    }
}
