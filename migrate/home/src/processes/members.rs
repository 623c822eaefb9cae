//! Which processes of a group live, and which exits are yet to be reported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mosix_protocol::agent::{End, FromAgent, Patience};
use mosix_runtime::signal_queue::SignalQueue;
use mosix_stub::StubEvent;
use nix::unistd::{Pid, getpgid};

use super::group_signals::{self, GroupSignal, LateReports, Stub};
use super::kill_log;
use super::reaped::Reaped;
use super::stub_handoff::HandoffRequest;

/// Time to deliver the output of a killed process. After that the deputy ends, whatever the holder does.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A signal that is forwarded now may have been sent before a stub of this age was created.
const NEW_STUB_AGE: Duration = Duration::from_millis(200);

/// Events of a group's stubs, other than their signals.
pub enum MemberEvent {
    /// The stub of a member was killed during an operation on it.
    Killed(i32),
    /// A process that leaves home has some of this group's stubs among its descendants, and needs them handed off.
    StubHandoff(HandoffRequest),
    /// The holder asks for a new root.
    NeedsRoot,
}

#[derive(Default)]
pub(crate) struct Members {
    /// Live members, including those that are about to be forked.
    alive: BTreeSet<i32>,
    /// Members of `alive` that were started remotely, with when they got their stubs.
    forked: BTreeMap<i32, Instant>,
    /// Members of `alive` that have been sent SIGKILL. Their stubs wait for their exits.
    dying: BTreeSet<i32>,
    pub(crate) reaped: Reaped,
    /// Messages from the holder that wait until the bodies are stubs: the first one that concerns stubs, and all later ones.
    deferred_reports: Vec<FromAgent>,
    signal_queue: Arc<SignalQueue>,
    kill_log: kill_log::Reader,
    late_reports: LateReports,
    /// Exit status of members that have ended while their stubs still exist.
    exits: Vec<(i32, End)>,
    /// One of `exits` is that of a root, which may have a successor by now.
    has_root_exit: bool,
    /// Limits how long these exits wait for earlier output.
    patience: Patience,
    root_ended: bool,
    /// When the last member was killed at home.
    killed_at: Option<Instant>,
    /// No process of the group runs any more.
    is_empty: bool,
    /// The root process was CPU-bound when it left home.
    is_cpu_bound: bool,
}

impl Members {
    pub(crate) fn new(pids: impl IntoIterator<Item = i32>) -> Self {
        Self { alive: pids.into_iter().collect(), ..Self::default() }
    }

    /// Sets the members as they were frozen at home.
    pub(crate) fn replace(&mut self, pids: impl IntoIterator<Item = i32>) {
        self.alive = pids.into_iter().collect();
        self.forget_group_signals();
    }

    pub(crate) fn alive(&self) -> &BTreeSet<i32> {
        &self.alive
    }

    /// The live members that have not been sent SIGKILL.
    pub(super) fn surviving(&self) -> impl Iterator<Item = i32> {
        self.alive.difference(&self.dying).copied()
    }

    pub(crate) fn contains(&self, pid: i32) -> bool {
        self.alive.contains(&pid)
    }

    /// See [`group_signals::take`]. The caller must forward the result.
    pub(super) fn take_group_signals(&mut self, events: &mut Vec<(i32, StubEvent)>) -> Vec<GroupSignal> {
        let now = Instant::now();
        self.late_reports.remove(events, now);
        let found = group_signals::take(events, &self.stubs(), |pgid, signo, sender| self.kill_log.take(pgid, signo, sender));
        found.iter().for_each(|signal| self.late_reports.expect(signal, now));
        found
    }

    /// The signals so far have reached each member by itself.
    pub(super) fn forget_group_signals(&mut self) {
        self.kill_log = kill_log::Reader::default();
    }

    fn stubs(&self) -> Vec<Stub> {
        let is_new = |pid: i32| self.forked.get(&pid).is_some_and(|created| created.elapsed() < NEW_STUB_AGE);
        let stub = |&pid: &i32| Some(Stub { pid, pgid: getpgid(Some(Pid::from_raw(pid))).ok()?.as_raw(), is_new: is_new(pid) });
        self.alive.iter().filter_map(stub).collect()
    }

    pub(crate) fn is_cpu_bound(&self) -> bool {
        self.is_cpu_bound
    }

    pub(crate) fn set_cpu_bound(&mut self, is_cpu_bound: bool) {
        self.is_cpu_bound = is_cpu_bound;
    }

    pub(crate) fn signal_queue(&self) -> &Arc<SignalQueue> {
        &self.signal_queue
    }

