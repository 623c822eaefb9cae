//! A group's relations with other groups: the one that it was split off from, those that were split off from it, and those that have placeholders for
//! its processes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use mosix_commit::MigrationId;
use mosix_eligibility::eligible::Plan;
use mosix_model::NodeId;
use mosix_protocol::agent::{ChannelSpec, End};
use mosix_protocol::clock::Lead;
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::{PartSignal, ToHolder};
use mosix_runtime::signal_queue::SignalQueue;
use mosix_stub::StubEvent;
use nix::unistd::{Pid, getpgid};
use tokio::sync::{mpsc, oneshot};

use crate::Event;
use crate::channels::split_channels::SplitChannel;
use crate::channels::stdio::Stdio;

/// Messages from the deputy of a split-off group.
pub enum SplitEvent {
    /// This process is to be split off: its new deputy needs a description of the group.
    Prepare(i32, oneshot::Sender<Result<OldGroup, MoveError>>),
    /// The copy of a split-off process runs: its new deputy takes over the stubs.
    Committed(TakeoverRequest),
    /// A split-off process was stopped by this signal, or continued (`None`).
    Stopped(i32, Option<i32>),
    /// A split-off process has ended.
    Exited(i32, End),
    /// These split-off processes have another deputy now, which has this event queue.
    Reassigned(BTreeSet<i32>, Arc<SignalQueue>),
}

#[derive(Default)]
pub(crate) struct Splits {
    /// Set if this group was split off from another one.
    origin: Option<Origin>,
    relatives: Vec<Relative>,
    /// Cloned while a process is being split off.
    hold: Arc<()>,
    /// Event queues of the new deputies, by stub.
    left: BTreeMap<i32, Arc<SignalQueue>>,
    /// Channels that connect the remaining processes with the split-off ones.
    channels: BTreeSet<u16>,
    /// Those of them that are input pipes, by the root of the split-off group, until its exit is reported.
    pipes: BTreeMap<i32, Vec<u16>>,
    /// Root processes of split-off groups whose placeholders do not exist yet.
    settling: BTreeSet<i32>,
    /// Exits and stops that have not been reported to the holder of the placeholders yet.
    ended: Vec<(i32, End)>,
    stopped: BTreeMap<i32, Option<i32>>,
    /// Output from before the split that may still have to be written.
    pending_output: Vec<PendingOutput>,
}

/// The group from which a new group was split off.
pub(crate) struct Origin {
    old_group: OldGroup,
    split_channels: Vec<SplitChannel>,
    /// Kept open until the new group's channels are open.
    files: Vec<OwnedFd>,
    /// Outputs that both groups write to.
    common: Vec<u16>,
    /// Output from the new node waits until these senders are dropped.
    outputs: Vec<(u16, oneshot::Sender<()>)>,
    /// The copy runs elsewhere, so the process cannot return to the old group.
    has_left: bool,
}

/// The deputy of another group that has placeholders for some of this group's processes. It is told when these stop and end.
pub(crate) struct Relative {
    events: mpsc::Sender<Event>,
    members: BTreeSet<i32>,
}

/// Output that a split-off process wrote before it left, to a destination that the remaining group writes to as well.
struct PendingOutput {
    root: i32,
    id: u16,
    /// Bytes left to write here; `None`: more may still arrive.
    unwritten: Option<usize>,
    /// Dropped when everything is written: then the output from the process's new node may follow.
    _written: oneshot::Sender<()>,
}

/// Description of the old group, for the deputy of a split-off group.
pub struct OldGroup {
    pub(super) stamp: MigrationId,
    pub(super) node: NodeId,
    pub(super) clock_lead: Lead,
    pub(super) packet_filter: Option<mosix_eligibility::site::PacketFilter>,
    pub(super) homecoming: crate::migration::rebuild::fallback::History,
    /// Its channels refer to `files`.
    pub(super) plan: Plan,
    pub(super) files: Vec<OwnedFd>,
    pub(super) alive: BTreeSet<i32>,
    pub(super) events: mpsc::Sender<Event>,
    /// The group does not move while there is a clone of this.
    pub(super) hold: Arc<()>,
}

/// Request of a new deputy to take over these stubs.
pub struct TakeoverRequest {
    pub(super) root: i32,
    pub(super) pids: BTreeSet<i32>,
    pub(super) signal_queue: Arc<SignalQueue>,
    pub(super) split_channels: Vec<SplitChannel>,
    /// Outputs that the remaining group writes to as well. It drops these senders when all earlier output is written.
    pub(super) outputs: Vec<(u16, oneshot::Sender<()>)>,
    pub(super) reply: oneshot::Sender<TakeoverReply>,
}

