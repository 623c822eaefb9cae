//! The deputy of a group from which processes were split off ([`super::split`]): what it still does for them. Its holder has a placeholder
//! for each (`host/placeholder.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use mosix_deputy::{StubEvent, Watcher};
use mosix_engine::commit::MigrationId;
use mosix_engine::eligible::{ChannelKind, Plan};
use mosix_guest::{ChannelSpec, End};
use mosix_link::clock::Lead;
use mosix_link::local::{Cause, MoveError};
use mosix_link::peer::{PartSignal, ToHolder};
use mosix_node::signal_queue::SignalQueue;
use mosix_policy::NodeId;
use nix::unistd::{Pid, getpgid};
use tokio::sync::{mpsc, oneshot};

use super::split::{Relative, SplitRequest, move_part};
use super::split_channels::{Between, own};
use super::{DeputyTask, Event};
use crate::link::Link;

/// What was split off from a group.
#[derive(Default)]
pub(super) struct Parts {
    /// Cloned while a process is being split off.
    hold: Arc<()>,
    /// Event queues of the new deputies, by stub.
    left: BTreeMap<i32, Arc<SignalQueue>>,
    /// Channels that connect the remaining processes with the split-off ones.
    pub(super) channels: BTreeSet<u16>,
    /// First processes of split-off groups whose placeholders do not exist yet.
    settling: BTreeSet<i32>,
    /// Ends and stops that the holder of the placeholders has not been told of.
    ended: Vec<(i32, End)>,
    stopped: BTreeMap<i32, Option<i32>>,
    /// Output from before the split that may still have to be written.
    last_words: Vec<LastWords>,
}

/// Output that a split-off process wrote before it left, to a destination that the remaining group writes to as well.
struct LastWords {
    root: i32,
    id: u16,
    /// Bytes left to write here; `None`: more may still arrive.
    unwritten: Option<usize>,
    /// Dropped when everything is written: then the output from the process's new node may follow.
    _written: oneshot::Sender<()>,
}

/// What a new deputy needs to know about the old group.
pub struct Whole {
    pub(super) stamp: MigrationId,
    pub(super) node: NodeId,
    pub(super) clock_lead: Lead,
    /// Its channels refer to `files`.
    pub(super) plan: Plan,
    pub(super) files: Vec<OwnedFd>,
    pub(super) alive: BTreeSet<i32>,
    pub(super) events: mpsc::Sender<Event>,
    /// The group does not move while there is a clone of this.
    pub(super) hold: Arc<()>,
}

/// Request of a new deputy to take over these stubs.
pub struct Leaving {
    pub(super) root: i32,
    pub(super) pids: BTreeSet<i32>,
    pub(super) signal_queue: Arc<SignalQueue>,
    pub(super) between: Vec<Between>,
    /// Outputs that the remaining group writes to as well. It drops these senders when all earlier output is written.
    pub(super) outputs: Vec<(u16, oneshot::Sender<()>)>,
    pub(super) reply: oneshot::Sender<Parted>,
}

/// For the new deputy: which of the processes still live, the remaining group's ends of the pipes and sockets to them, and the other groups
/// that have placeholders for them.
#[derive(Default)]
pub(crate) struct Parted {
    pub(super) living: BTreeSet<i32>,
    pub(super) ends: Vec<ChannelSpec>,
    pub(super) relatives: Vec<Relative>,
}

impl Parts {
    /// Whether any split-off process still lives.
    pub(super) fn live(&self) -> bool {
        !self.left.is_empty()
    }

    /// These processes were remote before, and their stubs have moved along as placeholders.
    pub(super) fn stand_there(&mut self, stubs: Vec<(i32, Arc<SignalQueue>)>) {
        self.left = stubs.into_iter().collect();
    }

    /// Split-off processes that still live.
    pub(super) fn pids(&self) -> Vec<i32> {
        self.left.keys().copied().collect()
    }

    /// This much of an output has been written.
    pub(super) fn were_written(&mut self, id: u16, bytes: usize) {
        self.last_words.retain_mut(|words| {
            let left = words.unwritten.as_mut().filter(|_| words.id == id);
            left.is_none_or(|left| {
                *left = left.saturating_sub(bytes);
                *left > 0
            })
        });
    }

