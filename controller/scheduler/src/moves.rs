//! Moves of this home's processes, and their admission requests.

use std::time::Duration;

use anyhow::Result;
use mosix_api::control::Moved;
use mosix_policy::{Features, Figures, NodeId, Request, Terms};
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::{AdvanceAnswer, AdvanceRequest, MAX_MESSAGE_BYTES};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use rand::RngCore;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::migrator::Migration;
use super::{Scheduler, birth, measure};

/// Wait for the answer to an advance request. A silent node is left to the offer, which reports it.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(1);

/// Moves a process of this home. Resolves when it runs on `target`.
///
/// # Errors
/// The move is refused or fails; the process stays where it is.
pub async fn migrate(
    scheduler: &Scheduler,
    pid: i32,
    target: NodeId,
    mut request: Request,
    progress: Option<mpsc::UnboundedSender<String>>,
) -> Result<Moved, MoveError> {
    if !scheduler.migrator.processes().get(&pid).is_some_and(|process| process.has_left(scheduler.node.id())) {
        request.needs = crate::baselines::needs_now(scheduler, pid, Some(target)).await;
    }
    let (work_s, lag_s) = (measure::work_of(scheduler, pid), scheduler.measured.fairness.borrow().lag_s(pid.unsigned_abs()));
    let work_s = work_s.max(scheduler.history(pid).map_or(0.0, |history| history.work_s));
    scheduler.migrator.migrate(Migration { pid, target, request, work_s, lag_s, progress }).await
}

/// The same after an [advance reservation](crate::advance), if the target answers the request for it.
pub(crate) async fn reserve_and_migrate(
    scheduler: &Scheduler,
    pid: i32,
    comm: String,
    target: NodeId,
    request: Request,
) -> Result<Moved, MoveError> {
    let question = AdvanceRequest { request: request.clone(), pid, comm };
    let answer = match request.terms {
        // Admitting the first half of an exchange starts the second.
        Terms::Exchange { .. } => None,
        _ => {
            let answer = timeout(ADVANCE_TIMEOUT, reserve(scheduler, target, &question)).await.unwrap_or_else(|late| Err(late.into()));
            answer.inspect_err(|error| tracing::debug!(pid, "no advance reservation on {}: {error:#}", scheduler.node.name_of(target))).ok()
        }
    };
    match answer {
        Some((AdvanceAnswer::Refused(why), _)) => Err(MoveError::new(Cause::Refused, why)),
        // The reservation lasts while its stream is open.
        _reservation => migrate(scheduler, pid, target, request, None).await,
    }
}

async fn reserve(scheduler: &Scheduler, target: NodeId, question: &AdvanceRequest) -> Result<(AdvanceAnswer, Stream)> {
    let (record, mut stream) = birth::query(scheduler, target).await?;
    scheduler.learn(record);
    frame::write_frame(&mut stream, question).await?;
    Ok((frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await?, stream))
}

/// CPU features that a process may use, and therefore needs on a target.
pub(crate) fn needs_of(scheduler: &Scheduler, pid: i32) -> Features {
    scheduler.migrator.processes().get(&pid).map_or(scheduler.features, |process| process.needs)
}

/// Admission request for a manual move: the target checks only its capacity, not whether the move pays off.
pub fn request(scheduler: &Scheduler, pid: i32) -> Request {
    let moved = scheduler.migrator.processes().get(&pid).map(|process| (process.node, process.rss_bytes));
    let source = match moved.filter(|(source, _)| *source != scheduler.node.id()) {
        None => scheduler.figures(),
        Some((source, _)) => {
            let window = scheduler.peers.window.borrow();
            window.get(source).map_or_else(|| Figures { node: source, ..scheduler.figures() }, |heard| heard.record.figures())
        }
    };
    let sample = scheduler.measured.sample.borrow();
    let rss = sample.processes.iter().find(|process| process.pid == pid as u32).map(|process| process.rss_bytes);
    Request {
        id: u64::from(scheduler.node.rng.borrow_mut().next_u32()) << 32 | pid as u64,
        source,
        home: scheduler.node.id(),
        cpus: measure::cpus_below(scheduler, pid as u32),
        memory_bytes: moved.map(|(_, bytes)| bytes).filter(|bytes| *bytes > 0).or(rss).unwrap_or(0),
        kappa: scheduler.measured.ipc.borrow().kappa(pid as u32),
        manual: true,
        needs: needs_of(scheduler, pid),
        apart_here: 0.0,
        apart_there: 0.0,
        terms: Terms::Room,
    }
}

/// Admission request for a checkpoint, in which only the images of a process come to this node.
pub fn copy(scheduler: &Scheduler, pid: i32) -> Request {
    let request = request(scheduler, pid);
    // A node refuses processes from itself. The images do not run here, so the request names a dummy source.
    Request { source: Figures { node: NodeId(u32::MAX), ..request.source }, ..request }
}
