//! Gossip: sends sealed datagrams to random members, and merges the received ones into the window.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_policy::share::Tenants;
use mosix_policy::{Message, NodeId};
use mosix_protocol::pace::Timer;
use mosix_wire::cluster::{GossipKey, Members};
use mosix_wire::gossip::{MAX_PAYLOAD_BYTES, Opener, Sealer};
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;

use super::releases::Header;
use super::{Scheduler, loans, yielding};

/// Larger datagrams are truncated by the read, and then fail authentication.
const MAX_DATAGRAM_BYTES: usize = 2048;

/// What follows the [`Header`] of a datagram.
#[derive(Default, Serialize, Deserialize)]
struct Payload {
    message: Message,
    loans: Vec<loans::Entry>,
    /// The nodes of those records that [yield](yielding) to their owners.
    yielding: Vec<NodeId>,
    census: Vec<Tenants>,
}

impl Payload {
    /// Leaves out loans, and then the last records, until it fits into a datagram.
    fn encode(mut self, header: &Header) -> Option<Vec<u8>> {
        loop {
            let bytes = postcard::to_extend(&self, header.encode()).ok()?;
            if bytes.len() <= MAX_PAYLOAD_BYTES {
                return Some(bytes);
            }
            self.loans.pop().map(drop).or_else(|| self.message.records.pop().map(drop))?;
        }
    }
}

impl Scheduler {
    /// Seals and opens gossip with this key from now on.
    pub fn set_gossip_key(&self, key: GossipKey) {
        self.peers.key.replace(Rc::new(key));
    }
}

/// Binds the gossip socket. The caller starts [`send`] and [`receive`].
///
/// # Errors
/// This node is not a member, or its address cannot be bound.
pub async fn bind(scheduler: &Scheduler) -> Result<UdpSocket> {
    let address = scheduler.node.identity.members().by_id(scheduler.node.id().0).context("this node is not a cluster member")?.address;
    UdpSocket::bind(address).await.with_context(|| format!("cannot bind the gossip socket to {address}"))
}

/// Sends one message per period to a random member; an idle node sends additional ones.
///
/// # Errors
/// The gossip key is unusable.
pub async fn send(scheduler: Rc<Scheduler>, socket: Rc<UdpSocket>) -> Result<()> {
    let mut timer = Timer::new();
    loop {
        let pause = scheduler.params.next_tick_s(&mut *scheduler.node.rng.borrow_mut());
        let tick = timer.sleep_until(Instant::now() + Duration::from_secs_f64(pause));
        tokio::pin!(tick);
        loop {
            tokio::select! {
                () = &mut tick => break,
                () = scheduler.datagrams.greet.notified() => {
                    for peer in scheduler.datagrams.take_greetings() {
                        send_record(&scheduler, &socket, peer).await?;
                    }
                }
                // Announce idleness at once: a process that waits for a CPU should not wait for the next period.
                () = scheduler.idle.notified() => {
                    for busy in idle_hint_targets(&scheduler) {
                        send_record(&scheduler, &socket, busy).await?;
                    }
                }
            }
        }
        let members: Vec<NodeId> = scheduler.node.identity.members().iter().map(|member| NodeId(member.id)).collect();
        for peer in recipients(&scheduler, &members) {
            send_record(&scheduler, &socket, peer).await?;
        }
        send_census(&scheduler, &socket, &members).await?;
    }
}

/// The recipients for this period.
fn recipients(scheduler: &Scheduler, members: &[NodeId]) -> Vec<NodeId> {
    let (window, params) = (scheduler.peers.window.borrow(), &scheduler.params);
    let random = || window.pick_living(members, &mut *scheduler.node.rng.borrow_mut());
    let mut peers: Vec<NodeId> = random().into_iter().collect();
    // An idle node advertises itself to the most loaded node. If the window cannot hold all members, it also sends to random ones, which spread its record to
    // loaded nodes that it does not know.
    if scheduler.figures().committed == 0 {
        let extra = if members.len() > params.window_len { params.idle_hints.saturating_sub(1) } else { 0 };
        peers.extend((0..extra).filter_map(|_| random()));
        peers.extend(idle_hint_targets(scheduler));
    }
    peers.sort_unstable();
    peers.dedup();
    peers
}

/// The nodes to which this node announces that it is idle.
fn idle_hint_targets(scheduler: &Scheduler) -> Vec<NodeId> {
    scheduler.peers.window.borrow().hint_targets(&scheduler.params, scheduler.node.now_s(), 1)
}