    /// The output has no reader any more.
    pub(super) fn are_unread(&mut self, id: u16) {
        self.last_words.retain(|words| words.id != id);
    }

    /// Whether a process is just being split off.
    pub(super) fn are_leaving(&self) -> bool {
        Arc::strong_count(&self.hold) > 1
    }
}

impl DeputyTask {
    /// Describes the group for the deputy of a process that is to be split off.
    pub(super) fn whole(&self, pid: i32) -> Result<Whole, String> {
        if !self.alive.contains(&pid) {
            return Err("the process has just ended".into());
        }
        if self.order.is_some() || self.body.is_some() || !self.machine.at_rest() || self.is_parting() {
            return Err("it is being moved already: try again in a moment".into());
        }
        let (Some(holder), Some(stdio)) = (&self.holder, &self.stdio) else { return Err("the node where it runs is gone".into()) };
        let (mut plan, mut files) = (self.plan.clone(), Vec::new());
        // The processes whose descriptors were used to open these outputs may have ended. An output without a reader has no file, and needs
        // none.
        for channel in &mut plan.channels {
            let file = match channel.kind {
                ChannelKind::PipeOut { .. } | ChannelKind::FileOut => stdio.copy_of(channel.id),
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
        Ok(Whole {
            // The epoch of the machine also counts failed moves.
            stamp: MigrationId { epoch: holder.epoch, ..self.machine.stamp() },
            node: self.info.borrow().node,
            clock_lead: self.info.borrow().clock_lead,
            plan,
            files,
            alive: self.alive.clone(),
            events: self.events.clone(),
            hold: self.parts.hold.clone(),
        })
    }

    /// The holder's policy wants one of the group's processes on another node; the holder is told if that fails.
    pub(super) fn wish_part(&self, key: u64, wish: SplitRequest) {
        let Some(messages) = self.holder.as_ref().map(Link::sender) else { return };
        let (home, events, target) = (self.home.clone(), self.events.clone(), wish.target);
        tokio::task::spawn_local(async move {
            if let Err(MoveError { why, cause, record }) = move_part(&home, events, wish).await {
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

    /// The copies of these processes run elsewhere.
    pub(super) async fn part_leaves(&mut self, leaving: Leaving) {
        let Leaving { root, pids, signal_queue, between, outputs, reply } = leaving;
        self.parts.settling.insert(root);
        for (id, written) in outputs {
            self.write_with_others(id);
            self.parts.last_words.push(LastWords { root, id, unwritten: None, _written: written });
        }
        let living: BTreeSet<i32> = pids.into_iter().filter(|pid| self.alive.remove(pid)).collect();
        for pid in &living {
            self.forget_born(*pid);
            self.parts.left.insert(*pid, signal_queue.clone());
            let signal_queue = signal_queue.clone();
            let hand_over = move |watcher: &Watcher, pid| watcher.hand_over(pid, Box::new(move |event| signal_queue.put(pid, event)));
            // Events that a stub has already reported are forwarded by `pass_on_to_part`.
            let _ = self.watcher_call(*pid, hand_over).await;
        }
        let ends = between.into_iter().filter_map(|between| self.stay_connected(between)).collect();
        let relatives = self.relatives_of(&living, &signal_queue);
        let _ = reply.send(Parted { living, ends, relatives });
    }

    /// Relatives that are told about these processes. From now on the new deputy reports to them, and they send signals to it.
    fn relatives_of(&mut self, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) -> Vec<Relative> {
        let mut found = Vec::new();
        for relative in &mut self.relatives {
            let members: BTreeSet<i32> = relative.members.extract_if(.., |pid| pids.contains(pid)).collect();
            if !members.is_empty() {
                let (events, signal_queue, own) = (relative.events.clone(), signal_queue.clone(), members.clone());
                // Deputies must not wait for each other.
                tokio::task::spawn_local(async move { drop(events.send(Event::PartParts(own, signal_queue)).await) });
                found.push(Relative { events: relative.events.clone(), members });
            }
        }
        found
    }

    /// Some of the split-off processes have another deputy.
    pub(super) fn part_parts(&mut self, pids: &BTreeSet<i32>, signal_queue: &Arc<SignalQueue>) {
        self.parts.left.iter_mut().filter(|(pid, _)| pids.contains(pid)).for_each(|(_, known)| known.clone_from(signal_queue));
    }

    /// All that a split-off process had written to this output has arrived.
    pub(super) fn part_has_said(&mut self, root: i32, id: u16) {
        let unwritten = self.stdio.as_ref().map_or(0, |stdio| stdio.unwritten(id));
        for words in self.parts.last_words.iter_mut().filter(|words| (words.root, words.id) == (root, id)) {
            words.unwritten = Some(unwritten);
        }
        self.parts.were_written(id, 0);
    }

    /// The placeholders exist.
    pub(super) fn part_has_settled(&mut self, pid: i32) {
        self.parts.settling.remove(&pid);
    }

    /// No process of the group lives, and so no placeholder either. A placeholder whose end home has not reported was killed at the holder,
    /// so its process must end, too.
    pub(super) fn kill_those_who_left(&mut self) {
        for pid in self.parts.pids() {
            self.part_signal(PartSignal { pid, signo: libc::SIGKILL, value: None, of_key: false });
        }
    }

    /// Forwards events that a stub reported before it was handed over to its new deputy.
    pub(super) fn pass_on_to_part(&self, pid: i32, event: StubEvent) -> bool {
        self.parts.left.get(&pid).map(|signal_queue| signal_queue.put(pid, event)).is_some()
    }

    /// A remaining process has sent a signal to a split-off one. A terminal key that signals a job also reaches the split-off process's own
    /// stub, if that is in the job that home knows; then nothing is forwarded.
    pub(super) fn part_signal(&self, PartSignal { pid, signo, value, of_key }: PartSignal) {
        let group = |pid| getpgid(Some(Pid::from_raw(pid))).ok();
        if of_key && group(pid) == group(self.plan.root.pid) {
            return;
        }
        let code = if value.is_some() { libc::SI_QUEUE } else { libc::SI_USER };
        let event = StubEvent::Signal { signo, code, sender_pid: 0, sender_uid: 0, value: value.unwrap_or(0) };
        self.pass_on_to_part(pid, event);
    }

    /// Whether only placeholders are left of the group and no data passes through it, so that it is no longer needed.
    pub(super) fn is_left_by_all(&self) -> bool {
        let stdio = self.stdio.as_ref();
        let is_open = |id: &u16| stdio.is_some_and(|stdio| stdio.reads(*id) || stdio.writes(*id));
        let has_more_to_say = || self.plan.channels.iter().any(|channel| stdio.is_some_and(|stdio| stdio.writes(channel.id)));
        self.root_ended
            && self.alive.is_empty()
            && self.unseen.is_empty()
            && self.unborn.is_empty()
            && self.parts.settling.is_empty()
            && self.parts.live()
            && self.machine.at_rest()
            && !self.parts.channels.iter().any(is_open)
            && !has_more_to_say()
    }

    /// A split-off process was stopped, or continued.
    pub(super) fn part_stopped(&mut self, pid: i32, signal: Option<i32>) {
        self.parts.stopped.insert(pid, signal);
        if self.machine.at_rest() {
            self.tell_of_parts();
        }
    }

    /// No process waits for this one any more.
    pub(super) fn part_is_forgotten(&mut self, pid: i32) {
        self.parts.left.remove(&pid);
    }

    /// A split-off process has ended. Its parent is told; during a move of the group, after its arrival.
    pub(super) fn part_ended(&mut self, pid: i32, end: End) {
        self.parts.left.remove(&pid);
        self.parts.ended.push((pid, end));
        if self.machine.at_rest() {
            self.tell_of_parts();
        }
    }

    /// Tells the group's holder what has become of the split-off processes.
    pub(super) fn tell_of_parts(&mut self) {
        for (pid, signal) in std::mem::take(&mut self.parts.stopped) {
            self.tell_holder(ToHolder::PartStopped { pid, signal });
        }
        for (pid, end) in std::mem::take(&mut self.parts.ended) {
            self.tell_holder(ToHolder::PartEnded { pid, end });
        }
    }
}
