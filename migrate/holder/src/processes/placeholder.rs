//! Placeholders: stubs in a guest's process tree for processes that were split off. Through its placeholder the parent sends a process
//! signals and learns how it stops or ends. A placeholder has no open descriptors.
//!
//! At a hop placeholders move with the guest as ordinary small processes: the shim detaches from them before the dump, and the shim of the
//! next node adopts them again. Signals stay pending meanwhile. After a failed hop this shim adopts them again in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use antidote::{Mutex, MutexGuard};
use mosix_criu::freezer::Freezer;
use mosix_eligibility::judging::parent_of;
use mosix_protocol::agent::{ChannelSpec, End, ToAgent};
use mosix_protocol::peer::{FromHolder, PartSignal};
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs;
use mosix_runtime::sys::has_ended;
use mosix_stub::{End as StubEnd, StubError, StubEvent, Watcher};
use mosix_sys::procfs::innermost_pid;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::channels::links::Links;

/// The agent's pid in the guest's pid namespace.
const INIT: i32 = 1;

/// Placeholders and channels that remain here of a split-off process and its descendants.
pub struct Left {
    pub(super) pid: i32,
    /// (Pid at home, pid on this node).
    pub(super) pids: Vec<(i32, i32)>,
    /// Processes that were killed before they had a placeholder.
    pub(super) killed: Vec<i32>,
    pub(super) signal_queue: Arc<SignalQueue>,
    /// Channels that replace pipes and sockets to the process in the rest of the guest.
    pub(super) ends: Vec<ChannelSpec>,
    /// Output channels to home that the process shared with the rest of the guest.
    pub(super) outputs: Vec<u16>,
    /// Until this is dropped, the guest keeps home's messages about these processes.
    pub(super) _hold: Arc<()>,
}

impl Left {
    pub(crate) fn outputs(&self) -> &[u16] {
        &self.outputs
    }
}

/// Events of a guest's splits and placeholders. `pid` is a PID at home, `outer` one on this node.
pub enum PlaceholderEvent {
    /// A split-off process has left, and a placeholder represents it.
    Created(Left),
    /// A split is over: the process has left, or has returned to the guest.
    SplitEnded,
    /// This shim has adopted a placeholder again.
    Reattached { pid: i32, outer: i32, signal_queue: Arc<SignalQueue> },
    /// A placeholder has received a signal, or has ended.
    Stub { pid: i32, event: StubEvent },
}

/// The placeholders of a guest, by pid at home.
pub(crate) struct Placeholders<E> {
    watcher: Arc<Watcher>,
    /// The guest's cgroup.
    freezer: Freezer,
    events: mpsc::Sender<E>,
    /// Cloned while one of the guest's processes is being split off.
    hold: Arc<()>,
    /// Watched placeholders, with their pids on this node.
    watched: BTreeMap<i32, i32>,
    /// Placeholders that are detached for a hop. The sending thread reads this and reports them to the next node.
    detached: Arc<Mutex<BTreeSet<i32>>>,
    /// Placeholders that are being adopted again.
    reattaching: BTreeSet<i32>,
    /// Split-off processes whose pipes and sockets the agent is taking over.
    taken: BTreeMap<i32, Left>,
    /// Processes whose exits wait for the agent.
    exiting: BTreeSet<i32>,
    /// Exit statuses of processes whose placeholders are not watched yet.
    ended: BTreeMap<i32, StubEnd>,
    /// Stop signals of processes whose placeholders are not watched yet; `None`: continued.
    stops: BTreeMap<i32, Option<i32>>,
    /// Stopped placeholders that could not close their descriptors yet.
    open: BTreeSet<i32>,
    /// Each task forwards the events of some placeholders, as long as one of them is watched.
    tasks: Vec<(BTreeSet<i32>, JoinHandle<()>)>,
}

/// The placeholder was killed, so the process must be, too.
fn kill(pid: i32) -> FromHolder {
    FromHolder::PartSignal(PartSignal { pid, signo: libc::SIGKILL, value: None, of_key: false })
}

