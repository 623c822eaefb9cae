//! The target node's part of the protocol. It runs the copy only on home's Commit.

use super::{MigrationId, ProtocolError, unexpected};

/// Input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestinationEvent {
    /// Home: offers the group.
    Offer,
    /// Home: orders to run the copy.
    Commit,
    /// Home: orders to drop the copy.
    Abort,
    /// Local: resources are reserved, and all that the copy needs has been created.
    Admitted,
    /// Local: the group was not admitted.
    Denied {
        /// Reason.
        why: String,
    },
    /// Local: the copy is complete, and is held before its first instruction.
    Restored,
    /// Local: the copy could not be made, and nothing is left of it.
    RestoreFailed {
        /// Reason.
        why: String,
    },
    /// Local: the copy runs.
    Started,
    /// Local: the copy could not be started, is gone, and has certainly not executed an instruction. If that is not certain:
    /// [`Self::GuestEnded`].
    StartFailed {
        /// Reason.
        why: String,
    },
    /// Local: the guest has ended.
    GuestEnded,
    /// Local: the link to home is lost.
    LinkLost,
    /// Local: the lease has expired without a message from home, which counts as dead.
    LeaseExpired,
    /// Local: the time limit of this state has expired.
    Timeout,
    /// Local: the images leave pages at the source, from where the copy is to fetch them.
    PagesDeferred,
    /// Local: the copy needs no more pages from the source.
    Filled,
    /// Local: the source cannot deliver them.
    PagesLost {
        /// Reason.
        why: String,
    },
}

/// Action for the driver, to be executed in the order given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestinationAction {
    /// Ask the local policy, reserve resources and create what the copy needs; report [`DestinationEvent::Admitted`] or
    /// [`DestinationEvent::Denied`].
    Admit,
    /// Run the copy; report [`DestinationEvent::Started`] or [`DestinationEvent::StartFailed`].
    Run,
    /// Remove the copy or the guest, and all that was created for it; cancel the reservation.
    Kill,
    /// Send `Accepted` to home.
    SendAccepted,
    /// Send `Refused` to home.
    SendRefused {
        /// Reason.
        why: String,
    },
    /// Send `Prepared` to home.
    SendPrepared,
    /// Send `Done` to home.
    SendDone,
    /// Send `Failed` to home.
    SendFailed {
        /// Reason.
        why: String,
    },
    /// Send `NeverRan` to home.
    SendNeverRan {
        /// Reason.
        why: String,
    },
    /// Send `Unknown` to home.
    SendUnknown,
    /// Send `AbortAcked` to home.
    SendAbortAcked,
    /// Send `Resumed` to home.
    SendResumed,
    /// Send `Lost` to home.
    SendLost {
        /// Reason.
        why: String,
    },
}

/// State of the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DestinationState {
    /// There is no copy, and none was offered in this epoch.
    Idle,
    /// Resources are being reserved.
    Admitting,
    /// The copy is being made.
    Accepted,
    /// The copy is complete and held.
    Prepared,
    /// The copy is being started.
    Starting,
    /// The copy runs: it is the guest.
    Running,
    /// The copy has run, and has ended.
    Ended,
    /// The copy was dropped after it was complete: it has certainly never run.
    Dropped,
    /// This epoch is over here, and nothing more is known about it.
    Fenced,
}

/// State machine at the destination, one for each group. A node that has passed a guest on starts a new one with the epoch that is over.
#[derive(Debug, Clone)]
pub struct Destination {
    group: u64,
    epoch: u32,
    state: DestinationState,
    /// Some pages of the copy are only at the source.
    lacks_pages: bool,
}

use DestinationAction as Do;
use DestinationEvent as On;
use DestinationState as Is;

impl Destination {
    /// `epoch` is the latest one that is over here, 0 for none.
    #[must_use]
    pub fn new(group: u64, epoch: u32) -> Self {
        Self { group, epoch, state: Is::Idle, lacks_pages: false }
    }

