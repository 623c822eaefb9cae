//! Ties a split-off group to the guest that it comes from, until it has left placeholders there or has rejoined it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use antidote::Mutex;
use anyhow::{Context, Result, bail};
use mosix_attributes::carried::Group;
use mosix_criu::freezer::{Freezer, enter_or_gone};
use mosix_criu::images::signals::{Signals, signals};
use mosix_model::{Features, Request};
use mosix_protocol::agent::{ChannelSpec, ClockOffsets, PartSpec};
use mosix_protocol::peer::Process;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs::member;
use mosix_runtime::sys::has_ended;
use mosix_stub::{AdoptError, AdoptReason, KeptMemory, StubError, Watcher};
use mosix_sys::guest_tracer::{self, Connection};
use mosix_sys::procfs::innermost_pid;
use tokio::sync::mpsc;

use super::group::GuestGroup;
use super::judged::Judged;
use super::placeholder::{Left, PlaceholderEvent};
use crate::Event;

/// Pause before the next attempt to turn a body into a placeholder.
const PAUSE: Duration = Duration::from_secs(1);
/// Shorter pause, used if the attempt failed only because one of several processes was killed.
const SHORT_PAUSE: Duration = Duration::from_millis(5);

/// The guest from which a process is split off.
pub struct Whole {
    /// Pid 1 of its namespaces.
    pub(super) init: i32,
    pub(super) freezer: Freezer,
    /// Its channels, with CRIU's names.
    pub(super) keys: Vec<(u16, String)>,
    pub(super) process: Process,
    pub(super) request: Request,
    /// Lead of its clocks over this node's.
    pub(super) clocks: ClockOffsets,
    pub(super) needs: Features,
    attributes: Arc<Group>,
    events: mpsc::Sender<Event>,
    /// The guest makes no hop while a clone of this exists.
    hold: Arc<()>,
}

impl Whole {
    pub(crate) fn new(group: &GuestGroup, init: i32, keys: &[(u16, String)], events: mpsc::Sender<Event>, hold: Arc<()>) -> Self {
        Self {
            init,
            freezer: group.freezer.clone(),
            keys: keys.to_vec(),
            process: group.process.clone(),
            request: group.request.clone(),
            clocks: group.clocks,
            needs: group.info.borrow().needs.now(),
            attributes: group.attributes.clone(),
            events,
            hold,
        }
    }
}

/// Signal state from the images, by pid at home.
type AllSignals = Arc<Mutex<BTreeMap<i32, Signals>>>;

/// State of a split-off group that ties it to its original guest.
pub(crate) struct Origin {
    whole: Whole,
    judged: Arc<Judged>,
    /// All its processes, by pid on this node.
    pids: Vec<i32>,
    /// All its processes except the first one, by pid at home.
    others: Vec<i32>,
    /// Description for its agent.
    spec: PartSpec,
    /// Channels that replace its pipes and sockets in the rest of the guest.
    ends: Vec<ChannelSpec>,
    /// Output channels to home that it shares with the rest of the guest.
    outputs: Vec<u16>,
    signals: AllSignals,
}

impl Origin {
    pub(super) fn new(whole: Whole, judged: Judged, others: Vec<i32>, spec: PartSpec, outputs: Vec<u16>) -> Self {
        let pids = judged.plan.members().map(|member| member.pid).collect();
        Self { whole, judged: Arc::new(judged), pids, others, spec, ends: Vec::new(), outputs, signals: AllSignals::default() }
    }

    pub(super) fn whole(&self) -> &Whole {
        &self.whole
    }

    /// The cgroup of the original guest.
    pub(crate) fn parent_cgroup(&self) -> &Path {
        self.whole.freezer.dir()
    }

    /// PID on this node of its first process.
    pub(crate) fn root(&self) -> Option<i32> {
        self.pids.first().copied()
    }

    /// Key of the process in the policy.
    pub(crate) fn key(&self) -> Option<u64> {
        self.root().map(|pid| pid as u64)
    }