impl<E: From<PlaceholderEvent> + 'static> Placeholders<E> {
    pub(crate) fn new(watcher: Arc<Watcher>, freezer: Freezer, events: mpsc::Sender<E>) -> Self {
        Self {
            watcher,
            freezer,
            events,
            hold: Arc::default(),
            watched: BTreeMap::new(),
            detached: Arc::default(),
            reattaching: BTreeSet::new(),
            taken: BTreeMap::new(),
            exiting: BTreeSet::new(),
            ended: BTreeMap::new(),
            stops: BTreeMap::new(),
            open: BTreeSet::new(),
            tasks: Vec::new(),
        }
    }

    /// A split begins. The guest is incomplete until the result is dropped.
    pub(crate) fn hold(&self) -> Arc<()> {
        self.hold.clone()
    }

    /// Registers the placeholders of a guest that has arrived; they are still detached.
    pub(crate) fn register_detached(&self, pids: &[i32]) {
        lock(&self.detached).extend(pids);
    }

    pub(crate) fn detached(&self) -> Arc<Mutex<BTreeSet<i32>>> {
        self.detached.clone()
    }

    /// Whether all memory has arrived (`is_filled`), no process is being split off or exiting, and all placeholders are watched. Until then the guest
    /// cannot be dumped, and home's messages about unknown placeholders are kept.
    pub(crate) fn is_complete(&self, is_filled: bool) -> bool {
        is_filled && self.reattaching.is_empty() && self.taken.is_empty() && self.exiting.is_empty() && Arc::strong_count(&self.hold) == 1
    }

    /// Stops watching a placeholder. Returns its pid on this node if it was watched.
    fn unwatch(&mut self, pid: i32) -> Option<i32> {
        let outer = self.watched.remove(&pid)?;
        self.tasks.retain_mut(|(pids, task)| {
            pids.remove(&pid);
            if pids.is_empty() {
                task.abort();
            }
            !pids.is_empty()
        });
        Some(outer)
    }

    /// Call this when all placeholders are watched. The remaining messages have no receiver, and must not apply to a later process with the same pid.
    pub(crate) fn drop_stale_messages(&mut self) {
        self.ended.clear();
        self.stops.clear();
    }

    /// A process has left the guest.
    pub(crate) async fn add(&mut self, left: Left, links: &Links) {
        let (pid, members) = (left.pid, left.pids.iter().map(|(pid, _)| *pid).collect());
        let order = ToAgent::Take { pid, members, ends: left.ends.clone(), outputs: left.outputs.clone() };
        self.taken.insert(pid, left);
        links.tell_agent(order).await;
    }

    /// The agent has taken over the pipes and sockets to the process.
    pub(crate) async fn ends_are_taken(&mut self, root: i32, is_filled: bool, links: &Links) {
        let Some(Left { mut pids, mut killed, signal_queue, .. }) = self.taken.remove(&root) else { return };
        for (pid, outer) in &pids {
            self.close_all(*pid, *outer, links).await;
        }
        // Signals that the frozen bodies received are in no image, so they are all forwarded, whoever sent them.
        for (outer, event) in signal_queue.take() {
            let Some(pid) = pids.iter().find(|(_, own)| *own == outer).map(|(pid, _)| *pid) else { continue };
            match event {
                StubEvent::Signal { signo, code, value, .. } => {
                    let signal = PartSignal { pid, signo, value: (code == libc::SI_QUEUE).then_some(value), of_key: false };
                    links.tell_home(FromHolder::PartSignal(signal)).await;
                }
                StubEvent::Gone { .. } => killed.push(pid),
            }
        }
        pids.retain(|(pid, _)| !killed.contains(pid));
        for pid in killed {
            links.tell_home(kill(pid)).await;
        }
        self.watch(pids, signal_queue, is_filled, links).await;
        links.tell_home(FromHolder::PartSettled { pid: root }).await;
    }

    /// Closes the placeholder's descriptors; else readers would never see the end of a pipe that it holds open.
    async fn close_all(&mut self, pid: i32, outer: i32, links: &Links) {
        let fds = std::fs::read_dir(format!("/proc/{outer}/fd")).into_iter().flatten().flatten();
        let fds: Vec<i32> = fds.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        let watcher = self.watcher.clone();
        match tokio::task::spawn_blocking(move || watcher.close(outer, &fds)).await {
            Ok(Err(StubError::Stopped { .. })) => drop(self.open.insert(pid)),
            result => {
                self.open.remove(&pid);
                self.killed_if_gone(pid, result, links).await;
            }
        }
    }

    /// A placeholder that was killed just before an order sends no event: only the error of the order reports it.
    async fn killed_if_gone<J>(&mut self, pid: i32, result: Result<Result<(), StubError>, J>, links: &Links) {
        if let Ok(Err(StubError::Gone { .. })) = result {
            self.unwatch(pid);
            links.tell_home(kill(pid)).await;
        }
    }

    /// This shim watches these placeholders from now on.
    pub(crate) async fn watch(&mut self, pids: Vec<(i32, i32)>, signal_queue: Arc<SignalQueue>, is_filled: bool, links: &Links) {
        for (pid, outer) in &pids {
            self.reattaching.remove(pid);
            match self.ended.remove(pid) {
                Some(end) => self.end_placeholder(*outer, end).await,
                None => drop(self.watched.insert(*pid, *outer)),
            }
            if let Some(signal) = self.stops.remove(pid) {
                self.process_stopped(*pid, signal, is_filled, links).await;
            }
        }
        let own: BTreeSet<i32> = pids.iter().map(|(pid, _)| *pid).filter(|pid| self.watched.contains_key(pid)).collect();
        if own.is_empty() {
            return;
        }
        let events = self.events.clone();
        let passing_on = tokio::task::spawn_local(async move {
            loop {
                tokio::select! { () = signal_queue.wait() => {}, () = events.closed() => return }
                for (outer, event) in signal_queue.take() {
                    let Some((pid, _)) = pids.iter().find(|(_, own)| *own == outer) else { continue };
                    if events.send(PlaceholderEvent::Stub { pid: *pid, event }.into()).await.is_err() {
                        return;
                    }
                }
            }
        });
        self.tasks.push((own, passing_on));
    }

    /// Forwards a signal that a placeholder received to its process. If the guest's agent sent it to a whole job because of a key in the
    /// terminal, home checks whether the process already got its own.
    pub(crate) async fn on_stub_event(&mut self, pid: i32, event: StubEvent, links: &Links) {
        // At the end of the guest's pid namespace the kernel kills all placeholders; their processes must survive that.
        let is_namespace_ending = || links.init().is_none_or(has_ended);
        let signal = match event {
            StubEvent::Signal { code: libc::SI_KERNEL, .. } => return,
            StubEvent::Signal { signo: libc::SIGKILL, .. } if is_namespace_ending() => return,
            StubEvent::Signal { signo, code, value, sender_pid, .. } => {
                let outer = self.watched.get(&pid).copied().filter(|_| signo == libc::SIGCONT);
                if let Some(outer) = outer.filter(|_| self.open.contains(&pid)) {
                    self.close_all(pid, outer, links).await;
                }
                PartSignal { pid, signo, value: (code == libc::SI_QUEUE).then_some(value), of_key: sender_pid == INIT }
            }
            StubEvent::Gone { .. } => {
                let was_there = self.unwatch(pid).is_some() || self.reattaching.remove(&pid);
                if was_there && !is_namespace_ending() {
                    links.tell_home(kill(pid)).await;
                }
                return;
            }
        };
        links.tell_home(FromHolder::PartSignal(signal)).await;
    }

    /// Home reports how a process has ended. Its parent must first get its output, and see its changes to files.
    pub(crate) async fn await_exit(&mut self, pid: i32, end: End, links: &Links) {
        self.exiting.insert(pid);
        links.tell_agent(ToAgent::AwaitExit { pid, end }).await;
    }

    /// The agent's answer to that.
    pub(crate) async fn process_ended(&mut self, pid: i32, end: End, is_filled: bool) {
        self.exiting.remove(&pid);
        let end = match end {
            End::Exited(code) => StubEnd::Exited(code as u8),
            End::Signaled { signal, core } => StubEnd::Signaled { signal, core },
        };
        match self.unwatch(pid) {
            Some(outer) => self.end_placeholder(outer, end).await,
            // The placeholder was killed here, and this is home's answer. Keep nothing: the pid may be reused.
            None if self.is_complete(is_filled) => {}
            None => drop(self.ended.insert(pid, end)),
        }
    }

    /// Home reports that a process was stopped or continued; its parent may wait for that.
    pub(crate) async fn process_stopped(&mut self, pid: i32, signal: Option<i32>, is_filled: bool, links: &Links) {
        let Some(outer) = self.watched.get(&pid).copied() else {
            if !self.is_complete(is_filled) {
                self.stops.insert(pid, signal);
            }
            return;
        };
        let watcher = self.watcher.clone();
        let order = move || signal.map_or_else(|| watcher.cont(outer), |signal| watcher.stop(outer, signal));
        let done = tokio::task::spawn_blocking(order).await;
        self.killed_if_gone(pid, done, links).await;
        if signal.is_none() && self.open.contains(&pid) {
            self.close_all(pid, outer, links).await;
        }
    }

    async fn end_placeholder(&self, outer: i32, end: StubEnd) {
        stubs::finish(&self.watcher, outer, end).await;
    }

    /// Detaches from all placeholders, before the guest is dumped.
    pub(crate) async fn detach(&mut self, links: &Links) -> Result<(), String> {
        while let Some((pid, outer)) = self.watched.first_key_value().map(|(pid, outer)| (*pid, *outer)) {
            if parent_of(outer) == links.init() {
                // Its parent has exited. It is no longer in the tree that CRIU dumps.
                self.unwatch(pid);
                self.end_placeholder(outer, StubEnd::Exited(0)).await;
                links.tell_home(FromHolder::PartForgotten { pid }).await;
                continue;
            }
            let watcher = self.watcher.clone();
            match tokio::task::spawn_blocking(move || watcher.lay_down(outer)).await {
                Ok(Ok(())) => {
                    self.unwatch(pid);
                    lock(&self.detached).insert(pid);
                }
                gone @ Ok(Err(StubError::Gone { .. })) => self.killed_if_gone(pid, gone, links).await,
                other => return Err(format!("cannot detach from the placeholder of PID {pid}: {other:?}; try again")),
            }
        }
        Ok(())
    }

    /// Adopts the placeholders again: the guest has arrived, or stays after all.
    pub(crate) fn reattach(&mut self) {
        let detached = std::mem::take(&mut *lock(&self.detached));
        for pid in detached {
            self.reattaching.insert(pid);
            let (events, watcher, freezer) = (self.events.clone(), self.watcher.clone(), self.freezer.clone());
            tokio::task::spawn_local(async move {
                // The temporary cgroup is below the guest's, so the guest's cgroup is not empty meanwhile.
                if let Some(outer) = find_detached(&freezer, pid).await.filter(|_| !events.is_closed()) {
                    let signal_queue = Arc::new(SignalQueue::default());
                    let (dir, back) = (freezer.dir().join(outer.to_string()), stubs::place_of(outer, &freezer.dir().to_owned()));
                    if stubs::raise(&watcher, outer, false, dir, &signal_queue, &back).await {
                        return drop(events.send(PlaceholderEvent::Reattached { pid, outer, signal_queue }.into()).await);
                    }
                }
                let killed = StubEvent::Gone { status: StubEnd::Signaled { signal: libc::SIGKILL, core: false } };
                let _ = events.send(PlaceholderEvent::Stub { pid, event: killed }.into()).await;
            });
        }
    }
}

