//! Brings a group home because it needs something that only home has.
//!
//! A move needs a root. If that has exited, [an orphan](crate::processes::orphans) takes its place; failing that, the orphans are
//! [split off](crate::processes::split), and come home as groups of their own. If the group cannot come, the process that waits in the call is
//! tried alone.

use std::time::{Duration, Instant};

use mosix_api::control::Moved;
use mosix_eligibility::judging::parent_of;
use mosix_eligibility::program::Program;
use mosix_protocol::agent::HeldCall;
use mosix_protocol::local::{Cause, FromShim, MoveError};
use mosix_protocol::peer::Opening;
use mosix_runtime::Node;
use tokio::sync::{mpsc, oneshot};

use super::order::Goal;
use crate::deputy::DeputyTask;
use crate::network::users;
use crate::processes::orphans::Sessions;
use crate::processes::split::{SplitRequest, split_and_move};
use crate::{Event, MoveOrder, request_to_come_home};

/// A recall is given up when it has met transient obstacles for this long.
const PATIENCE: Duration = Duration::from_secs(120);
/// Other failures are tried this often in all: the process has often changed by the next time.
const MAX_FAILURES: u32 = 5;
/// The caller is tried alone after the first such failure, or after this long. The recall is then overdue.
const ALONE_AFTER: Duration = Duration::from_secs(2);
/// The pause between two attempts doubles from the first value to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// All attempts share one request ID, by which the daemon finds the reason for their events.
const ANY_EPOCH: u32 = 0;
/// Maximum length of a chain of parents.
const MAX_DEPTH: usize = 4096;

/// Messages of a recall to the deputy.
pub enum Step {
    /// It begins.
    Begun(HeldCall),
    /// Order one move home. The answer is `None` if the call needs no further move.
    Attempt(HeldCall, Scope, oneshot::Sender<Option<Attempt>>),
    /// It is given up, for this reason.
    Failed(HeldCall, String),
    /// It is overdue, until the sender is dropped.
    Overdue(oneshot::Receiver<()>),
}

/// What an attempt moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The group; if it has no root, the tree that contains the caller.
    Tree,
    /// The caller with its descendants, if it is not the root.
    Caller,
    /// As `Tree`, after the caller could not move alone: an orphan of any session can become the root.
    AllSessions,
}

/// A move home that has been ordered.
pub struct Attempt {
    result: oneshot::Receiver<Result<Moved, MoveError>>,
    /// It moves only some of the processes.
    is_part: bool,
    /// Output of the group waits for its reader, or the group for the end of a post-copy. This time does not count.
    is_waiting: bool,
}

/// Moves the group of this deputy home, or the part that the call needs. Returns when it is there or has ended.
///
/// # Errors
/// It stays where it is, for this reason.
pub(crate) async fn recall(deputy: &mpsc::Sender<Event>, call: HeldCall) -> Result<(), String> {
    let tell = async |step| drop(deputy.send(Event::Recall(step)).await);
    tell(Step::Begun(call.clone())).await;
    let (mut begun, mut pause, mut failures) = (Instant::now(), PAUSES.0, 0);
    let (mut scope, mut may_come_alone) = (Scope::Tree, call.caller.is_some());
    let (_until_return, has_returned) = oneshot::channel();
    let mut overdue = Some(Step::Overdue(has_returned));
    loop {
        let (reply, attempt) = oneshot::channel();
        tell(Step::Attempt(call.clone(), scope, reply)).await;
        let Ok(Some(attempt)) = attempt.await else { return Ok(()) };
        let error = match attempt.result.await {
            Ok(Err(error)) if error.cause != Cause::Gone => error,
            _ if attempt.is_part => continue,
            // The root has exited, but the caller may still wait.
            Ok(Err(error)) => MoveError::transient(error.why),
            _ => return Ok(()),
        };
        if attempt.is_waiting {
            begun = Instant::now();
        }
        let is_failure = !error.is_transient && error.cause != Cause::Refused;
        if scope == Scope::Caller {
            (scope, may_come_alone) = (if is_failure { Scope::AllSessions } else { Scope::Tree }, !is_failure);
            continue;
        }
        failures += u32::from(is_failure);
        if failures >= MAX_FAILURES || begun.elapsed() > PATIENCE {
            tell(Step::Failed(call, error.why.clone())).await;
            return Err(error.why);
        }
        if may_come_alone && (is_failure || begun.elapsed() > ALONE_AFTER) {
            scope = Scope::Caller;
        }
        if let Some(step) = overdue.take_if(|_| begun.elapsed() > ALONE_AFTER) {
            tell(step).await;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSES.1);
    }
}

