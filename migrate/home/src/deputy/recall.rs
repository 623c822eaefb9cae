//! Brings a group home because it needs something that only home has.

use std::time::{Duration, Instant};

use mosix_guest::HeldCall;
use mosix_link::local::{Cause, FromShim, MoveError};
use mosix_wire::control::Moved;
use tokio::sync::{mpsc, oneshot};

use super::{DeputyTask, Event};
use crate::{MoveOrder, Spent, request_to_come_home};

/// A recall is given up when it has met transient obstacles for this long.
const PATIENCE: Duration = Duration::from_secs(120);
/// Other failures are tried this often in all: the process has often changed by the next time.
const MAX_FAILURES: u32 = 5;
/// The pause between two attempts doubles from the first value to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// Messages of a recall to the deputy.
pub enum Step {
    /// It begins.
    Begun(HeldCall),
    /// Order one move home. The answer is `None` if the group is there.
    Attempt(oneshot::Sender<Option<Attempt>>),
    /// It is given up, for this reason.
    Failed(HeldCall, String),
}

/// A move home that has been ordered.
pub struct Attempt {
    result: oneshot::Receiver<Result<Moved, MoveError>>,
    /// Output of the group waits for its reader. At home the group would still be writing it, so this time does not count.
    is_output_waiting: bool,
}

/// Moves the group of this deputy home. Returns when it is there or has ended.
///
/// # Errors
/// It stays where it is, for this reason.
pub(crate) async fn recall(deputy: &mpsc::Sender<Event>, call: HeldCall) -> Result<(), String> {
    let tell = async |step| drop(deputy.send(Event::Recall(step)).await);
    tell(Step::Begun(call.clone())).await;
    let (mut begun, mut pause, mut failures) = (Instant::now(), PAUSES.0, 0);
    loop {
        let (reply, attempt) = oneshot::channel();
        tell(Step::Attempt(reply)).await;
        let Ok(Some(attempt)) = attempt.await else { return Ok(()) };
        let Ok(Err(error)) = attempt.result.await else { return Ok(()) };
        if attempt.is_output_waiting {
            begun = Instant::now();
        }
        failures += u32::from(!error.is_transient && error.cause != Cause::Refused);
        if error.cause == Cause::Gone {
            return Ok(());
        }
        if failures >= MAX_FAILURES || begun.elapsed() > PATIENCE {
            tell(Step::Failed(call, error.why.clone())).await;
            return Err(error.why);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSES.1);
    }
}

impl DeputyTask {
    pub(super) async fn recall_step(&mut self, step: Step) {
        let pid = self.plan.root.pid;
        match step {
            Step::Begun(HeldCall { text, stay }) => {
                tracing::info!(pid, "is recalled by {text}");
                let request = request_to_come_home(&self.node, &self.info.borrow(), self.machine.stamp().epoch).id;
                self.node.scheduler.tell(FromShim::Recalled { pid, request, call: text, stay });
            }
            // During a move the group's present node says nothing about its next one.
            Step::Attempt(reply) if self.has_ended() || self.order.is_none() && self.info.borrow().node == self.node.id() => {
                let _ = reply.send(None);
            }
            Step::Attempt(attempt) => {
                let request = request_to_come_home(&self.node, &self.info.borrow(), self.machine.stamp().epoch);
                let (reply, result) = oneshot::channel();
                let (target, asked) = (self.node.id(), Instant::now());
                self.begin(MoveOrder { target, request, spent: Spent::default(), progress: None, reply, asked, is_checkpoint: false })
                    .await;
                let is_output_waiting = self.stdio.as_ref().is_some_and(|stdio| stdio.is_behind(false));
                let _ = attempt.send(Some(Attempt { result, is_output_waiting }));
            }
            Step::Failed(HeldCall { text, .. }, why) => {
                let text = format!("{text} has failed: it needs the home of the process, which cannot come home: {why}");
                tracing::warn!(pid, "{text}");
                self.node.scheduler.note("recall_failed", pid as u64, text);
            }
        }
    }
}
