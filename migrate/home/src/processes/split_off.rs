//! The old deputy's side of a split ([`super::split`]): its duties towards the processes that were split off its group. Its holder has a placeholder
//! for each (`mosix_holder::placeholder`).

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use mosix_commit::MigrationId;
use mosix_eligibility::eligible::{ChannelKind, Plan};
use mosix_model::NodeId;
use mosix_protocol::agent::{ChannelSpec, End};
use mosix_protocol::clock::Lead;
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::{PartSignal, ToHolder};
use mosix_runtime::signal_queue::SignalQueue;
use mosix_stub::{StubEvent, Watcher};
use nix::unistd::{Pid, getpgid};
use tokio::sync::{mpsc, oneshot};

use super::split::{Relative, SplitRequest, split_and_move};
use crate::channels::split_channels::{SplitChannel, own};
use crate::deputy::{DeputyTask, Event};
use crate::migration::link::Link;

/// State of the processes that were split off a group.
#[derive(Default)]
pub(crate) struct SplitOff {
    /// Cloned while a process is being split off.
    hold: Arc<()>,
    /// Event queues of the new deputies, by stub.
    left: BTreeMap<i32, Arc<SignalQueue>>,
    /// Channels that connect the remaining processes with the split-off ones.
    pub(crate) channels: BTreeSet<u16>,
    /// Root processes of split-off groups whose placeholders do not exist yet.
    settling: BTreeSet<i32>,
    /// Exits and stops that have not been reported to the holder of the placeholders yet.
    ended: Vec<(i32, End)>,
    stopped: BTreeMap<i32, Option<i32>>,
    /// Output from before the split that may still have to be written.
    pending_output: Vec<PendingOutput>,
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
    pub(crate) stamp: MigrationId,
    pub(crate) node: NodeId,
    pub(crate) clock_lead: Lead,
    /// Its channels refer to `files`.
    pub(crate) plan: Plan,
    pub(crate) files: Vec<OwnedFd>,
    pub(crate) alive: BTreeSet<i32>,
    pub(crate) events: mpsc::Sender<Event>,
    /// The group does not move while there is a clone of this.
    pub(crate) hold: Arc<()>,
}

/// Request of a new deputy to take over these stubs.
pub struct TakeoverRequest {
    pub(crate) root: i32,
    pub(crate) pids: BTreeSet<i32>,
    pub(crate) signal_queue: Arc<SignalQueue>,
    pub(crate) split_channels: Vec<SplitChannel>,
    /// Outputs that the remaining group writes to as well. It drops these senders when all earlier output is written.
    pub(crate) outputs: Vec<(u16, oneshot::Sender<()>)>,
    pub(crate) reply: oneshot::Sender<TakeoverReply>,
}

/// Reply to a [`TakeoverRequest`]: the processes that still live, the remaining group's ends of the pipes and sockets to them, and the other groups
/// that have placeholders for them.
#[derive(Default)]
pub(crate) struct TakeoverReply {
    pub(crate) living: BTreeSet<i32>,
    pub(crate) ends: Vec<ChannelSpec>,
    pub(crate) relatives: Vec<Relative>,
}

impl SplitOff {
    /// Whether any split-off process still lives.
    pub(crate) fn live(&self) -> bool {
        !self.left.is_empty()
    }

    /// These processes were remote before, and their stubs have moved along as placeholders.
    pub(crate) fn set_placeholders(&mut self, stubs: Vec<(i32, Arc<SignalQueue>)>) {
        self.left = stubs.into_iter().collect();
    }