/// Reply to a [`TakeoverRequest`]: the processes that still live, the remaining group's ends of the pipes and sockets to them, and the other groups
/// that have placeholders for them.
#[derive(Default)]
pub(crate) struct TakeoverReply {
    pub(super) living: BTreeSet<i32>,
    pub(super) ends: Vec<ChannelSpec>,
    pub(super) relatives: Vec<Relative>,
}

impl Origin {
    pub(super) fn new(old_group: OldGroup, split_channels: Vec<SplitChannel>, files: Vec<OwnedFd>, common: Vec<u16>) -> Self {
        Self { old_group, split_channels, files, common, outputs: Vec::new(), has_left: false }
    }
}

/// The side of a group that is split off, or whose stubs were lent.
impl Splits {
    pub(crate) fn new(origin: Option<Origin>) -> Self {
        Self { origin, ..Self::default() }
    }

    /// Whether this group still belongs to the group from which it is being split off.
    pub(crate) fn is_splitting(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| !origin.has_left)
    }

    /// The channels are open: the descriptors that led to them are no longer needed, and their numbers will be reused.
    pub(crate) fn channels_are_open(&mut self, plan: &mut Plan, stdio: Option<&mut Stdio>) {
        let Some(origin) = &mut self.origin else { return };
        origin.files.clear();
        origin.old_group.files.clear();
        plan.channels.iter_mut().for_each(|channel| channel.fds.clear());
        plan.tty.iter_mut().for_each(|tty| tty.fds.clear());
        let peer = (origin.old_group.plan.root.uid, origin.old_group.plan.root.gid);
        let Some(stdio) = stdio else { return };
        plan.channels.iter().for_each(|channel| stdio.set_peer(channel.id, peer));
        for id in &origin.common {
            let (written, others) = oneshot::channel();
            stdio.writers.follow(*id, others);
            origin.outputs.push((*id, written));
        }
    }

    /// Takes these stubs over from the old group. Returns those that still live, and the old group's ends of the connections to them.
    pub(super) async fn take_over(
        &mut self,
        root: i32,
        pids: BTreeSet<i32>,
        signal_queue: Arc<SignalQueue>,
    ) -> Option<(BTreeSet<i32>, Vec<ChannelSpec>)> {
        let origin = self.origin.as_mut()?;
        origin.has_left = true;
        let (reply, answer) = oneshot::channel();
        let (split_channels, outputs) = (std::mem::take(&mut origin.split_channels), std::mem::take(&mut origin.outputs));
        let takeover = TakeoverRequest { root, pids, signal_queue, split_channels, outputs, reply };
        let _ = origin.old_group.events.send(Event::Split(SplitEvent::Committed(takeover))).await;
        // If the old deputy has ended, so have the processes.
        let TakeoverReply { living, ends, relatives } = answer.await.unwrap_or_default();
        origin.old_group.hold = Arc::default();
        self.relatives = relatives;
        self.relatives.push(Relative { events: origin.old_group.events.clone(), members: living.clone() });
        Some((living, ends))
    }

    /// The group of the deputy with the queue `events` has placeholders for these members.
    pub(super) fn add_relative(&mut self, events: mpsc::Sender<Event>, members: BTreeSet<i32>) {
        self.relatives.push(Relative { events, members });
    }

    /// Reports the end of a process to relatives, because its parent may be in another group.
    pub(super) async fn report_exit(&mut self, pid: i32, end: End) {
        for relative in &mut self.relatives {
            if relative.members.remove(&pid) {
                let _ = relative.events.send(Event::Split(SplitEvent::Exited(pid, end))).await;
            }
        }
    }

    /// Reports to relatives that a process was stopped, or continued (`None`).
    pub(super) async fn report_stop(&self, pid: i32, signal: Option<i32>) {
        for relative in self.relatives.iter().filter(|relative| relative.members.contains(&pid)) {
            let _ = relative.events.send(Event::Split(SplitEvent::Stopped(pid, signal))).await;
        }
    }

    /// This deputy ends, so there will be no more reports about the remaining processes: reports them as killed.
    pub(crate) async fn report_all_killed(&mut self) {
        let members: BTreeSet<i32> = self.relatives.iter().flat_map(|relative| relative.members.clone()).collect();
        for pid in members {
            self.report_exit(pid, End::Signaled { signal: libc::SIGKILL, core: false }).await;
        }
    }

    /// Returns the relatives that are told about these processes. From now on the new deputy reports to them, and they send signals to it.
    pub(super) fn hand_over_relatives(&mut self, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) -> Vec<Relative> {
        let mut found = Vec::new();
        for relative in &mut self.relatives {
            let members: BTreeSet<i32> = relative.members.extract_if(.., |pid| pids.contains(pid)).collect();
            if !members.is_empty() {
                let (events, event) = (relative.events.clone(), SplitEvent::Reassigned(members.clone(), signal_queue.clone()));
                // Deputies must not wait for each other.
                tokio::task::spawn_local(async move { drop(events.send(Event::Split(event)).await) });
                found.push(Relative { events: relative.events.clone(), members });
            }
        }
        found
    }
}