    pub(crate) fn spec(&self) -> PartSpec {
        self.spec.clone()
    }

    pub(crate) fn split_attributes(&self) -> Group {
        self.whole.attributes.split()
    }

    pub(crate) fn set_ends(&mut self, ends: Vec<ChannelSpec>) {
        self.ends = ends;
    }

    pub(crate) fn membership_check(&self, images_dir: PathBuf) -> MembershipCheck {
        MembershipCheck { judged: self.judged.clone(), images_dir, signals: self.signals.clone() }
    }

    /// Moves its processes from the original guest's cgroup into `freezer`.
    pub(crate) fn enter(&self, freezer: &Freezer) -> Result<()> {
        let there = self.whole.freezer.members();
        // One of the processes may have begun a move of its own since the check.
        if self.pids.iter().any(|pid| !there.contains(pid) && !has_ended(*pid)) {
            bail!("a process of the group is being moved separately");
        }
        // Processes that are forked or exit meanwhile are detected when all are frozen ([`MembershipCheck`]).
        self.pids.iter().try_for_each(|pid| enter_or_gone(freezer.dir(), *pid)).context("cannot move the process into the freezer cgroup")
    }

    /// The group has left: turns its frozen body into placeholders, which represent it to its parent. Returns when they exist, or when the
    /// old guest has ended. They keep the memory `kept` until it is freed through the result.
    pub(crate) async fn leave_placeholders(self, group: &GuestGroup, kept: &KeptMemory) -> Option<FullPlaceholders> {
        let signals = std::mem::take(&mut *self.signals.lock());
        let signal_queue = Arc::new(SignalQueue::default());
        let pids = loop {
            let (watcher, freezer, back) = (group.node().watcher.clone(), group.freezer.clone(), self.whole.freezer.clone());
            let (pids, signals, signal_queue) = (self.pids.clone(), signals.clone(), signal_queue.clone());
            let kept = kept.clone();
            let work = move || make_placeholders(&watcher, (&pids, kept), &signals, &signal_queue, &freezer, &back);
            match tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(PlaceholderError::Other(error.into()))) {
                Ok(pids) => break pids,
                Err(_) if self.whole.events.is_closed() => return None,
                // The other processes still need a placeholder.
                Err(error) if error.is_process_death() => {
                    tokio::time::sleep(SHORT_PAUSE).await;
                    continue;
                }
                Err(error) => {
                    // As an `anyhow::Error` it is printed with its causes.
                    let error = anyhow::Error::from(error);
                    tracing::error!(group = group.id(), "cannot create the placeholder of a separately moved process yet: {error:#}");
                }
            }
            tokio::time::sleep(PAUSE).await;
        };
        let members = std::iter::once(group.process.pid).chain(self.others);
        let killed = members.filter(|member| pids.iter().all(|(pid, _)| pid != member)).collect();
        let Self { ends, outputs, whole: Whole { hold, events, .. }, .. } = self;
        let full = FullPlaceholders { pids: kept.keys().copied().collect(), signal_queue: signal_queue.clone(), _hold: hold.clone() };
        let left = Left { pid: group.process.pid, pids, killed, signal_queue, ends, outputs, _hold: hold };
        let _ = events.send(PlaceholderEvent::Created(left).into()).await;
        Some(full).filter(|full| !full.pids.is_empty())
    }

    /// The group has not left: returns its processes to the old guest's cgroups. Returns false if some may be left, for example for want of a descriptor.
    pub(crate) fn rejoin(&self, group: &GuestGroup) -> bool {
        /// Each round finds only processes that were forked during the one before.
        const MAX_ROUNDS: usize = 16;
        let groups = group.node().config.node.guest_cgroups.iter().map(PathBuf::as_path).chain([self.whole.freezer.dir()]);
        let groups: Vec<&Path> = groups.collect();
        // The agent of the split may have been killed while it had the threads. A guest at home can lack a tracer.
        let lent = guest_tracer::Request::TakeBack(self.others.iter().copied().chain([group.process.pid]).collect());
        let _ = Connection::beside(self.whole.init).and_then(|tracer| tracer.ask(&lent));
        let _ = group.freezer.thaw();
        for _ in 0..MAX_ROUNDS {
            let Ok(pids) = group.freezer.read_members() else { return false };
            if pids.is_empty() {
                return true;
            }
            for (dir, pid) in groups.iter().flat_map(|dir| pids.iter().map(move |pid| (dir, *pid))) {
                if let Err(error) = enter_or_gone(dir, pid) {
                    tracing::error!(pid, "cannot move the process back to its cgroup: {error}");
                }
            }
        }
        false
    }
}