    /// Split-off processes that still live.
    pub(crate) fn pids(&self) -> Vec<i32> {
        self.left.keys().copied().collect()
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

    /// Whether a process is just being split off.
    pub(crate) fn is_in_progress(&self) -> bool {
        Arc::strong_count(&self.hold) > 1
    }
}

impl DeputyTask {
    /// Describes the group for the deputy of a process that is to be split off.
    pub(crate) fn describe_for_split(&self, pid: i32) -> Result<OldGroup, MoveError> {
        if !self.alive.contains(&pid) {
            return Err(MoveError::failed("the process has just ended"));
        }
        if self.order.is_some() || self.body.is_some() || !self.machine.at_rest() || self.is_splitting() {
            return Err(MoveError::transient("it is being moved already: try again in a moment"));
        }
        if self.served.as_ref().is_some_and(|served| served.trees().has_exclusive_mappings()) {
            return Err(MoveError::failed(
                "its tree has a writable shared mapping of a file of its home, and moves only as a whole until that is unmapped",
            ));
        }
        let (Some(holder), Some(stdio)) = (&self.holder, &self.stdio) else {
            return Err(MoveError::failed("the node where it runs is gone"));
        };
        let (mut plan, mut files) = (self.plan.clone(), Vec::new());
        // The processes whose descriptors were used to open these outputs may have ended. An output without a reader has no file, and needs
        // none.
        for channel in &mut plan.channels {
            let file = match channel.kind {
                ChannelKind::PipeOut { .. } => stdio.copy_of(channel.id),
                ChannelKind::Served { write_behind: true, .. } => self.served.as_ref().and_then(|served| served.copy_of(channel.id)),
                _ => continue,
            };
            channel.fds = file.iter().map(|file| own(file.as_raw_fd())).collect();
            files.extend(file);
        }
        plan.channels.retain(|channel| !channel.fds.is_empty());
        if let (Some(tty), Some(file)) = (&mut plan.tty, stdio.copy_of_terminal()) {
            tty.fds = vec![own(file.as_raw_fd())];
            files.push(file);
        }
        Ok(OldGroup {
            // The epoch of the machine also counts failed moves.
            stamp: MigrationId { epoch: holder.epoch, ..self.machine.stamp() },
            node: self.info.borrow().node,
            clock_lead: self.info.borrow().clock_lead,
            plan,
            files,
            alive: self.alive.clone(),
            events: self.events.clone(),
            hold: self.split_off.hold.clone(),
        })
    }

    /// The holder's policy wants one of the group's processes on another node; the holder is told if that fails.
    pub(crate) fn wish_split(&self, key: u64, wish: SplitRequest) {
        let Some(messages) = self.holder.as_ref().map(Link::sender) else { return };
        let (home, events, target) = (self.home.clone(), self.events.clone(), wish.target);
        tokio::task::spawn_local(async move {
            if let Err(MoveError { why, cause, record, .. }) = split_and_move(&home, events, wish).await {
                messages.send(&ToHolder::WishDone {
                    key: Some(key),
                    target: target.0,
                    why,
                    refused: cause == Cause::Refused,
                    record: record.map(|record| *record),
                });
            }
        });
    }

    /// The copies of the split-off processes run elsewhere: hands their stubs over to the new deputy.
    pub(crate) async fn hand_over_stubs(&mut self, takeover: TakeoverRequest) {
        let TakeoverRequest { root, pids, signal_queue, split_channels, outputs, reply } = takeover;
        self.split_off.settling.insert(root);
        for (id, written) in outputs {
            self.write_with_others(id);
            self.split_off.pending_output.push(PendingOutput { root, id, unwritten: None, _written: written });
        }
        let living: BTreeSet<i32> = pids.into_iter().filter(|pid| self.alive.remove(pid)).collect();
        for pid in &living {
            self.forget_forked(*pid);
            self.split_off.left.insert(*pid, signal_queue.clone());
            let signal_queue = signal_queue.clone();
            let hand_over = move |watcher: &Watcher, pid| watcher.hand_over(pid, Box::new(move |event| signal_queue.put(pid, event)));
            // Events that a stub has already reported are forwarded by `forward_to_split_off`.
            let _ = self.watcher_call(*pid, hand_over).await;
        }
        let ends = split_channels.into_iter().filter_map(|channel| self.stay_connected(channel)).collect();
        let relatives = self.relatives_of(&living, &signal_queue);
        let _ = reply.send(TakeoverReply { living, ends, relatives });
    }

    /// Relatives that are told about these processes. From now on the new deputy reports to them, and they send signals to it.
    fn relatives_of(&mut self, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) -> Vec<Relative> {
        let mut found = Vec::new();
        for relative in &mut self.relatives {
            let members: BTreeSet<i32> = relative.members.extract_if(.., |pid| pids.contains(pid)).collect();
            if !members.is_empty() {
                let (events, signal_queue, own) = (relative.events.clone(), signal_queue.clone(), members.clone());
                // Deputies must not wait for each other.
                tokio::task::spawn_local(async move { drop(events.send(Event::SplitReassigned(own, signal_queue)).await) });
                found.push(Relative { events: relative.events.clone(), members });
            }
        }
        found
    }