    /// Takes the events of the stubs. Those of remotely started processes come last: a shell should not learn of a child's end before it has
    /// received its own signal.
    pub(crate) async fn stub_events(&self) -> Vec<(i32, StubEvent)> {
        let mut events = self.signal_queue.gather(&self.alive).await;
        events.sort_by_key(|(pid, _)| (self.forked.contains_key(pid), *pid));
        events
    }

    /// For the time in which the bodies become stubs: keeps a message that must wait for the stubs, and returns any other. The guest's credit
    /// bounds how much is kept.
    pub(crate) fn defer_report(&mut self, news: FromAgent) -> Option<FromAgent> {
        use FromAgent::{ChildRuns, ChildStopped, Continued, Fork, Reaped, Regrouped, Renamed, Stopped, ThreadsExited};
        if !matches!(
            news,
            Fork(_)
                | ThreadsExited(_)
                | Reaped(_)
                | Regrouped { .. }
                | Renamed { .. }
                | ChildRuns(_)
                | ChildStopped(_)
                | Stopped { .. }
                | Continued
        ) && !self.has_deferred_reports()
        {
            return Some(news);
        }
        self.deferred_reports.push(news);
        None
    }

    pub(crate) fn has_deferred_reports(&self) -> bool {
        !self.deferred_reports.is_empty()
    }

    pub(crate) fn take_deferred_reports(&mut self) -> Vec<FromAgent> {
        std::mem::take(&mut self.deferred_reports)
    }

    pub(super) fn add_forked(&mut self, pid: i32) {
        self.alive.insert(pid);
        self.forked.insert(pid, Instant::now());
    }

    /// Returns whether the process had a stub.
    fn remove(&mut self, pid: i32) -> bool {
        self.forked.remove(&pid);
        self.dying.remove(&pid);
        self.alive.remove(&pid)
    }

    /// Removes the members among `pids`, which belong to another group from now on, and returns them.
    pub(super) fn split_off(&mut self, pids: BTreeSet<i32>) -> BTreeSet<i32> {
        pids.into_iter().filter(|pid| self.contains(*pid) && self.remove(*pid)).collect()
    }

    /// A process has exited at the holder. Returns whether it has a stub, which is to exit with the same status.
    pub(crate) fn exited(&mut self, pid: i32, end: End, root: i32) -> bool {
        self.root_ended |= pid == root;
        let has_stub = self.remove(pid);
        self.exits.extend(has_stub.then_some((pid, end)));
        self.has_root_exit |= has_stub && pid == root;
        has_stub
    }

    /// A member is being sent SIGKILL. For moves and losses it counts as ended.
    pub(super) fn mark_dying(&mut self, pid: i32, root: i32) {
        if self.contains(pid) {
            self.root_ended |= pid == root;
            self.dying.insert(pid);
        }
    }

    /// The stub of a member was killed.
    pub(super) fn killed(&mut self, pid: i32, root: i32) {
        self.root_ended |= pid == root;
        self.remove(pid);
    }

    /// If the group has ended with a kill, limits the time for delivering its output.
    pub(super) fn start_kill_deadline(&mut self) {
        if self.has_ended() {
            self.killed_at.get_or_insert_with(Instant::now);
        }
    }

    pub(crate) fn kill_deadline(&self) -> Option<Instant> {
        self.killed_at.map(|killed| killed + DRAIN_TIMEOUT)
    }

    pub(crate) fn root_ended(&self) -> bool {
        self.root_ended
    }

    /// Another member has become the root.
    pub(crate) fn root_replaced(&mut self) {
        self.root_ended = false;
    }

    /// Whether home knows of no live process.
    pub(super) fn none_is_left(&self) -> bool {
        self.root_ended && self.alive.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_empty
    }

    pub(crate) fn set_empty(&mut self) {
        self.is_empty = true;
    }

    /// Like [`Self::is_empty`], but also if the holder's report waits until the bodies are stubs.
    pub(crate) fn is_reported_empty(&self) -> bool {
        self.is_empty || self.deferred_reports.iter().any(|news| matches!(news, FromAgent::Empty))
    }

    /// Whether the group has ended as far as home is concerned.
    pub(crate) fn has_ended(&self) -> bool {
        self.is_reported_empty() || (self.root_ended && self.alive.is_subset(&self.dying))
    }

    pub(crate) fn has_exits(&self) -> bool {
        !self.exits.is_empty()
    }

    pub(super) fn has_root_exit(&self) -> bool {
        self.has_root_exit
    }

