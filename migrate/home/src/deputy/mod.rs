//! The deputy task: one for each group of this home that moves. A group is a process with all its descendants, usually a single process.
//!
//! All [`Event`]s arrive in one queue ([`inbox`]), which keeps output, forks and exits in order. [`dispatch`] passes each to its handler. The task's
//! components own the state; a handler that needs several of them is a method of [`DeputyTask`], in the module of its subject.

mod dispatch;
mod event;
pub(crate) mod inbox;

use std::rc::Rc;
use std::time::{Duration, Instant};

pub use event::Event;
use inbox::Inbox;
use mosix_commit::{Coordinator, Sequencer};
use mosix_eligibility::eligible::Plan;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::agent::container::Container;
use mosix_runtime::Node;
use mosix_runtime::watched::Watched;
use mosix_sys::keeper::Carried;
use tokio::sync::mpsc;
use tracing::{Instrument, Span};

use crate::channels::Channels;
use crate::channels::data_path::Direct;
use crate::files::Files;
use crate::migration::body::Body;
use crate::migration::link::Link;
use crate::migration::{Holder, Migration};
use crate::network::Network;
use crate::order::{Collector, Stubs};
use crate::processes::split::Start;
use crate::processes::{MemberEvent, Members, Splits};
use crate::{Home, Info, MoveOrder, unregister};

/// Interval between checks whether the holder has caught up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct DeputyTask {
    pub(crate) home: Rc<Home>,
    pub(crate) node: Rc<Node>,
    pub(crate) plan: Plan,
    pub(crate) info: Rc<Watched<Info>>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) machine: Sequencer,
    /// The original body, until it is a stub.
    pub(crate) body: Option<Body>,
    pub(crate) holder: Holder,
    /// Set while `machine` is not at rest.
    pub(crate) migration: Option<Migration>,
    pub(crate) channels: Channels,
    /// Set if the group has sockets.
    pub(crate) network: Option<Network>,
    /// Set if the group has mounts of its own.
    pub(crate) container: Option<Container>,
    /// It has left with an io_uring that its stub lacks, and that no checkpoint can restore.
    pub(crate) has_polled_ring: bool,
    pub(crate) files: Files,
    pub(crate) collector: Rc<Collector>,
    pub(crate) members: Members,
    pub(crate) splits: Splits,
    /// Set while a job with a keeper would lose the group by a crash of this shim.
    pub(crate) carried: Option<Carried>,
    pub(crate) over: bool,
}

/// Runs until the process has ended, or has stayed home after a failed move. With a `start`, the group is already remote.
pub(crate) async fn run(
    home: Rc<Home>,
    plan: Plan,
    info: Rc<Watched<Info>>,
    events: mpsc::Sender<Event>,
    queue: mpsc::Receiver<Event>,
    start: Option<Start>,
) {
    let mut inbox = Inbox::new(queue);
    let mut task = DeputyTask::new(home, plan, info, events, start);
    let (signal_queue, shortcut) = (task.members.signal_queue().clone(), task.channels.shortcut());
    // Keeps the shim alive: there may still be output to write when no process of the group is registered any more.
    let _needed = task.node.needed.clone();
    while !task.over {
        shortcut.open(task.direct().filter(|_| !inbox.has_read_ahead()));
        let marked = task.holder.link().filter(|_| task.machine.at_rest() && task.body.is_none());
        task.collector.follow(marked.map(|link| (&link.messages, link.epoch)));
        let is_behind = task.holder.link().is_some_and(Link::is_behind);
        tokio::select! {
            event = inbox.recv() => {
                shortcut.close();
                match event {
                    Some(Event::Member(MemberEvent::StubHandoff(request))) => task.hand_off_stubs(request, &mut inbox).await,
                    Some(event) => {
                        let span = task.migration.as_ref().map_or_else(Span::none, Migration::span);
                        task.take(event).instrument(span).await;
                    }
                    None => break,
                }
            }
            () = signal_queue.wait(), if !is_behind => {
                shortcut.close();
                task.forward_signals().await;
            }
            // Split-off processes may still communicate through the rest of the group.
            () = at(task.members.kill_deadline().filter(|_| !task.splits.any_lives())) => task.cut_short(),
            () = at(task.members.exit_deadline()) => {}
            () = at(task.members.reaped.due()) => {}
            // Signals stay in the queue, where they merge.
            () = tokio::time::sleep(CATCH_UP_INTERVAL), if is_behind => {}
        }
        shortcut.close();
        task.finish_if_ended().await;
        if !task.over {
            task.reap_children().await;
        }
    }
    task.collector.follow(None);
    task.end().await;
}

async fn at(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}

impl DeputyTask {
    fn new(home: Rc<Home>, plan: Plan, info: Rc<Watched<Info>>, events: mpsc::Sender<Event>, start: Option<Start>) -> Self {
        let group = info.borrow().group;
        let body_is_gone = start.is_some();
        let (body, link, keys, origin) = match start {
            Some(start) => (None, Some(start.link), start.keys, Some(start.origin)),
            None => {
                let keys = plan.channels.iter().map(|channel| (channel.id, channel.key.clone())).collect();
                (Some(Body::new(&home, &plan, group, info.borrow().placed.clone())), None, keys, None)
            }
        };
        let channels = Channels::new(keys, events.clone());
        Self {
            machine: Sequencer::new(Coordinator::new(group, 0)),
            body,
            holder: Holder::new(link),
            migration: None,
            collector: Collector::new(events.clone(), channels.shortcut()),
            channels,
            network: None,
            container: None,
            has_polled_ring: false,
            files: Files::default(),
            members: Members::new(plan.members().map(|member| member.pid)),
            splits: Splits::new(origin),
            carried: body_is_gone.then(|| Carried::announce(plan.root.pid)).flatten(),
            over: false,
            node: home.node.clone(),
            home,
            plan,
            info,
            events,
        }
    }

    async fn end(&mut self) {
        let group = self.machine.migration_id().group;
        self.carried.take().into_iter().for_each(Carried::release);
        self.filled();
        self.close_network().await;
        self.splits.report_all_killed().await;
        self.close_channels();
        self.leave_body();
        unregister(&self.home, group);
        self.home.splitting.borrow_mut().remove(&group);
        self.node.routes.iter().for_each(|routes| routes.drop_group(group));
        // If the group ended during a move, dropping this reports that it does not leave.
        self.migration = None;
    }

    /// Returns the data path if data may bypass this task, which requires the group to be at rest with its holder. Data may not bypass it while
    /// the bodies become stubs.
    fn direct(&self) -> Option<Direct> {
        let is_steady = self.machine.has_settled() && self.body.is_none() && !self.members.has_deferred_reports();
        let link = self.holder.link().filter(|_| is_steady)?;
        let direct = self.channels.direct(link.messages.clone(), Stubs::new(self.plan.root.pid, &self.members))?;
        Some(direct.with_stamps(self.files.served().cloned()))
    }

    /// The order of the current move, until it is answered.
    pub(crate) fn order(&self) -> Option<&MoveOrder> {
        self.migration.as_ref()?.order()
    }

    /// Whether the group is at home, is moving, or still belongs to the group from which it is being split off.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.order().is_some() || self.body.is_some() || !self.machine.at_rest() || self.splits.is_splitting()
    }

    /// Sends to the holder of the guest; keeps the message while the guest is frozen.
    pub(crate) fn tell_guest(&mut self, message: ToAgent) {
        self.holder.tell_guest(message, self.machine.is_frozen());
    }
}
