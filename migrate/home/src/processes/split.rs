//! Splits a process off its remote group: it becomes a group of its own, which then moves like any other.
//!
//! [`split_and_move`] asks the holder whether the process can be split off (`mosix_holder::processes::split`), and starts a deputy for the new group, whose guest
//! is the process on its present node. The split takes effect only if the first move succeeds: when the copy runs, the old group's deputy hands over
//! the stubs ([`super::split_off`]). If the move fails, the new deputy ends and nothing has changed. The two deputies relay signals from the
//! remaining processes to the split-off one, and report back how it stops and ends.

use std::rc::Rc;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use mosix_api::control::Moved;
use mosix_commit::MigrationId;
use mosix_eligibility::eligible::{Channel, ChannelKind, Plan};
use mosix_model::{NodeId, Request};
use mosix_protocol::local::{Moment, MoveError};
use mosix_protocol::peer::{FromHolder, MAX_MESSAGE_BYTES, Opening, Part, PartOrder, Share, ToHolder};
use mosix_protocol::streams::open;
use mosix_runtime::watched::Watched;
use mosix_transfer::failure::classify;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::sync::{mpsc, oneshot};

use super::SplitEvent;
use super::splits::{OldGroup, Origin};
use crate::channels::split_channels;
use crate::channels::stdio::TERMINAL;
use crate::deputy::DeputyTask;
use crate::migration::MigrationEvent;
use crate::migration::link::Link;
use crate::migration::order::Goal;
use crate::{Event, Home, Info, MoveOrder, QUEUE, register};

/// Initial state for the deputy of a split-off group.
pub(crate) struct Start {
    /// Link to the node that has the group.
    pub(crate) link: Link,
    pub(crate) keys: Vec<(u16, String)>,
    pub(crate) origin: Origin,
}

/// Request to split off a process and move it.
pub(crate) struct SplitRequest {
    pub(crate) pid: i32,
    pub(crate) target: NodeId,
    pub(crate) request: Request,
    pub(crate) progress: Option<mpsc::UnboundedSender<String>>,
}

/// Moves a process out of a remote group, together with its descendants. The others stay where they are. `old` is the group's deputy.
pub(crate) async fn split_and_move(home: &Rc<Home>, old: mpsc::Sender<Event>, wish: SplitRequest) -> Result<Moved, MoveError> {
    let (pid, asked) = (wish.pid, Instant::now());
    // A deputy also ends when its group has been rebuilt.
    let ended = || crate::deputy_has_ended(pid);
    let (reply, answer) = oneshot::channel();
    old.send(Event::Split(SplitEvent::Prepare(wish.pid, reply))).await.map_err(|_| ended())?;
    let old_group = answer.await.map_err(|_| ended())??;
    if old_group.node == wish.target {
        return Err(MoveError::failed(format!("it runs on {} already", home.node.name_of(old_group.node))));
    }
    let events = begin(home, old_group, wish.pid).await.map_err(|error| classify(&error))?;
    let (reply, answer) = oneshot::channel();
    let order = MoveOrder { progress: wish.progress, asked, ..MoveOrder::new(wish.target, wish.request, Goal::Move(reply)) };
    events.send(Event::Migration(MigrationEvent::Ordered(order))).await.map_err(|_| ended())?;
    answer.await.map_err(|_| ended())?
}

/// Starts the new group's deputy.
async fn begin(home: &Rc<Home>, old_group: OldGroup, pid: i32) -> Result<mpsc::Sender<Event>> {
    let stamp = MigrationId { group: home.node.new_group(), epoch: 0 };
    // The holder may be this node, and may have registered a route for the new group already.
    let forget = |_: &anyhow::Error| home.node.routes.iter().for_each(|routes| routes.drop_group(stamp.group));
    let (part, stream) = ask(home, &old_group, stamp, pid).await.inspect_err(forget)?;
    let (mut keys, mut channels, mut files, mut split_channels) = (part.keys.clone(), Vec::new(), Vec::new(), Vec::new());
    for crossing in &part.crossing {
        let (channel, file) = if crossing.kind.is_served() && old_group.node == home.node.id() {
            let (crossing, members) =
                (crossing.clone(), part.others.iter().chain([&part.root]).map(|member| member.pid).collect::<Vec<_>>());
            tokio::task::spawn_blocking(move || split_channels::share(&crossing, &members)).await?.inspect_err(forget)?
        } else {
            let (channel, file, end) = split_channels::make(crossing, (part.root.uid, part.root.gid)).inspect_err(forget)?;
            split_channels.push(end);
            (channel, file)
        };
        keys.push((crossing.id, crossing.key.clone()));
        channels.push(channel);
        files.push(file);
    }
    let is_pumped =
        |id: &u16| *id == TERMINAL || old_group.plan.channels.iter().any(|channel| channel.id == *id && !channel.kind.is_served());
    let common = part.keys.iter().map(|(id, _)| *id).filter(is_pumped).collect();
    let info = Rc::new(Watched::new(info(&old_group, &part, stamp), &home.node.changed));
    let plan = plan(part, &old_group.plan, channels);
    let (events, queue) = mpsc::channel(QUEUE);
    let link = Link::over(stream, stamp, home.node.config.lease(), events.clone());
    let origin = Origin::new(old_group, split_channels, files, common);
    home.node.routes.iter().try_for_each(|routes| routes.add(stamp.group))?;
    home.splitting.borrow_mut().insert(stamp.group, events.clone());
    tokio::task::spawn_local(crate::deputy::run(home.clone(), plan, info, events.clone(), queue, Some(Start { link, keys, origin })));
    Ok(events)
}

