//! The order of a hop's steps at its source, as a state machine without I/O.
//!
//! Three parties report independently: home, the sending thread, and the guest's arrival. The machine guarantees for every order of their
//! reports:
//!
//! - A hop starts only after all memory of the guest has arrived.
//! - The guest is not thawed, and a split-off group is not released, while the sending thread runs. That thread may still freeze the guest.
//! - Each queued order either returns to home before `Dumped` or is delivered after the thaw, exactly once and in sequence.

use std::time::Instant;

use mosix_api::control::{Downtime, MemoryMode};
use mosix_commit::MigrationId;
use mosix_model::Features;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::local::MoveError;

/// Maximum number of queued orders, not counting input, which is limited by what the guest's agent has asked for.
const MAX_QUEUED: usize = 8192;

/// Home's order for a hop.
#[derive(Debug, Clone)]
pub struct HopOrder {
    pub(crate) stamp: MigrationId,
    pub(crate) target: String,
    /// How the target receives memory.
    pub(crate) takes: MemoryMode,
    /// CPU features that the target was asked for.
    pub(crate) needs: Features,
    /// The target's CPU.
    pub(crate) cpu: Features,
}

/// Timing of a dump that has been sent.
#[derive(Debug, Clone)]
pub(super) struct Dump {
    pub(super) frozen_at: Instant,
    pub(super) downtime: Downtime,
}

/// Input of the state machine.
#[derive(Debug)]
pub(super) enum Input {
    /// Arrival: all memory has arrived.
    Filled,
    /// Home: orders a hop.
    Ordered(HopOrder),
    /// Guest task: no split is in progress, and all placeholders are watched.
    Stable,
    /// Guest task: the sending thread runs.
    Started,
    /// Sending thread: is about to stop the guest.
    Stopping,
    /// Home: sends no more orders.
    Quiet,
    /// Sending thread: the guest is frozen, and the destination has its body.
    Sent(Dump),
    /// Sending thread: has exited, and CRIU has detached.
    ThreadExited(Result<(), MoveError>),
    /// Home: cancels the hop.
    Thaw,
    /// Home: the guest runs at the destination.
    Release,
}

/// Action for the guest task, to be executed in the order given.
#[derive(Debug)]
pub(super) enum Action {
    /// Start the sending thread; report [`Input::Started`], or send `DumpFailed` to home.
    Start(HopOrder),
    /// Send `Freezing` to home.
    SendFreezing,
    /// Return a queued order to home.
    Return(ToAgent),
    /// Send `Dumped` to home.
    SendDumped(Dump),
    /// Undo the changes to the guest's attributes that the dump needed.
    ResetAttributes,
    /// Send `DumpFailed` to home.
    SendDumpFailed(MoveError),
    /// Close the sending thread's connection, so that the thread exits.
    Disconnect,
    /// Resume the guest on this node.
    Thaw,
    /// Give a queued order to the agent.
    Deliver(ToAgent),
    /// Send `Thawed` to home.
    SendThawed,
    /// Give the frozen body up, and end the guest task.
    Release(Option<Dump>),
}

/// Fate of an order from home.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    Deliver(ToAgent),
    Queued,
    /// The queue is full.
    Lost(ToAgent),
}

/// State machine of a guest's hops.
#[derive(Debug, Clone, Default)]
pub(crate) struct HopState {
    /// The group was split off another guest, so its body becomes a placeholder at the release.
    is_split: bool,
    is_filled: bool,
    /// A hop that has not started yet.
    waiting: Option<HopOrder>,
    current: Option<Progress>,
    /// Home has released a split-off group before CRIU had detached.
    release_waits: bool,
}

/// A hop that has started.
#[derive(Debug, Clone, Default)]
struct Progress {
    thread: Thread,
    body: Body,
    /// `Some` from shortly before the guest is stopped.
    queue: Option<Vec<ToAgent>>,
    is_quiet: bool,
}

/// State of the sending thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Thread {
    #[default]
    Running,
    /// Still running; the thaw follows its exit.
    Cancelled,
    Exited,
}

#[derive(Debug, Clone, Default)]
enum Body {
    #[default]
    Unsent,
    /// Whatever happens to CRIU from now on, the dump is complete and the guest is frozen.
    Sent(Dump),
    /// Home has been sent `Dumped`.
    Reported(Dump),
}

impl HopState {
    /// For a group that was split off a guest on this node, and therefore has all its memory.
    pub(crate) fn of_split() -> Self {
        Self { is_split: true, is_filled: true, ..Self::default() }
    }