/// The side of a group that has placeholders.
impl Splits {
    /// The group does not move while the result exists.
    pub(super) fn hold(&self) -> Arc<()> {
        self.hold.clone()
    }

    /// Whether a process is just being split off from this group.
    pub(crate) fn is_in_progress(&self) -> bool {
        Arc::strong_count(&self.hold) > 1
    }

    /// The tree of `root`, whose live processes are `pids`, has a deputy with this queue now.
    pub(super) fn add(&mut self, root: i32, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) {
        self.settling.insert(root);
        self.left.extend(pids.iter().map(|pid| (*pid, signal_queue.clone())));
    }

    /// This channel leads to a split-off process.
    pub(super) fn add_channel(&mut self, id: u16) {
        self.channels.insert(id);
    }

    /// The tree of `root` writes to this pipe of the remaining group.
    pub(super) fn add_pipe(&mut self, root: i32, id: u16) {
        self.pipes.entry(root).or_default().push(id);
    }

    pub(super) fn take_pipes(&mut self, root: i32) -> Vec<u16> {
        self.pipes.remove(&root).unwrap_or_default()
    }

    /// These processes were remote before, and their stubs have moved along as placeholders.
    pub(crate) fn set_placeholders(&mut self, stubs: Vec<(i32, Arc<SignalQueue>)>) {
        self.left = stubs.into_iter().collect();
    }

    /// The placeholders of the split-off group with this root exist.
    pub(crate) fn settled(&mut self, root: i32) {
        self.settling.remove(&root);
    }

    /// Some of the split-off processes have another deputy.
    pub(super) fn reassigned(&mut self, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) {
        self.left.iter_mut().filter(|(pid, _)| pids.contains(pid)).for_each(|(_, known)| known.clone_from(signal_queue));
    }

    /// No process of the group waits for this split-off process any more.
    pub(crate) fn forget(&mut self, pid: i32) {
        self.left.remove(&pid);
    }

    /// Whether this process was split off, and still lives.
    pub(crate) fn contains(&self, pid: i32) -> bool {
        self.left.contains_key(&pid)
    }

    /// Whether another group has, or is about to have, a placeholder for one of this group's processes.
    pub(crate) fn has_placeholder_elsewhere(&self) -> bool {
        self.is_splitting() || self.relatives.iter().any(|relative| !relative.members.is_empty() && !relative.events.is_closed())
    }