/// Placeholders that have kept memory for a post-copy. Their guest makes no hop meanwhile.
pub(crate) struct FullPlaceholders {
    pids: Vec<i32>,
    signal_queue: Arc<SignalQueue>,
    _hold: Arc<()>,
}

impl FullPlaceholders {
    pub(crate) async fn free(self, watcher: &Arc<Watcher>) {
        mosix_runtime::stubs::free_memory(watcher, self.pids, self.signal_queue).await;
    }
}

/// Why the frozen bodies could not be turned into placeholders.
#[derive(Debug, thiserror::Error)]
enum PlaceholderError {
    /// A body cannot become a stub.
    #[error(transparent)]
    Adopt(#[from] AdoptError),
    /// The watcher cannot list its stubs.
    #[error(transparent)]
    Watcher(#[from] StubError),
    /// The members of the cgroup cannot be read.
    #[error(transparent)]
    Cgroup(#[from] std::io::Error),
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

impl PlaceholderError {
    /// Whether a process was killed during the attempt.
    fn is_process_death(&self) -> bool {
        matches!(self, Self::Adopt(AdoptError { reason: AdoptReason::Died { .. } | AdoptReason::LeaderGone { .. }, .. }))
    }
}

/// Turns the frozen bodies of `pids` into stubs. Returns the existing ones as (pid at home, pid on this node). Can be repeated after an
/// error.
fn make_placeholders(
    watcher: &Watcher,
    (pids, kept): (&[i32], KeptMemory),
    signals: &BTreeMap<i32, Signals>,
    signal_queue: &Arc<SignalQueue>,
    freezer: &Freezer,
    back: &Freezer,
) -> Result<Vec<(i32, i32)>, PlaceholderError> {
    let known = watcher.stubs()?;
    let body = |pid: i32| {
        let signals = innermost_pid(pid).and_then(|own| signals.get(&own).cloned()).unwrap_or_default();
        member(pid, &signals, false, signal_queue.clone())
    };
    let left: Vec<_> = freezer.read_members()?.into_iter().filter(|pid| !known.contains(pid)).map(body).collect();
    if !left.is_empty() {
        watcher.adopt_group(left, freezer.dir(), kept)?;
    }
    for pid in freezer.read_members()? {
        back.enter(pid)
            .or_else(|error| if has_ended(pid) { Ok(()) } else { Err(error) })
            .context("cannot move the process back to its cgroup")?;
    }
    let stubs = watcher.stubs()?;
    let numbers =
        |pid: &i32| Ok((innermost_pid(*pid).with_context(|| format!("the placeholder of process {pid} has no readable PID"))?, *pid));
    pids.iter().filter(|pid| stubs.contains(pid)).map(numbers).collect()
}

/// Checks that the group still has the processes and channels that home knows, once it is frozen and its images are complete. Also reads the pending
/// signals from the images.
pub(crate) struct MembershipCheck {
    judged: Arc<Judged>,
    images_dir: PathBuf,
    signals: AllSignals,
}

impl MembershipCheck {
    pub(crate) fn check(&self) -> Result<()> {
        self.judged.still_holds()?;
        *self.signals.lock() = signals(&self.images_dir)?;
        Ok(())
    }
}
