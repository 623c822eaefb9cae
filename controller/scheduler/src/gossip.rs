//! Telling: sealed datagrams to random members, and what comes in.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_policy::{Message, NodeId};
use mosix_wire::cluster::Members;
use mosix_wire::gossip::{Opener, Sealer};
use tokio::net::UdpSocket;

use super::Scheduler;

/// Larger datagrams are cut by the read, and then refused by the seal.
const MAX_DATAGRAM_BYTES: usize = 2048;

/// Opens the socket; the loops are started by the caller.
pub async fn bind(scheduler: &Scheduler) -> Result<UdpSocket> {
    let address = scheduler.node.identity.members().by_id(scheduler.node.id().0).context("this node is no member")?.address;
    UdpSocket::bind(address).await.with_context(|| format!("cannot bind the gossip socket to {address}"))
}

/// Sends one message a period to a random member, and an idle node some more.
pub async fn send(scheduler: Rc<Scheduler>, socket: Rc<UdpSocket>) -> Result<()> {
    let mut sealer = Sealer::new(scheduler.node.identity.gossip_key(), scheduler.node.id().0)?;
    loop {
        let pause = scheduler.params.next_tick_s(&mut *scheduler.node.rng.borrow_mut());
        let tick = tokio::time::sleep(Duration::from_secs_f64(pause));
        tokio::pin!(tick);
        loop {
            tokio::select! {
                () = &mut tick => break,
                () = scheduler.datagrams.greet.notified() => {
                    for peer in scheduler.datagrams.take_greetings() {
                        tell(&scheduler, &socket, &mut sealer, peer).await;
                    }
                }
                // Who waits for a CPU should not wait for the next period.
                () = scheduler.idle.notified() => {
                    for busy in hinted(&scheduler) {
                        tell(&scheduler, &socket, &mut sealer, busy).await;
                    }
                }
            }
        }
        let members: Vec<NodeId> = scheduler.node.identity.members().iter().map(|member| NodeId(member.id)).collect();
        for peer in listeners(&scheduler, &members) {
            tell(&scheduler, &socket, &mut sealer, peer).await;
        }
    }
}

/// Whom to tell in this period.
fn listeners(scheduler: &Scheduler, members: &[NodeId]) -> Vec<NodeId> {
    let (window, params) = (scheduler.peers.window.borrow(), &scheduler.params);
    let random = || window.pick_living(members, &mut *scheduler.node.rng.borrow_mut());
    let mut peers: Vec<NodeId> = random().into_iter().collect();
    // A node without work asks for some: it tells the most loaded one that it is idle, and where not everybody is known others, through whom
    // those hear of it that it does not know.
    if scheduler.figures().committed == 0 {
        let strangers = if members.len() > params.window_len { params.idle_hints.saturating_sub(1) } else { 0 };
        peers.extend((0..strangers).filter_map(|_| random()));
        peers.extend(hinted(scheduler));
    }
    peers
}

/// To whom an idle node says that it is one.
fn hinted(scheduler: &Scheduler) -> Vec<NodeId> {
    scheduler.peers.window.borrow().hint_targets(&scheduler.params, scheduler.node.now_s(), 1)
}

async fn tell(scheduler: &Scheduler, socket: &UdpSocket, sealer: &mut Sealer, peer: NodeId) {
    let Some(address) = scheduler.node.identity.members().by_id(peer.0).map(|member| member.address) else { return };
    let message = {
        let record = scheduler.record();
        scheduler.peers.window.borrow_mut().compose(
            &scheduler.params,
            record,
            scheduler.node.now_s(),
            &mut *scheduler.node.rng.borrow_mut(),
        )
    };
    sealer.keep_up();
    let sealed = postcard::to_stdvec(&message).ok().and_then(|bytes| sealer.seal(&bytes).ok());
    let Some(datagram) = sealed else { return tracing::error!("a gossip message did not fit") };
    match socket.send_to(&datagram, address).await {
        Ok(_) => scheduler.log.stats.borrow_mut().gossip_sent += 1,
        // Not there at present: silence is what others see of it, too.
        Err(error) => tracing::debug!(%address, "gossip: {error}"),
    }
}

/// Takes in what others tell.
pub async fn receive(scheduler: Rc<Scheduler>, socket: Rc<UdpSocket>) -> Result<()> {
    let others = |members: &Members| members.iter().map(|member| member.id).filter(|id| *id != scheduler.node.id().0).collect::<Vec<_>>();
    let mut members = scheduler.node.identity.members();
    let mut opener = Opener::new(scheduler.node.identity.gossip_key(), others(&members))?;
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
        let opened = opener.open(buffer.get(..length).unwrap_or_default());
        scheduler.datagrams.note(opened.as_ref().map(|(sender, _)| *sender));
        let message = opened.ok().and_then(|(_, payload)| postcard::from_bytes::<Message>(&payload).ok());
        let Some(message) = message else {
            scheduler.log.stats.borrow_mut().gossip_dropped += 1;
            continue;
        };
        scheduler.log.stats.borrow_mut().gossip_received += 1;
        let news = scheduler.peers.window.borrow_mut().merge(&scheduler.params, message, scheduler.node.now_s());
        scheduler.keep_heard();
        if news > 0 {
            scheduler.news.notify_one();
        }
    }
}
