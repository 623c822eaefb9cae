//! Opens the stream of a peer channel between two guest tasks: in this shim, in two shims of this node, or on two nodes.

use std::os::fd::AsFd;
use std::rc::Rc;

use anyhow::{Context, Result, bail};
use mosix_home::Connection;
use mosix_protocol::peer::{Inlet, Opening};
use mosix_protocol::streams::agrees;
use mosix_runtime::routes;
use mosix_wire::frame;
use tokio::io::duplex;
use tokio::net::UnixStream;

use super::peer_channel::{Caller, PeerChannelEvent};
use crate::Host;

/// Stream buffer between two guests on this node.
const BUFFER_BYTES: usize = 128 << 10;

/// Connects to the task of the guest that reads the channel. After a failure the data keeps passing through home.
pub(crate) async fn connect(host: Rc<Host>, home: String, to: Inlet, number: u32) -> Option<Box<dyn Connection>> {
    try_connect(&host, home, to, number).await.inspect_err(|why| tracing::debug!(?to, "no bridge: {why:#}")).ok()
}

async fn try_connect(host: &Host, home: String, to: Inlet, number: u32) -> Result<Box<dyn Connection>> {
    let node = &host.node;
    let own = node.id();
    if to.node != own {
        if !node.config.moving.direct {
            bail!("direct connections are disabled (`moving.direct = false`)");
        }
        return Ok(Box::new(node.ask(&node.name_of(to.node), &Opening::Bridge { home, to, number }).await?));
    }
    let limit = node.config.connect_timeout();
    if host.guests.borrow().contains_key(&to.group) {
        let (mut ours, theirs) = duplex(BUFFER_BYTES);
        call(host, &home, to.group, Caller { node: own, id: to.channel, number, stream: Box::new(theirs) }).await?;
        agrees(&mut ours, limit).await?;
        return Ok(Box::new(ours));
    }
    let (mut ours, theirs) = UnixStream::pair()?;
    let opening = Opening::Bridge { home, to, number };
    frame::write_frame(&mut ours, &opening).await?;
    routes::pass(&node.config.state_dir, to.group, theirs.as_fd())
        .await
        .context("the guest that reads from the channel is not on this node")?;
    drop(theirs);
    agrees(&mut ours, limit).await?;
    Ok(Box::new(ours))
}

/// Another guest connects to a channel that a guest here reads.
pub(crate) async fn call(host: &Host, home: &str, group: u64, caller: Caller) -> Result<()> {
    let events = {
        let guests = host.guests.borrow();
        let found = guests.get(&group).filter(|guest| guest.info.borrow().home == home);
        found.context("the guest that reads from the channel is not on this node")?.events.clone()
    };
    let _ = events.send(PeerChannelEvent::Called(caller).into()).await;
    Ok(())
}
