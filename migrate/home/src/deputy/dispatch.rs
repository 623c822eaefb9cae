//! Passes events, and the messages of holders and agents, to their handlers.

use mosix_commit::{Event as On, Input, MigrationId, State};
use mosix_model::NodeId;
use mosix_protocol::agent::{FromAgent, ToAgent};
use mosix_protocol::local::{Cause, MoveError};
use mosix_protocol::peer::{FromHolder, Share, ToHolder};

use super::{DeputyTask, Event};
use crate::channels::descriptors::Flow;
use crate::channels::stdio::Stdio;
use crate::migration::link::LinkNews;
use crate::processes::MemberEvent;
use crate::processes::orphans::Sessions;
use crate::processes::split::SplitRequest;

impl DeputyTask {
    pub(crate) async fn take(&mut self, event: Event) {
        match event {
            Event::Link(migration_id, LinkNews::Message(message)) => self.holder_message(migration_id, message).await,
            Event::Link(migration_id, LinkNews::Lost { why }) => self.link_lost(migration_id, why).await,
            Event::Migration(event) => self.migration_event(event).await,
            Event::Recall(step) => self.recall_step(step).await,
            Event::Channel(event) => self.channel_event(event).await,
            Event::File(event) => self.file_event(event).await,
            // Arrived during a handoff of the stubs to another process of the tree that was leaving home.
            Event::Member(MemberEvent::StubHandoff(request)) => self.retry_handoff(request),
            Event::Member(MemberEvent::Killed(pid)) if self.members.contains(pid) => self.was_killed(pid).await,
            Event::Member(MemberEvent::Killed(_)) => {}
            Event::Member(MemberEvent::NeedsRoot) => self.ensure_root(Sessions::Any),
            Event::Split(event) => self.split_event(event).await,
            Event::NetworkLost => {
                if self.network.take().is_some() && !self.members.has_ended() {
                    self.cancel_or_lose("the mosix-shim that carried its network connections has ended").await;
                }
            }
            Event::Stop => self.cancel_or_lose("this home's shim is exiting").await,
        }
    }

    async fn holder_message(&mut self, migration_id: MigrationId, message: FromHolder) {
        // The link to the source of a hop has the ID of the move that brought the guest there.
        let current = self.machine.migration_id();
        match message {
            // From the destination of a move.
            FromHolder::Accepted { keys, record, takes } => {
                if let Some(migration) = &mut self.migration {
                    migration.accepted(keys, takes);
                    migration.cpu = record.features;
                }
                self.node.scheduler.heard(record);
                self.step(migration_id, On::Accepted).await;
            }
            FromHolder::Refused { error, record } => {
                self.node.scheduler.heard(record.clone());
                if let Some(migration) = &mut self.migration {
                    migration.refused(record);
                }
                let cause = if error.cause == Cause::Failed { Cause::Refused } else { error.cause };
                let why = self.note_failure(migration_id, MoveError { cause, ..error });
                self.step(migration_id, On::Refused { why }).await;
            }
            FromHolder::Prepared => self.destination_prepared(migration_id).await,
            FromHolder::Done => self.step(migration_id, On::Done).await,
            FromHolder::Resumed => self.step(migration_id, On::Resumed).await,
            FromHolder::Filled(figures) => {
                self.filling().into_iter().for_each(|filling| filling.set_figures(figures));
                self.step(migration_id, On::Done).await;
            }
            FromHolder::Lost { why } => self.step(migration_id, On::Lost { why }).await,
            FromHolder::Failed { error } => self.destination_failed(migration_id, error).await,
            FromHolder::NeverRan { error } => {
                let why = self.note_failure(migration_id, error);
                self.step(migration_id, On::NeverRan { why }).await;
            }
            FromHolder::Unknown => self.step(migration_id, On::Unknown).await,
            FromHolder::AbortAcked => self.step(migration_id, On::AbortAcked).await,

            // From the source of a hop.
            FromHolder::Freezing => {
                self.step(current, Input::HolderFreezes).await;
                self.holder.send(ToHolder::Quiet);
            }
            FromHolder::Settling => {
                if let Some(network) = &self.network {
                    network.keep_new().await;
                }
                self.holder.send(ToHolder::KeepsNew);
            }
            FromHolder::Still => {
                let mark = match &self.network {
                    Some(network) => network.hold().await,
                    None => 0,
                };
                self.holder.send(ToHolder::KeepsPackets { mark });
            }
            FromHolder::Late(order) => {
                let channels = self.plan.channels.len() + self.node.config.moving.sockets.len() + 1;
                if !self.holder.take_back(order, channels) {
                    tracing::warn!(pid = self.plan.root.pid, "the holder returned more data than it was sent");
                }
            }
            FromHolder::Dumped { frozen_us, downtime } => self.holder_dumped(frozen_us, downtime).await,
            FromHolder::DumpFailed { error } => {
                let why = self.note_failure(current, error);
                self.step(current, On::DumpFailed { why }).await;
            }
            FromHolder::Thawed => self.step(current, On::Thawed).await,
            FromHolder::Released | FromHolder::Beat => {}

            // From the node that has the guest.
            FromHolder::Wish { target, request } => self.wish(NodeId(target), request).await,
            FromHolder::WishPart { key, pid, target, request } => {
                self.wish_split(key, SplitRequest { pid, target: NodeId(target), request, progress: None })
            }
            FromHolder::Evict { why } => self.evict(why).await,
            FromHolder::Figures { work_s, traced_s, rss_bytes, lag_s, needs, clocks } => {
                let mut info = self.info.borrow_mut();
                info.work_s = work_s;
                info.traced_s = traced_s.unwrap_or(info.traced_s);
                info.calls.total = self.files.calls().total();
                info.calls.busiest = self.files.calls().busiest(&self.plan.channels);
                info.rss_bytes = rss_bytes;
                info.needs = needs;
                info.clock_lead.update(clocks);
                info.share = Share { lag_s, ..info.share }.checked();
            }
            FromHolder::Joined { id, number } => self.joined(id, number),
            FromHolder::Returned { id, number, given, parts } => self.peer_output_closed(id, number, given, parts).await,
            FromHolder::Parted { id, number, room, given } => self.peer_input_closed(id, number, room, given),
            FromHolder::PartSettled { pid } => self.split_has_settled(pid),
            FromHolder::PartSignal(signal) => self.splits.signal(signal, self.plan.root.pid),
            FromHolder::PartForgotten { pid } => self.splits.forget(pid),
            FromHolder::Part(_) => tracing::warn!(pid = self.plan.root.pid, "the holder reported a separate move that was not requested"),
            FromHolder::Agent(news) => self.guest_news(news).await,
        }
    }