    /// For a node that holds the group from the start, without an offer.
    #[must_use]
    pub fn of_holder(group: u64) -> Self {
        Self { group, epoch: 0, state: Is::Running, lacks_pages: false }
    }

    /// State of the copy.
    #[must_use]
    pub fn state(&self) -> DestinationState {
        self.state
    }

    /// Whether some pages of the copy are only at the source.
    #[must_use]
    pub fn lacks_pages(&self) -> bool {
        self.lacks_pages
    }

    /// ID with the latest known epoch, which answers carry.
    #[must_use]
    pub fn stamp(&self) -> MigrationId {
        MigrationId { group: self.group, epoch: self.epoch }
    }

    /// Processes one event. After an error the state is unchanged. Local events carry the value that [`Self::stamp`] had when their work
    /// began.
    pub fn on(&mut self, stamp: MigrationId, event: DestinationEvent) -> Result<Vec<DestinationAction>, ProtocolError> {
        if stamp.group != self.group {
            return Err(ProtocolError::WrongGroup { own: self.group, got: stamp.group });
        }
        if stamp.epoch > self.epoch {
            return self.newer(stamp.epoch, event);
        }
        if stamp.epoch < self.epoch {
            return Ok(Vec::new());
        }
        match event {
            On::Commit => self.commit(),
            On::Abort => self.abort(),
            On::LinkLost | On::LeaseExpired => Ok(self.cut_off(event == On::LeaseExpired)),
            On::PagesDeferred => {
                self.lacks_pages |= self.state == Is::Accepted;
                Ok(Vec::new())
            }
            On::Filled => {
                let is_news = std::mem::take(&mut self.lacks_pages) && self.state == Is::Running;
                Ok(is_news.then_some(Do::SendDone).into_iter().collect())
            }
            On::PagesLost { why } => self.pages_lost(why),
            event => self.step(event),
        }
    }

    /// The message that the copy runs.
    fn runs(&self) -> DestinationAction {
        if self.lacks_pages { Do::SendResumed } else { Do::SendDone }
    }

    /// Only a copy that has not been told to run can be replaced by the original.
    fn pages_lost(&mut self, why: String) -> Result<Vec<DestinationAction>, ProtocolError> {
        match self.state {
            _ if !self.lacks_pages => Ok(Vec::new()),
            Is::Starting | Is::Running => {
                self.state = Is::Fenced;
                Ok(vec![Do::SendLost { why }, Do::Kill])
            }
            _ => self.step(On::RestoreFailed { why }),
        }
    }

    fn has_copy(&self) -> bool {
        use DestinationState::{Accepted, Admitting, Prepared, Running, Starting};
        matches!(self.state, Admitting | Accepted | Prepared | Starting | Running)
    }

    fn newer(&mut self, epoch: u32, event: DestinationEvent) -> Result<Vec<DestinationAction>, ProtocolError> {
        if self.has_copy() {
            return Err(ProtocolError::FutureEpoch { own: self.epoch, got: epoch });
        }
        let (state, action) = match event {
            On::Offer => (Is::Admitting, Do::Admit),
            // An offer that arrives late must find the epoch over.
            On::Abort => (Is::Fenced, Do::SendAbortAcked),
            On::Commit => (Is::Fenced, Do::SendUnknown),
            _ => return Err(ProtocolError::FutureEpoch { own: self.epoch, got: epoch }),
        };
        (self.epoch, self.state, self.lacks_pages) = (epoch, state, false);
        Ok(vec![action])
    }

    fn commit(&mut self) -> Result<Vec<DestinationAction>, ProtocolError> {
        Ok(match self.state {
            Is::Prepared => {
                self.state = Is::Starting;
                vec![Do::Run]
            }
            Is::Starting => Vec::new(),
            Is::Running => vec![self.runs()],
            Is::Ended => vec![Do::SendDone],
            Is::Dropped => vec![Do::SendNeverRan { why: "the copy was dropped when the link was lost".to_owned() }],
            // Home commits only what was prepared. So the copy was prepared before this node's shim restarted, and may even have run.
            Is::Admitting | Is::Accepted => {
                self.state = Is::Fenced;
                vec![Do::Kill, Do::SendUnknown]
            }
            Is::Idle | Is::Fenced => {
                self.state = Is::Fenced;
                vec![Do::SendUnknown]
            }
        })
    }