/// Asks the holder for the process. The stream becomes the new group's link.
async fn ask(home: &Home, old_group: &OldGroup, stamp: MigrationId, pid: i32) -> Result<(Part, Stream)> {
    let holder = home.node.name_of(old_group.node);
    let asking = async {
        let order = PartOrder { stamp, whole: old_group.stamp, pid, lease: home.node.config.lease() };
        let mut stream = open(&home.node.tls, &holder, home.node.config.connect_timeout(), &Opening::Part(order)).await?;
        match frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await? {
            FromHolder::Part(part) => Ok((*part, stream)),
            FromHolder::Failed { error } => bail!(error),
            _ => bail!("{holder} does not support moving a process separately from its group"),
        }
    };
    let (part, stream) = tokio::time::timeout(home.node.config.move_timeout(), asking).await.context("the holder does not answer")??;
    let unknown = std::iter::once(&part.root).chain(&part.others).find(|member| !old_group.alive.contains(&member.pid));
    if let Some(member) = unknown {
        let why = format!("home does not know PID {} ({}) of the process tree yet; try again in a moment", member.pid, member.comm);
        bail!(MoveError::transient(why));
    }
    Ok((part, stream))
}

fn info(old_group: &OldGroup, part: &Part, stamp: MigrationId) -> Info {
    Info {
        placed: None,
        group: stamp.group,
        root: part.root.pid,
        node: old_group.node,
        is_stub: true,
        since: Moment::now(),
        born: Instant::now(),
        work_s: 0.0,
        traced_s: 0.0,
        calls: crate::CallSummary::default(),
        rss_bytes: std::iter::once(&part.root).chain(&part.others).map(|member| member.memory_bytes).sum(),
        share: Share::default(),
        needs: part.needs,
        clock_lead: old_group.clock_lead,
        homecoming: old_group.homecoming.clone(),
        moves: 0,
        is_frozen: false,
        packet_filter: old_group.packet_filter,
        moving: false,
        stopped: false,
        stopped_children: Default::default(),
    }
}

/// The new group reaches home through the same open file descriptions as the old one.
fn plan(part: Part, old_group: &Plan, others: Vec<Channel>) -> Plan {
    let has = |id: u16| part.keys.iter().any(|(own, _)| *own == id);
    let common = |channel: &Channel| match channel.kind {
        ChannelKind::PipeOut { .. } => Channel { kind: ChannelKind::PipeOut { alone: false }, ..channel.clone() },
        _ => channel.clone(),
    };
    Plan {
        channels: old_group.channels.iter().filter(|channel| has(channel.id)).map(common).chain(others).collect(),
        tty: old_group.tty.clone().filter(|_| has(TERMINAL)),
        hostname: old_group.hostname.clone(),
        has_network: false,
        root: part.root,
        others: part.others,
    }
}

impl DeputyTask {
    /// The copy runs: this group takes over the stubs. Returns the processes whose stubs were killed meanwhile.
    pub(crate) async fn take_over(&mut self) -> Vec<i32> {
        let taking = self.splits.take_over(self.plan.root.pid, self.members.alive().clone(), self.members.signal_queue().clone());
        let Some((living, ends)) = taking.await else { return Vec::new() };
        self.holder.send(ToHolder::Left { ends });
        register(&self.home, &self.plan, &self.events, &self.info);
        if let Some(stdio) = self.channels.stdio_mut() {
            stdio.watch_inputs();
        }
        self.members.alive().difference(&living).copied().collect()
    }
}