async fn send_record(scheduler: &Scheduler, socket: &UdpSocket, peer: NodeId) -> Result<()> {
    let message = {
        let record = scheduler.record();
        scheduler.peers.window.borrow_mut().compose(
            &scheduler.params,
            record,
            scheduler.node.now_s(),
            &mut *scheduler.node.rng.borrow_mut(),
        )
    };
    let loans = scheduler.peers.loans.borrow().compose(scheduler.node.id(), &mut *scheduler.node.rng.borrow_mut());
    let yielding = yielding::compose(scheduler, &message.records);
    send_sealed(scheduler, socket, peer, Payload { message, loans, yielding, census: Vec::new() }).await
}

/// The rows go to a random member in a datagram without records.
async fn send_census(scheduler: &Scheduler, socket: &UdpSocket, members: &[NodeId]) -> Result<()> {
    let rows = scheduler.peers.census.borrow_mut().compose();
    let pick = || scheduler.peers.window.borrow().pick_living(members, &mut *scheduler.node.rng.borrow_mut());
    let Some(peer) = (!rows.is_empty()).then(pick).flatten() else { return Ok(()) };
    let census = rows.iter().map(|row| Tenants::clone(row)).collect();
    send_sealed(scheduler, socket, peer, Payload { census, ..Payload::default() }).await
}

async fn send_sealed(scheduler: &Scheduler, socket: &UdpSocket, peer: NodeId, payload: Payload) -> Result<()> {
    let Some(address) = scheduler.node.identity.members().by_id(peer.0).map(|member| member.address) else { return Ok(()) };
    let counter = scheduler.serials.borrow_mut().next(crate::serials::clock());
    let mut sealer = Sealer::with_counter(&scheduler.peers.key.borrow(), scheduler.node.id().0, counter)?;
    let Some(datagram) = payload.encode(&scheduler.peers.releases.borrow().own).and_then(|bytes| sealer.seal(&bytes).ok()) else {
        tracing::error!("a gossip message did not fit");
        return Ok(());
    };
    match socket.send_to(&datagram, address).await {
        Ok(_) => scheduler.log.stats.borrow_mut().gossip_sent += 1,
        // The peer is currently unreachable; other nodes notice its silence too.
        Err(error) => tracing::debug!(%address, "gossip: {error}"),
    }
    Ok(())
}

/// Receives gossip and merges it into the window.
///
/// # Errors
/// The gossip key is unusable.
pub async fn receive(scheduler: Rc<Scheduler>, socket: Rc<UdpSocket>) -> Result<()> {
    let others = |members: &Members| members.iter().map(|member| member.id).filter(|id| *id != scheduler.node.id().0).collect::<Vec<_>>();
    let mut members = scheduler.node.identity.members();
    let mut key = scheduler.peers.key.borrow().clone();
    let mut opener = Opener::new(&key, others(&members))?;
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let length = match socket.recv_from(&mut buffer).await {
            Ok((length, _)) => length,
            Err(error) => {
                tracing::debug!("gossip: {error}");
                continue;
            }
        };
        let current = scheduler.node.identity.members();
        if !Arc::ptr_eq(&members, &current) {
            opener.set_members(others(&current));
            scheduler.datagrams.follow(&current);
            members = current;
        }
        if !Rc::ptr_eq(&key, &scheduler.peers.key.borrow()) {
            key = scheduler.peers.key.borrow().clone();
            opener = Opener::new(&key, others(&members))?;
        }
        let opened = opener.open(buffer.get(..length).unwrap_or_default());
        scheduler.datagrams.note(opened.as_ref().map(|(sender, _)| *sender));
        let decoded = opened.ok().and_then(|(sender, bytes)| {
            let rest = scheduler.peers.releases.borrow_mut().note(NodeId(sender), &bytes, scheduler.node.now_s())?;
            postcard::from_bytes(rest).ok()
        });
        let Some(Payload { message, loans, yielding, census }) = decoded else {
            scheduler.log.stats.borrow_mut().gossip_dropped += 1;
            continue;
        };
        scheduler.log.stats.borrow_mut().gossip_received += 1;
        let is_member = |node: NodeId| members.by_id(node.0).is_some();
        scheduler.peers.loans.borrow_mut().merge(scheduler.node.id(), loans, is_member);
        scheduler.peers.census.borrow_mut().merge(census.into_iter().map(Arc::new), is_member, scheduler.node.now_s());
        for record in message.records.iter().filter(|record| is_member(record.node)) {
            scheduler.results.borrow_mut().yielding.announce(record, yielding.contains(&record.node));
        }
        let news = scheduler.peers.window.borrow_mut().merge(&scheduler.params, message, scheduler.node.now_s());
        scheduler.save_records();
        if news > 0 {
            scheduler.wakeup.notify_one();
        }
    }
}
