//! The old deputy's side of a split ([`super::split`]): its duties towards the processes that were split off its group. Its holder has a placeholder
//! for each (`mosix_holder::processes::placeholder`).

use std::os::fd::AsRawFd;

use mosix_commit::MigrationId;
use mosix_eligibility::eligible::ChannelKind;
use mosix_protocol::agent::{ChannelSpec, Direction, ToAgent};
use mosix_protocol::local::MoveError;
use mosix_protocol::peer::ToHolder;
use mosix_stub::Watcher;

use super::SplitEvent;
use super::split::{SplitRequest, split_and_move};
use super::splits::{OldGroup, TakeoverReply, TakeoverRequest};
use crate::channels::split_channels::{SplitChannel, own};
use crate::channels::stdio::TERMINAL;
use crate::deputy::DeputyTask;
use crate::migration::link::Link;

impl DeputyTask {
    pub(crate) async fn split_event(&mut self, event: SplitEvent) {
        match event {
            SplitEvent::Prepare(pid, reply) => return drop(reply.send(self.describe_for_split(pid))),
            SplitEvent::Committed(takeover) => return self.hand_over_stubs(takeover).await,
            SplitEvent::Reassigned(pids, signal_queue) => return self.splits.reassigned(&pids, &signal_queue),
            SplitEvent::Stopped(pid, signal) => self.splits.stopped(pid, signal),
            SplitEvent::Exited(pid, end) => self.splits.exited(pid, end),
        }
        // During a move, the stop or exit is reported to the node that has the group afterwards.
        if self.machine.has_settled() {
            self.report_split_off();
        }
    }

    /// Reports the pending stops and exits of split-off processes to the group's holder.
    pub(crate) fn report_split_off(&mut self) {
        for report in self.splits.take_reports() {
            if let ToHolder::PartEnded { pid, .. } = report {
                self.forward_last_output(pid);
            }
            self.holder.send(report);
        }
    }

    /// The holder has the placeholders and channels for the tree of `root`, and has sent its output to the terminal.
    pub(crate) fn split_has_settled(&mut self, root: i32) {
        self.splits.settled(root);
        self.splits.output_received(root, TERMINAL, self.channels.stdio().map_or(0, |stdio| stdio.writers.unwritten(TERMINAL)));
        if self.machine.has_settled() {
            self.report_split_off();
        }
    }

    /// Sends the input that precedes the exit of `pid`. Its own pipes are emptied beyond their windows, and marked: see [`ToAgent::AwaitExit`].
    fn forward_last_output(&mut self, pid: i32) {
        let own = self.splits.take_pipes(pid);
        for id in self.plan.channels.iter().map(|channel| channel.id).collect::<Vec<_>>() {
            let queued = self.channels.stdio_mut().map(|stdio| stdio.take_queued(id, own.contains(&id))).unwrap_or_default();
            queued.into_iter().chain(own.contains(&id).then(Vec::new)).for_each(|bytes| self.tell_guest(ToAgent::Data { id, bytes }));
        }
    }

    /// Describes the group for the deputy of a process that is to be split off.
    fn describe_for_split(&self, pid: i32) -> Result<OldGroup, MoveError> {
        if !self.members.contains(pid) {
            return Err(if self.over { crate::deputy_has_ended(pid) } else { MoveError::failed("the process has just ended") });
        }
        if self.is_unsettled() {
            return Err(MoveError::transient("the process is being moved already; try again in a moment"));
        }
        if self.files.served().is_some_and(|served| served.trees().has_exclusive_mappings()) {
            return Err(MoveError::failed(
                "its tree has a writable shared mapping of a file of its home, and moves only as a whole until that is unmapped",
            ));
        }
        let (Some(holder), Some(stdio)) = (self.holder.link(), self.channels.stdio()) else {
            return Err(MoveError::failed("the node where it runs is gone"));
        };
        let (mut plan, mut files) = (self.plan.clone(), Vec::new());
        // The processes whose descriptors were used to open these outputs may have ended. An output without a reader has no file, and needs
        // none.
        for channel in &mut plan.channels {
            let file = match channel.kind {
                ChannelKind::PipeOut { .. } => stdio.writers.copy_of(channel.id),
                ChannelKind::Served { write_behind: true, .. } => self.files.served().and_then(|served| served.copy_of(channel.id)),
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
            stamp: MigrationId { epoch: holder.epoch, ..self.machine.migration_id() },
            node: self.info.borrow().node,
            clock_lead: self.info.borrow().clock_lead,
            packet_filter: self.info.borrow().packet_filter,
            homecoming: self.info.borrow().homecoming.of_split(),
            plan,
            files,
            alive: self.members.alive().clone(),
            events: self.events.clone(),
            hold: self.splits.hold(),
        })
    }

    /// The holder's policy wants one of the group's processes on another node; the holder is told if that fails.
    pub(crate) fn wish_split(&self, key: u64, wish: SplitRequest) {
        let Some(messages) = self.holder.link().map(Link::sender) else { return };
        let (home, events, target) = (self.home.clone(), self.events.clone(), wish.target);
        tokio::task::spawn_local(async move {
            if let Err(error) = split_and_move(&home, events, wish).await {
                messages.send(&ToHolder::WishDone { key: Some(key), target: target.0, error });
            }
        });
    }

    /// The copies of the split-off processes run elsewhere: hands their stubs over to the new deputy.
    async fn hand_over_stubs(&mut self, takeover: TakeoverRequest) {
        let TakeoverRequest { root, pids, signal_queue, split_channels, outputs, reply } = takeover;
        for (id, written) in outputs {
            self.write_with_others(id);
            self.splits.expect_output(root, id, written);
        }
        let living = self.members.split_off(pids);
        self.splits.add(root, &living, &signal_queue);
        for pid in &living {
            let signal_queue = signal_queue.clone();
            let hand_over = move |watcher: &Watcher, pid| watcher.hand_over(pid, Box::new(move |event| signal_queue.put(pid, event)));
            // Events that a stub has already reported are forwarded by `stub_event`.
            let _ = self.watcher_call(*pid, hand_over).await;
        }
        let ends = split_channels.into_iter().filter_map(|channel| self.stay_connected(root, channel)).collect();
        let relatives = self.splits.hand_over_relatives(&living, &signal_queue);
        let _ = reply.send(TakeoverReply { living, ends, relatives });
    }

    /// Adds a channel to the remaining group, for its end of a connection with a split-off process. `None`: the connection breaks.
    fn stay_connected(&mut self, root: i32, end: SplitChannel) -> Option<ChannelSpec> {
        match self.channels.connect_split(&mut self.plan, end) {
            Ok(spec) => {
                self.splits.add_channel(spec.id);
                if spec.direction == Direction::Input {
                    self.splits.add_pipe(root, spec.id);
                }
                Some(spec)
            }
            Err(error) => {
                tracing::error!(pid = self.plan.root.pid, "a connection to a separately moved process failed: {error:#}");
                None
            }
        }
    }

    /// Whether only placeholders are left of the group and no data passes through it, so that it is no longer needed.
    pub(super) fn has_only_placeholders(&self) -> bool {
        let stdio = self.channels.stdio();
        let writes = |id: u16| stdio.is_some_and(|stdio| stdio.writers.writes(id));
        self.members.none_is_left()
            && self.machine.at_rest()
            && self.splits.has_idle_placeholders(|id| writes(id) || stdio.is_some_and(|stdio| stdio.reads(id)))
            && !self.plan.channels.iter().any(|channel| writes(channel.id))
    }
}
