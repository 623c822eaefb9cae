//! Operations on stubs, for processes of this home and for placeholders of guests.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_criu::freezer::Freezer;
use mosix_criu::images::signals::Signals;
use mosix_stub::stub_image::is_stub;
use mosix_stub::{End, Member, StubError, StubEvent, Watcher};
use mosix_sys::procfs::Stat;

use crate::cgroups::{Membership, Mounts, Occupant};
use crate::signal_queue::SignalQueue;
use crate::sys::has_ended;

/// How long a killed stub waits for the exit of its guest. SIGKILL must take effect even if the holder is unreachable.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause before a busy watcher is asked again.
const PAUSE: Duration = Duration::from_secs(1);

/// Describes a body that is to become a stub. Its events go to `signal_queue`; `signals` are those in the images, which its copy already has.
/// `keeps_ids` is false for a placeholder.
pub fn member(pid: i32, signals: &Signals, keeps_ids: bool, signal_queue: Arc<SignalQueue>) -> Member {
    // Stubs discard the signals of POSIX timers (timer_create(2)) themselves.
    let swallow = signals.pending.iter().filter(|pending| pending.code != libc::SI_TIMER).map(|pending| pending.signo).collect();
    let (was_stopped, has_alarm) = (signals.is_stopped, signals.has_alarm);
    Member { pid, swallow, was_stopped, has_alarm, keeps_ids, on_event: Box::new(move |event| signal_queue.put(pid, event)) }
}

/// Ends a stub with the exit status of its process. If the watcher is busy, this is retried in the background; otherwise the parent would wait forever.
pub async fn finish(watcher: &Arc<Watcher>, pid: i32, end: End) {
    if is_unfinished(watcher, pid, end).await {
        let watcher = watcher.clone();
        tokio::task::spawn_local(async move {
            while is_unfinished(&watcher, pid, end).await {
                tokio::time::sleep(PAUSE).await;
            }
        });
    }
}

async fn is_unfinished(watcher: &Arc<Watcher>, pid: i32, end: End) -> bool {
    let watcher = watcher.clone();
    let result = tokio::task::spawn_blocking(move || watcher.finish(pid, end)).await;
    if let Ok(Err(error)) = &result {
        tracing::debug!(pid, "stub: {error}");
    }
    matches!(result, Ok(Err(StubError::Busy | StubError::Timeout { .. })))
}

/// Whether a stub may have a signal that is not in its queue yet. kill(2) wakes it, and it sleeps again only after the watcher's report.
pub fn is_awake(pid: i32) -> bool {
    Stat::of_thread(pid, pid).is_ok_and(|stat| stat.state() != 'S')
}

/// The stub's cgroup in the hierarchy that contains `dir`.
pub fn place_of(pid: i32, dir: &PathBuf) -> Membership {
    Membership::of(pid).touched_by([dir].into_iter(), &Mounts::read())
}

/// Watches a detached stub again, with events to `signal_queue`; retries until that succeeds. False if the stub has ended. The stub is frozen
/// alone in the temporary cgroup `dir`, and then returns to the cgroups `back`. For `keeps_ids` see [`member`].
pub async fn raise(
    watcher: &Arc<Watcher>,
    pid: i32,
    keeps_ids: bool,
    dir: PathBuf,
    signal_queue: &Arc<SignalQueue>,
    back: &Membership,
) -> bool {
    while !has_ended(pid) {
        let (watcher, dir, signal_queue, back) = (watcher.clone(), dir.clone(), signal_queue.clone(), back.clone());
        match tokio::task::spawn_blocking(move || adopt(&watcher, member(pid, &Signals::default(), keeps_ids, signal_queue), dir, &back))
            .await
        {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => tracing::error!(pid, "cannot watch the stub of a moved process yet: {error:#}"),
            Err(error) => tracing::error!(pid, "{error}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
    false
}

fn adopt(watcher: &Watcher, member: Member, dir: PathBuf, back: &Membership) -> Result<()> {
    let alone = Freezer::create_child(dir)?;
    let occupants =
        back.watched().map(|dir| Occupant::of(dir)).collect::<Result<Vec<_>, _>>().context("the cgroup of the process would be empty")?;
    let pid = member.pid;
    let result = alone.enter(pid).and_then(|()| alone.freeze()).context("cannot move the process into the freezer cgroup").and_then(|()| {
        let adopted = watcher.adopt_group(vec![member], alone.dir(), Default::default());
        Ok(adopted?)
    });
    let _ = alone.thaw();
    back.restore(pid);
    drop(occupants);
    alone.remove();
    result
}

/// Whether `pid` is a stub of this home without a watcher: its shim died while the stub was detached. Stubs of other nodes on the same machine (a
/// lab) are in another network namespace, and those that represent processes in a guest are in another pid namespace.
pub fn is_forsaken(pid: i32) -> bool {
    let is_here = |namespace: &str| {
        let of = |whose: &str| std::fs::read_link(format!("/proc/{whose}/ns/{namespace}")).ok();
        of(&pid.to_string()) == of("self")
    };
    let is_watched = || mosix_sys::procfs::status(pid).is_ok_and(|status| status.tracer != 0);
    is_stub(pid) && is_here("net") && is_here("pid") && !is_watched()
}

/// Has stubs unmap the memory that they have kept for a post-copy. One that is killed meanwhile is reported to `signal_queue`.
pub async fn free_memory(watcher: &Arc<Watcher>, pids: Vec<i32>, signal_queue: Arc<SignalQueue>) {
    let watcher = watcher.clone();
    let free = move |pid| match watcher.free_memory(pid) {
        Ok(()) | Err(StubError::Unknown { .. }) => {}
        Err(StubError::Gone { end, .. }) => signal_queue.put(pid, StubEvent::Gone { status: end }),
        Err(error) => tracing::debug!(pid, "a stub keeps its memory: {error}"),
    };
    let _ = tokio::task::spawn_blocking(move || pids.into_iter().for_each(free)).await;
}