    /// The exits begin to wait for their output anew.
    pub(super) fn delay_exits(&mut self, now: Instant) {
        self.patience.reset();
        self.patience.is_over(now);
    }

    /// For exits that wait for unwritten output: whether they have waited long enough, and other members live that may have written it.
    pub(super) fn exits_are_overdue(&mut self, now: Instant) -> bool {
        self.patience.is_over(now) && !self.is_empty && !self.alive.is_empty()
    }

    /// Whether the reader of unwritten output may be waiting for the exit of the last member. A guest writes more than its pipe at home holds, so
    /// after kill(2) and wait(2) each would wait for the other.
    pub(super) fn last_exit_is_urgent(&mut self, now: Instant) -> bool {
        self.alive.is_empty() && self.has_exits() && (self.has_killed_exit() || self.patience.is_over(now))
    }

    /// Whether a signal has killed the last member, and its output has not advanced for a while.
    pub(super) fn killed_exit_is_stalled(&mut self, now: Instant) -> bool {
        self.alive.is_empty() && self.has_killed_exit() && self.patience.is_over(now)
    }

    fn has_killed_exit(&self) -> bool {
        self.exits.iter().any(|(_, end)| matches!(end, End::Signaled { .. }))
    }

    /// The last exit waits for as long as its reader reads.
    pub(crate) fn output_advanced(&mut self) {
        if self.is_empty {
            self.patience.reset();
        }
    }

    /// Whether the exits wait for the holder to confirm that they were the last, so that the group's sockets and files are closed before them.
    pub(super) fn awaits_empty(&mut self, now: Instant) -> bool {
        self.none_is_left() && !self.is_empty && !self.patience.is_over(now)
    }

    /// When [`Self::exits_are_overdue`] is to be asked again.
    pub(crate) fn exit_deadline(&self) -> Option<Instant> {
        self.patience.due()
    }

    pub(super) fn take_exits(&mut self) -> Vec<(i32, End)> {
        self.patience.reset();
        self.has_root_exit = false;
        std::mem::take(&mut self.exits)
    }

    pub(super) fn take_alive(&mut self) -> BTreeSet<i32> {
        std::mem::take(&mut self.alive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: i32 = 10;

    #[test]
    fn only_a_process_with_a_stub_reports_its_exit() {
        let mut members = Members::new([ROOT, 11]);
        members.killed(11, ROOT);
        assert_eq!([11, 12, ROOT].map(|pid| members.exited(pid, End::Exited(3), ROOT)), [false, false, true]);
        assert!(members.has_ended() && members.none_is_left());
        assert_eq!(members.take_exits(), [(ROOT, End::Exited(3))]);
    }

    #[test]
    fn a_group_has_ended_when_all_members_are_being_killed_but_their_exits_are_awaited() {
        let mut members = Members::new([ROOT, 11]);
        members.mark_dying(ROOT, ROOT);
        assert!(members.root_ended() && !members.has_ended());
        members.mark_dying(11, ROOT);
        assert!(members.has_ended() && !members.none_is_left() && members.exited(11, End::Exited(0), ROOT));
    }

    #[test]
    fn the_kill_deadline_starts_with_the_last_member() {
        let mut members = Members::new([ROOT, 11]);
        let has_deadline = [ROOT, 11].map(|pid| {
            members.killed(pid, ROOT);
            members.start_kill_deadline();
            members.kill_deadline().is_some()
        });
        assert_eq!(has_deadline, [false, true]);
    }

    #[test]
    fn no_message_overtakes_one_that_waits_for_the_stubs() {
        let (mut members, data) = (Members::new([ROOT]), FromAgent::Data { id: 1, bytes: vec![7] });
        assert_eq!(members.defer_report(data.clone()), Some(data.clone()));
        let later = [FromAgent::Reaped(11), data, FromAgent::Empty];
        assert!(later.iter().all(|news| members.defer_report(news.clone()).is_none()));
        assert!(members.has_ended() && !members.is_empty());
        assert_eq!(members.take_deferred_reports(), later);
    }

    #[test]
    fn exits_wait_for_output_without_limit_if_no_other_member_lives() {
        let is_overdue = |pids: &[i32]| {
            let (mut members, now) = (Members::new(pids.iter().copied()), Instant::now());
            members.exited(ROOT, End::Exited(0), ROOT);
            assert!(!members.exits_are_overdue(now));
            members.exits_are_overdue(members.exit_deadline().unwrap())
        };
        assert!(is_overdue(&[ROOT, 11]) && !is_overdue(&[ROOT]));
    }
}