    fn abort(&mut self) -> Result<Vec<DestinationAction>, ProtocolError> {
        match self.state {
            Is::Admitting | Is::Accepted | Is::Prepared => {
                self.drop_copy();
                Ok(vec![Do::Kill, Do::SendAbortAcked])
            }
            Is::Idle | Is::Fenced => {
                self.state = Is::Fenced;
                Ok(vec![Do::SendAbortAcked])
            }
            Is::Dropped => Ok(vec![Do::SendAbortAcked]),
            // Home does not abort what it has committed: this message is stale.
            state => Err(unexpected(state, On::Abort)),
        }
    }

    /// Only a copy that was complete can be reported as never run.
    fn drop_copy(&mut self) {
        self.state = if self.state == Is::Prepared { Is::Dropped } else { Is::Fenced };
    }

    fn cut_off(&mut self, for_good: bool) -> Vec<DestinationAction> {
        match self.state {
            Is::Admitting | Is::Accepted | Is::Prepared => {
                self.drop_copy();
                vec![Do::Kill]
            }
            Is::Starting | Is::Running if for_good => {
                self.state = Is::Ended;
                vec![Do::Kill]
            }
            _ => Vec::new(),
        }
    }

    fn step(&mut self, event: DestinationEvent) -> Result<Vec<DestinationAction>, ProtocolError> {
        let (next, actions) = match (self.state, event) {
            (Is::Admitting, On::Admitted) => (Is::Accepted, vec![Do::SendAccepted]),
            (Is::Admitting, On::Denied { why }) => (Is::Fenced, vec![Do::SendRefused { why }]),
            (Is::Accepted, On::Offer) => (Is::Accepted, vec![Do::SendAccepted]),
            (Is::Accepted, On::Restored) => (Is::Prepared, vec![Do::SendPrepared]),
            (Is::Admitting | Is::Accepted, On::RestoreFailed { why }) => (Is::Fenced, vec![Do::Kill, Do::SendFailed { why }]),
            (Is::Admitting | Is::Accepted, On::Timeout) => {
                let why = "no complete image arrived in time".to_owned();
                (Is::Fenced, vec![Do::Kill, Do::SendFailed { why }])
            }
            // The copy died while it was held, for whatever reason.
            (Is::Prepared, On::RestoreFailed { why } | On::StartFailed { why }) => (Is::Dropped, vec![Do::Kill, Do::SendNeverRan { why }]),
            (Is::Prepared, On::GuestEnded) => {
                let why = "the copy was killed while it was held".to_owned();
                (Is::Dropped, vec![Do::Kill, Do::SendNeverRan { why }])
            }
            // Asks home again for its decision.
            (Is::Prepared, On::Timeout | On::Offer) => (Is::Prepared, vec![Do::SendPrepared]),
            (Is::Starting, On::Started) => (Is::Running, vec![self.runs()]),
            (Is::Starting, On::StartFailed { why }) => (Is::Dropped, vec![Do::Kill, Do::SendNeverRan { why }]),
            // The exit status is reported on the group's own channel; what matters here is that the guest has run.
            (Is::Starting | Is::Running, On::GuestEnded) => (Is::Ended, vec![Do::SendDone]),
            // The copy was finished too late and is no longer wanted.
            (Is::Fenced | Is::Dropped | Is::Ended, On::Restored | On::Admitted | On::Started) => (self.state, vec![Do::Kill]),
            (Is::Fenced | Is::Dropped, On::Offer) => (self.state, vec![Do::SendAbortAcked]),
            (state, event @ (On::Restored | On::Started)) => return Err(unexpected(state, event)),
            (state, _) => (state, Vec::new()),
        };
        self.state = next;
        Ok(actions)
    }
}