    /// Some of the split-off processes have another deputy.
    pub(crate) fn split_reassigned(&mut self, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) {
        self.split_off.left.iter_mut().filter(|(pid, _)| pids.contains(pid)).for_each(|(_, known)| known.clone_from(signal_queue));
    }

    /// All output that a split-off process had written to this channel has arrived.
    pub(crate) fn split_output_received(&mut self, root: i32, id: u16) {
        let unwritten = self.stdio.as_ref().map_or(0, |stdio| stdio.unwritten(id));
        for output in self.split_off.pending_output.iter_mut().filter(|output| (output.root, output.id) == (root, id)) {
            output.unwritten = Some(unwritten);
        }
        self.split_off.output_written(id, 0);
    }

    /// The placeholders of the split-off group with this root exist.
    pub(crate) fn split_settled(&mut self, pid: i32) {
        self.split_off.settling.remove(&pid);
    }

    /// No process of the group lives, and so no placeholder either. A placeholder whose end home has not reported was killed at the holder,
    /// so its process must end, too.
    pub(crate) fn kill_split_off(&mut self) {
        for pid in self.split_off.pids() {
            self.signal_split_off(PartSignal { pid, signo: libc::SIGKILL, value: None, of_key: false });
        }
    }

    /// Forwards events that a stub reported before it was handed over to its new deputy.
    pub(crate) fn forward_to_split_off(&self, pid: i32, event: StubEvent) -> bool {
        self.split_off.left.get(&pid).map(|signal_queue| signal_queue.put(pid, event)).is_some()
    }

    /// A remaining process has sent a signal to a split-off one. A terminal key that signals a job also reaches the split-off process's own
    /// stub, if that is in the job that home knows; then nothing is forwarded.
    pub(crate) fn signal_split_off(&self, PartSignal { pid, signo, value, of_key }: PartSignal) {
        let group = |pid| getpgid(Some(Pid::from_raw(pid))).ok();
        if of_key && group(pid) == group(self.plan.root.pid) {
            return;
        }
        let code = if value.is_some() { libc::SI_QUEUE } else { libc::SI_USER };
        let event = StubEvent::Signal { signo, code, sender_pid: 0, sender_uid: 0, value: value.unwrap_or(0) };
        self.forward_to_split_off(pid, event);
    }

    /// Whether only placeholders are left of the group and no data passes through it, so that it is no longer needed.
    pub(crate) fn has_only_placeholders(&self) -> bool {
        let stdio = self.stdio.as_ref();
        let is_open = |id: &u16| stdio.is_some_and(|stdio| stdio.reads(*id) || stdio.writes(*id));
        let has_open_output = || self.plan.channels.iter().any(|channel| stdio.is_some_and(|stdio| stdio.writes(channel.id)));
        self.root_ended
            && self.alive.is_empty()
            && self.unseen.is_empty()
            && self.deferred_forks.is_empty()
            && self.split_off.settling.is_empty()
            && self.split_off.live()
            && self.machine.at_rest()
            && !self.split_off.channels.iter().any(is_open)
            && !has_open_output()
    }

    /// A split-off process was stopped, or continued.
    pub(crate) fn split_stopped(&mut self, pid: i32, signal: Option<i32>) {
        self.split_off.stopped.insert(pid, signal);
        if self.machine.at_rest() {
            self.report_split_off();
        }
    }

    /// No process of the group waits for this split-off process any more.
    pub(crate) fn split_forgotten(&mut self, pid: i32) {
        self.split_off.left.remove(&pid);
    }

    /// A split-off process has ended. Its parent is told; during a move of the group, after its arrival.
    pub(crate) fn split_exited(&mut self, pid: i32, end: End) {
        self.split_off.left.remove(&pid);
        self.split_off.ended.push((pid, end));
        if self.machine.at_rest() {
            self.report_split_off();
        }
    }

    /// Reports the pending stops and exits of split-off processes to the group's holder.
    pub(crate) fn report_split_off(&mut self) {
        for (pid, signal) in std::mem::take(&mut self.split_off.stopped) {
            self.tell_holder(ToHolder::PartStopped { pid, signal });
        }
        for (pid, end) in std::mem::take(&mut self.split_off.ended) {
            self.tell_holder(ToHolder::PartEnded { pid, end });
        }
    }
}