/// Logs that the call of this process fails, and makes an event of it.
pub(crate) fn note_failed_recall(node: &Node, pid: i32, call: &HeldCall, why: &str) {
    let text = format!("{} has failed: it must run at home, but the process cannot return: {why}", call.text);
    tracing::warn!(pid, "{text}");
    node.scheduler.note("recall_failed", pid as u64, text);
}

impl DeputyTask {
    pub(crate) async fn recall_step(&mut self, step: Step) {
        let pid = self.plan.root.pid;
        match step {
            Step::Begun(HeldCall { text, stay, .. }) => {
                tracing::info!(pid, "process is recalled by {text}");
                if text == "socket(2)"
                    && let Err(error) = users::add(&self.node.config.state_dir, &Program::of(pid.cast_unsigned(), &self.plan.root.comm))
                {
                    tracing::warn!(pid, "its next socket is a recall, too, because the state directory cannot be written: {error}");
                }
                let request = request_to_come_home(&self.node, &self.info.borrow(), ANY_EPOCH).id;
                self.node.scheduler.tell(FromShim::Recalled { pid, request, call: text, stay });
            }
            Step::Attempt(call, _, reply) if self.is_recalled(&call) => drop(reply.send(None)),
            Step::Attempt(call, scope, attempt) => {
                let (reply, result) = oneshot::channel();
                // The holder has named the caller, so it knows this order.
                if call.caller.is_some() {
                    self.ensure_root(if scope == Scope::AllSessions { Sessions::Any } else { Sessions::Same });
                }
                // Another split delays the choice of a new root, and may have the same processes.
                let part = self.part_to_recall(call.caller, scope).filter(|_| !self.splits.is_in_progress());
                if let Some(part) = part {
                    self.recall_part(part, call, reply);
                } else {
                    let request = request_to_come_home(&self.node, &self.info.borrow(), ANY_EPOCH);
                    self.begin(MoveOrder::new(self.node.id(), request, Goal::Move(reply))).await;
                }
                let is_waiting = self.machine.lacks_pages() || self.channels.stdio().is_some_and(|stdio| stdio.writers.is_behind(false));
                let _ = attempt.send(Some(Attempt { result, is_part: part.is_some(), is_waiting }));
            }
            Step::Overdue(has_returned) => {
                let (node, info) = (self.node.clone(), self.info.borrow());
                let (holder, opening) = (node.name_of(info.node), Opening::OverdueRecall { group: info.group });
                tokio::task::spawn_local(async move {
                    let _stream = node.ask(&holder, &opening).await;
                    let _ = has_returned.await;
                });
            }
            Step::Failed(call, why) => note_failed_recall(&self.node, call.caller.unwrap_or(pid), &call, &why),
        }
    }

    /// Whether the call needs no further move of this group.
    fn is_recalled(&self, call: &HeldCall) -> bool {
        // During a move the group's present node says nothing about its next one.
        let is_home = self.order().is_none() && self.info.borrow().node == self.node.id();
        is_home || self.members.has_ended() || call.caller.is_some_and(|caller| self.splits.contains(caller))
    }

    /// The process that must come home next by itself. `None`: the whole group.
    fn part_to_recall(&self, caller: Option<i32>, scope: Scope) -> Option<i32> {
        let is_member = |pid: &i32| self.body.is_none() && self.members.contains(*pid) && *pid != self.plan.root.pid;
        let is_top = |pid: &i32| self.members.root_ended() && self.is_orphan(*pid);
        let mut ancestors = std::iter::successors(caller, |pid| parent_of(*pid)).take(MAX_DEPTH).take_while(is_member);
        let own = if scope == Scope::Caller { ancestors.next() } else { ancestors.find(is_top) };
        own.or_else(|| self.members.alive().iter().copied().find(is_top))
    }

    fn recall_part(&self, pid: i32, call: HeldCall, reply: oneshot::Sender<Result<Moved, MoveError>>) {
        // The PID in place of the epoch keeps the requests of several parts apart.
        let request = request_to_come_home(&self.node, &self.info.borrow(), pid.cast_unsigned());
        let (home, events, id) = (self.home.clone(), self.events.clone(), request.id);
        let wish = SplitRequest { pid, target: self.node.id(), request, progress: None };
        tokio::task::spawn_local(async move {
            let result = split_and_move(&home, events, wish).await;
            if result.is_ok() {
                home.node.scheduler.tell(FromShim::Recalled { pid, request: id, call: call.text, stay: call.stay });
            } else {
                // A process that has just ended is still a member for a moment.
                tokio::time::sleep(PAUSES.0).await;
            }
            let _ = reply.send(result);
        });
    }
}