    pub(crate) async fn guest_news(&mut self, news: FromAgent) {
        if matches!(news, FromAgent::Stopped { .. }) && self.holder.take_known_stop() {
            return;
        }
        let stubs_are_pending = self.machine.state() == State::Releasing && self.body.is_some();
        let Some(news) = (if stubs_are_pending { self.members.defer_report(news) } else { Some(news) }) else { return };
        match news {
            FromAgent::Usage(usage) => self.report_usage(usage).await,
            FromAgent::Lookup(service) => self.accept_client(service.listener()),
            FromAgent::Idle => self.files.served().into_iter().for_each(|served| served.park(&self.home.seats)),
            FromAgent::ChildRuns(pid) => self.child_runs(pid).await,
            FromAgent::ChildStopped(pid) => self.child_stopped(pid),
            FromAgent::Data { id, bytes } => self.write_output(id, bytes),
            FromAgent::Listens { id } => self.channels.stdio_mut().into_iter().for_each(|stdio| stdio.listen(id)),
            FromAgent::WroteAll { id } => self.channels.stdio_mut().into_iter().for_each(|stdio| stdio.writers.end_output(id)),
            FromAgent::Eof { id } => self.end_channel(id).await,
            FromAgent::Uncarried { id, what } => self.uncarried(id, &what).await,
            FromAgent::HasDescriptors { id, end } => self.agent_is_ready(id, Flow::Output, end).await,
            FromAgent::TakesDescriptors { id, end } => self.agent_is_ready(id, Flow::Input, end).await,
            FromAgent::Modes(modes) => self.channels.stdio_mut().into_iter().for_each(|stdio| stdio.writers.set_modes(modes)),
            FromAgent::InputFlushed => self.channels.stdio().into_iter().for_each(Stdio::flush_input),
            FromAgent::Wants { id, bytes } => {
                self.files.calls().note(id);
                self.wanted(id, bytes).await;
            }
            FromAgent::Stopped { signal } => self.guest_stopped(signal).await,
            FromAgent::Continued => self.guest_continued().await,
            FromAgent::Fork(fork) => self.fork(fork).await,
            FromAgent::ThreadsExited(tids) => self.end_threads(tids).await,
            FromAgent::Regrouped { pid, pgid, sid } => self.regrouped(pid, pgid, sid).await,
            FromAgent::Renamed { pid, comm, command_line } => self.renamed(pid, comm, command_line).await,
            FromAgent::Reaped(pid) => self.members.reaped.add(pid),
            FromAgent::Exited { pid, end, cpu_ms } => {
                if self.members.exited(pid, end, self.plan.root.pid) {
                    tracing::debug!(pid, ?end, cpu_ms, "ended away");
                }
            }
            FromAgent::Emptied { pid, id } => {
                self.splits.output_received(pid, id, self.channels.stdio().map_or(0, |stdio| stdio.writers.unwritten(id)));
            }
            FromAgent::Echo(count) => {
                self.files.calls().note(mosix_files::protocol::NO_FILE);
                self.holder.send(ToHolder::Agent(ToAgent::Echo(count)));
            }
            FromAgent::Empty => {
                self.members.set_empty();
                self.splits.kill_all();
            }
            // Protocol steps that the holder's shim translates.
            FromAgent::Ready { .. }
            | FromAgent::Prepared
            | FromAgent::Running { .. }
            | FromAgent::ExitIsDue { .. }
            | FromAgent::Took { .. }
            | FromAgent::Failed { .. }
            | FromAgent::Memory(_)
            | FromAgent::Step(_)
            | FromAgent::Dumped
            | FromAgent::DumpFailed { .. }
            | FromAgent::Held(_)
            | FromAgent::Kill(_)
            | FromAgent::Sent(_) => tracing::warn!("a message that is meant for the holder's shim only"),
        }
    }
}