    /// Whether all memory has arrived.
    pub(crate) fn is_filled(&self) -> bool {
        self.is_filled
    }

    /// Whether the destination has the complete body, and home has not decided yet which copy runs.
    pub(crate) fn has_sent_body(&self) -> bool {
        self.current.as_ref().is_some_and(Progress::has_sent_body)
    }

    /// Whether home has released the group, and the release waits for the sending thread.
    pub(crate) fn release_waits(&self) -> bool {
        self.release_waits
    }

    /// Queues an order from home if the guest is about to be stopped. `Kill` is never queued.
    pub(super) fn route(&mut self, order: ToAgent) -> Route {
        match self.current.as_mut().and_then(|hop| hop.queue.as_mut()) {
            Some(queue) if !matches!(order, ToAgent::Kill) => {
                if !order.is_input() && queue.len() >= MAX_QUEUED {
                    return Route::Lost(order);
                }
                queue.push(order);
                Route::Queued
            }
            _ => Route::Deliver(order),
        }
    }

    /// Processes one input.
    pub(super) fn on(&mut self, input: Input) -> Vec<Action> {
        match (input, &mut self.current) {
            (Input::Filled, _) => self.is_filled = true,
            (Input::Ordered(order), _) => self.waiting = Some(order),
            (Input::Stable, _) => return self.waiting.take_if(|_| self.is_filled).map(Action::Start).into_iter().collect(),
            (Input::Started, current) => *current = Some(Progress::default()),
            (Input::Stopping, Some(hop)) => {
                hop.queue.get_or_insert_default();
                return vec![Action::SendFreezing];
            }
            (Input::Quiet, Some(hop)) => {
                hop.is_quiet = true;
                return hop.report();
            }
            (Input::Sent(dump), Some(hop)) => {
                hop.body = Body::Sent(dump);
                return hop.report();
            }
            (Input::ThreadExited(result), _) => return self.thread_exited(result),
            (Input::Thaw, _) => return self.thaw(),
            (Input::Release, _) => return self.release(),
            (Input::Stopping | Input::Quiet | Input::Sent(_), None) => {}
        }
        Vec::new()
    }

    fn thread_exited(&mut self, result: Result<(), MoveError>) -> Vec<Action> {
        let Some(hop) = &mut self.current else { return Vec::new() };
        let is_cancelled = std::mem::replace(&mut hop.thread, Thread::Exited) == Thread::Cancelled;
        let mut actions = Vec::new();
        if let Some(error) = result.err().filter(|_| !hop.has_sent_body()) {
            actions.push(Action::ResetAttributes);
            if !is_cancelled {
                actions.push(Action::SendDumpFailed(error));
            }
        }
        if is_cancelled {
            actions.extend(self.thaw());
        } else if self.release_waits {
            actions.extend(self.release());
        }
        actions
    }

    fn thaw(&mut self) -> Vec<Action> {
        self.waiting = None;
        if let Some(hop) = self.current.as_mut().filter(|hop| hop.thread != Thread::Exited) {
            hop.thread = Thread::Cancelled;
            return vec![Action::Disconnect];
        }
        let queued = self.current.take().and_then(|hop| hop.queue).into_iter().flatten();
        [Action::Thaw].into_iter().chain(queued.map(Action::Deliver)).chain([Action::SendThawed]).collect()
    }

    fn release(&mut self) -> Vec<Action> {
        // A placeholder needs ptrace, which CRIU holds until the thread exits.
        self.release_waits = self.is_split && self.current.as_ref().is_some_and(|hop| hop.thread != Thread::Exited);
        if self.release_waits {
            return Vec::new();
        }
        let dump = match self.current.take().map(|hop| hop.body) {
            Some(Body::Reported(dump)) => Some(dump),
            _ => None,
        };
        vec![Action::Release(dump)]
    }
}

impl Progress {
    fn has_sent_body(&self) -> bool {
        !matches!(self.body, Body::Unsent)
    }

    /// Reports the dump once the body has been sent and no further order can arrive.
    fn report(&mut self) -> Vec<Action> {
        let (Body::Sent(dump), true) = (&self.body, self.is_quiet) else { return Vec::new() };
        let dump = dump.clone();
        self.body = Body::Reported(dump.clone());
        let queued = self.queue.as_mut().map(std::mem::take).into_iter().flatten();
        queued.map(Action::Return).chain([Action::SendDumped(dump)]).collect()
    }
}

#[cfg(test)]
mod tests;
