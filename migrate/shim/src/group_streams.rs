//! Serves the streams about a group that can be connections of their own, or parts of a [shared one](mosix_runtime::shared_connections).

use std::cell::Cell;
use std::rc::Rc;

use anyhow::{Context, Result, bail, ensure};
use mosix_holder::Host;
use mosix_protocol::agent::Tree;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Offer, Opening};
use mosix_protocol::placement::Placement;
use mosix_runtime::shared_connections::{Connection, Incoming};
use mosix_runtime::{Node, same_files, trees};
use mosix_wire::frame;
use mosix_wire::tls::PeerName;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::task::spawn_local;

/// Maximum number of offers for one shim, which keeps the route of each guest until it exits.
const MAX_OFFERS: usize = 128;

/// Serves the streams of this shim's shared connections.
pub(crate) async fn serve_shared(host: Rc<Host>) {
    let offers = Rc::new(Cell::new(0));
    while let Some(incoming) = host.node.shared_connections.accept().await {
        let (host, offers) = (host.clone(), offers.clone());
        spawn_local(async move { serve_incoming(&host, incoming, &offers).await.inspect_err(|error| tracing::warn!("{error:#}")) });
    }
}

async fn serve_incoming(host: &Rc<Host>, mut incoming: Incoming, offers: &Cell<usize>) -> Result<()> {
    let node = &host.node;
    ensure!(node.id_of(&incoming.peer.name).is_some(), "{} is not a member according to members.toml", incoming.peer);
    let mut placement = None;
    let (_route, opening) = match read_opening(node, &mut incoming.stream).await? {
        // Home then connects to a new shim.
        Opening::SharedOffer { .. } if offers.get() >= MAX_OFFERS || node.is_retired.get() || node.closing.get() => return Ok(()),
        Opening::SharedOffer { group } => {
            offers.update(|count| count + 1);
            let route = node.shared_connections.accept_offer(&mut incoming, group).await?;
            placement = Some(read_in_time(node, &mut incoming.stream).await?);
            (Some(route), read_opening(node, &mut incoming.stream).await?)
        }
        opening => (None, opening),
    };
    serve(host, Box::new(incoming.stream), incoming.peer, opening, placement).await
}

/// Reads the first message of a stream.
pub(crate) async fn read_opening(node: &Node, stream: &mut impl Connection) -> Result<Opening> {
    read_in_time(node, stream).await
}

async fn read_in_time<T: DeserializeOwned>(node: &Node, stream: &mut impl Connection) -> Result<T> {
    let opening = tokio::time::timeout(node.config.connect_timeout(), frame::read_frame(stream, MAX_MESSAGE_BYTES));
    Ok(opening.await.context("timed out waiting for the opening message")??)
}

/// Serves a stream until it ends.
pub(crate) async fn serve(
    host: &Rc<Host>,
    mut stream: Box<dyn Connection>,
    peer: PeerName,
    opening: Opening,
    placement: Option<Placement>,
) -> Result<()> {
    match opening {
        Opening::Offer(offer) => {
            let trees = placement.as_ref().and_then(|placement| placement.trees.clone()).unwrap_or_default();
            accept_offer(host, stream, peer, *offer, trees, placement).await
        }
        Opening::Trees(paths) => {
            let (offer, trees) = trees::answer(&host.node, &mut stream, paths).await?;
            accept_offer(host, stream, peer, offer, trees, placement).await
        }
        Opening::Settings { group } => mosix_holder::settings::serve(host, stream, &peer.name, group).await,
        Opening::OpenFiles { group, files } => mosix_holder::open_files::serve(host, stream, &peer.name, group, files).await,
        Opening::Processes { stamp } => mosix_holder::show_processes(host, stream, &peer.name, stamp).await,
        Opening::CompareFiles { stamp, files } => {
            let agent = host.guests.borrow().get(&stamp.group).and_then(|guest| guest.info.borrow().agent_pid);
            same_files::compare(&host.node, stream, files, agent).await
        }
        Opening::Files { stamp } => mosix_home::serve_files(&host.home, stamp, peer.name, stream).await,
        Opening::Recall { stamp, call } => answer_holder(stream, mosix_home::recall(&host.home, stamp, call).await).await,
        Opening::NeedsRoot { stamp } => answer_holder(stream, mosix_home::replace_root(&host.home, stamp).await).await,
        Opening::Kills { group } => mosix_home::serve_kills(&host.home, group, peer.id, stream).await,
        opening => bail!("{peer} has sent {opening:?} on the wrong kind of connection"),
    }
}

async fn accept_offer(
    host: &Rc<Host>,
    stream: Box<dyn Connection>,
    peer: PeerName,
    offer: Offer,
    trees: Vec<Tree>,
    placement: Option<Placement>,
) -> Result<()> {
    ensure!(offer.request.home.0 == peer.id, "{} offers a process of another home", peer.name);
    mosix_holder::take_job(host, stream, peer.name, offer, trees, placement).await
}

/// A holder whose guest has left does not wait for the answer.
async fn answer_holder(mut stream: Box<dyn Connection>, result: Result<(), String>) -> Result<()> {
    let answered = async {
        frame::write_frame(&mut stream, &result).await?;
        Ok(stream.shutdown().await?)
    };
    answered.await.or_else(|error| if result.is_ok() { Ok(()) } else { Err(error) })
}