    /// Whether a placeholder has yet to exit as its process has.
    pub(crate) fn has_unreported_exits(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Whether any split-off process still lives.
    pub(crate) fn any_lives(&self) -> bool {
        !self.left.is_empty()
    }

    /// Whether there are placeholders, all of them exist, and no channel to their processes `is_open`.
    pub(super) fn has_idle_placeholders(&self, is_open: impl Fn(u16) -> bool) -> bool {
        self.any_lives() && self.settling.is_empty() && !self.channels.iter().copied().any(is_open)
    }

    /// Forwards an event to the deputy of a split-off process. Returns false for any other process.
    pub(super) fn forward(&self, pid: i32, event: StubEvent) -> bool {
        self.left.get(&pid).map(|signal_queue| signal_queue.put(pid, event)).is_some()
    }

    /// A remaining process has sent a signal to a split-off one. A terminal key that signals a job also reaches the split-off process's own
    /// stub, if that is in the job of this group's `root`; then nothing is forwarded.
    pub(crate) fn signal(&self, PartSignal { pid, signo, value, of_key }: PartSignal, root: i32) {
        let group = |pid| getpgid(Some(Pid::from_raw(pid))).ok();
        if !of_key || group(pid) != group(root) {
            self.forward(pid, user_signal(signo, value));
        }
    }

    /// No process of the group lives, and so no placeholder either. A placeholder whose end home has not reported was killed at the holder,
    /// so its process must end, too.
    pub(crate) fn kill_all(&self) {
        self.left.iter().for_each(|(pid, signal_queue)| signal_queue.put(*pid, user_signal(libc::SIGKILL, None)));
    }

    /// A split-off process was stopped, or continued (`None`).
    pub(super) fn stopped(&mut self, pid: i32, signal: Option<i32>) {
        self.stopped.insert(pid, signal);
    }

    pub(super) fn exited(&mut self, pid: i32, end: End) {
        self.left.remove(&pid);
        self.ended.push((pid, end));
    }

    /// Takes the stops and exits that the holder of the placeholders does not know yet.
    pub(super) fn take_reports(&mut self) -> Vec<ToHolder> {
        let stops = std::mem::take(&mut self.stopped).into_iter().map(|(pid, signal)| ToHolder::PartStopped { pid, signal });
        // The holder has no channels for the output of a process until the split has settled.
        let ended = self.ended.extract_if(.., |(pid, _)| !(self.settling.contains(pid) && self.pipes.contains_key(pid)));
        stops.chain(ended.map(|(pid, end)| ToHolder::PartEnded { pid, end })).collect()
    }

    /// The tree of `root` may have unwritten output on this channel. `written` is dropped when it has none left.
    pub(super) fn expect_output(&mut self, root: i32, id: u16, written: oneshot::Sender<()>) {
        self.pending_output.push(PendingOutput { root, id, unwritten: None, _written: written });
    }

    /// All output that the tree of `root` had written to this channel has arrived; the channel has `unwritten` bytes left.
    pub(crate) fn output_received(&mut self, root: i32, id: u16, unwritten: usize) {
        for output in self.pending_output.iter_mut().filter(|output| (output.root, output.id) == (root, id)) {
            output.unwritten = Some(unwritten);
        }
        self.output_written(id, 0);
    }

    /// This much of an output has been written.
    pub(crate) fn output_written(&mut self, id: u16, bytes: usize) {
        self.pending_output.retain_mut(|output| {
            let left = output.unwritten.as_mut().filter(|_| output.id == id);
            left.is_none_or(|left| {
                *left = left.saturating_sub(bytes);
                *left > 0
            })
        });
    }

    /// The output has no reader any more.
    pub(crate) fn output_closed(&mut self, id: u16) {
        self.pending_output.retain(|output| output.id != id);
    }
}

fn user_signal(signo: i32, value: Option<u64>) -> StubEvent {
    let code = if value.is_some() { libc::SI_QUEUE } else { libc::SI_USER };
    StubEvent::Signal { signo, code, sender_pid: 0, sender_uid: 0, value: value.unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn new_output_waits_until_the_old_output_has_arrived_and_is_written() {
        let (mut splits, (written, mut waiting)) = (Splits::default(), oneshot::channel());
        splits.expect_output(20, 1, written);
        splits.output_written(1, 100);
        splits.output_received(21, 1, 0);
        splits.output_received(20, 1, 10);
        splits.output_written(2, 10);
        splits.output_written(1, 9);
        assert_eq!(waiting.try_recv(), Err(TryRecvError::Empty));
        splits.output_written(1, 1);
        assert_eq!(waiting.try_recv(), Err(TryRecvError::Closed));
    }

    #[test]
    fn signals_follow_a_process_to_its_new_deputy() {
        let (mut splits, [first, second]) = (Splits::default(), <[Arc<SignalQueue>; 2]>::default());
        splits.add(20, &[20, 21, 22].into(), &first);
        splits.reassigned(&[21].into(), &second);
        splits.exited(22, End::Exited(0));
        splits.kill_all();
        let kill = user_signal(libc::SIGKILL, None);
        assert_eq!((first.take(), second.take()), (vec![(20, kill)], vec![(21, kill)]));
    }

    #[test]
    fn placeholders_are_idle_when_they_exist_and_their_channels_are_closed() {
        let mut splits = Splits::default();
        splits.add(20, &[20].into(), &Arc::default());
        splits.add_channel(4);
        assert!(!splits.has_idle_placeholders(|_| false));
        splits.settled(20);
        assert!(splits.has_idle_placeholders(|id| id != 4) && !splits.has_idle_placeholders(|id| id == 4));
    }

    #[test]
    fn the_last_stop_is_reported_once_and_before_the_exit() {
        let mut splits = Splits::default();
        splits.stopped(20, Some(libc::SIGSTOP));
        splits.stopped(20, None);
        splits.exited(20, End::Exited(1));
        assert!(matches!(
            splits.take_reports()[..],
            [ToHolder::PartStopped { pid: 20, signal: None }, ToHolder::PartEnded { pid: 20, .. }]
        ));
        assert!(splits.take_reports().is_empty());
    }

    #[tokio::test]
    async fn a_relative_learns_of_each_exit_once() {
        let (mut splits, (events, mut queue)) = (Splits::default(), mpsc::channel(8));
        splits.add_relative(events, [20, 21].into());
        splits.report_exit(20, End::Exited(3)).await;
        splits.report_exit(22, End::Exited(0)).await;
        splits.report_all_killed().await;
        assert!(matches!(queue.try_recv(), Ok(Event::Split(SplitEvent::Exited(20, End::Exited(3))))));
        assert!(matches!(queue.try_recv(), Ok(Event::Split(SplitEvent::Exited(21, End::Signaled { .. })))));
        assert!(queue.try_recv().is_err());
    }
}