/// Finds the placeholder for `pid` in the cgroup. `None` counts as killed and has the real process killed, so failed reads (e.g. without a
/// free file descriptor) are repeated.
async fn find_detached(freezer: &Freezer, pid: i32) -> Option<i32> {
    const RETRY_DELAY: Duration = Duration::from_millis(100);
    loop {
        if let Ok(members) = freezer.read_members() {
            let found = members.iter().copied().find(|outer| innermost_pid(*outer) == Some(pid));
            if found.is_some() || members.iter().all(|outer| innermost_pid(*outer).is_some() || has_ended(*outer)) {
                return found;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn lock(detached: &Mutex<BTreeSet<i32>>) -> MutexGuard<'_, BTreeSet<i32>> {
    detached.lock()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::channels::links::tests::messages_to_home;

    fn placeholders(dir: &tempfile::TempDir) -> Placeholders<PlaceholderEvent> {
        let freezer = Freezer::create(dir.path().join("guest")).unwrap();
        Placeholders::new(Arc::new(Watcher::start().unwrap()), freezer, mpsc::channel(1).0)
    }

    #[tokio::test]
    async fn an_exit_status_is_kept_only_while_its_placeholder_may_still_appear() {
        let mut placeholders = placeholders(&tempfile::tempdir().unwrap());
        placeholders.process_ended(7, End::Exited(0), true).await;
        placeholders.process_ended(8, End::Exited(0), false).await;
        let split = placeholders.hold();
        placeholders.process_ended(9, End::Exited(0), true).await;
        assert_eq!(placeholders.ended.keys().collect::<Vec<_>>(), [&8, &9]);
        drop(split);
        assert!(placeholders.is_complete(true));
    }

    #[tokio::test]
    async fn a_process_whose_body_was_killed_is_killed_before_its_split_is_settled() {
        let messages = messages_to_home(async |links| {
            let mut placeholders = placeholders(&tempfile::tempdir().unwrap());
            let (signal_queue, _hold) = (Arc::default(), placeholders.hold());
            let left = Left { pid: 7, pids: Vec::new(), killed: vec![7], signal_queue, ends: Vec::new(), outputs: Vec::new(), _hold };
            placeholders.add(left, links).await;
            assert!(!placeholders.is_complete(true), "the agent has not taken the channels yet");
            placeholders.ends_are_taken(7, true, links).await;
            assert!(placeholders.is_complete(true));
        })
        .await;
        let [FromHolder::PartSignal(signal), FromHolder::PartSettled { pid: 7 }] = &messages[..] else { panic!("{messages:?}") };
        assert_eq!((signal.pid, signal.signo), (7, libc::SIGKILL));
    }
}
