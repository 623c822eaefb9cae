//! The node's port: streams of other members are accepted here, and given to whom they concern. What concerns decisions goes to `mosixd`, what concerns a guest
//! to its shim ([`crate::guest_shim`]), which accepts streams here, too.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_guest::Tree;
use mosix_host::Host;
use mosix_link::keepalive;
use mosix_link::local::{FromShim, Introduction};
use mosix_link::peer::{MAX_MESSAGE_BYTES, Offer, Opening};
use mosix_link::subject::Subject;
use mosix_node::{Node, routes, same_files, trees};
use mosix_wire::join::Joining;
use mosix_wire::tls::{Accepted, PeerName, Stream};
use mosix_wire::{frame, subject};
use rustix::net::{AddressFamily, sockopt};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_local;

use crate::{handover, launch};

/// Handshakes under way at a time.
const MAX_HANDSHAKES: usize = 64;
/// After an error of accept(2), e.g. out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// A predecessor may be about to leave the port.
const FREEING: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(50);

/// Listens at the address that the list of members gives this node.
///
/// # Errors
/// The port is somebody else's, or the node is no member.
pub(crate) async fn bind(node: &Node) -> Result<TcpListener> {
    let address = node.identity.members().by_id(node.id().0).context("this node is no member")?.address;
    let binding = async {
        loop {
            match TcpListener::bind(address).await {
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => tokio::time::sleep(LOOK).await,
                result => return result,
            }
        }
    };
    let listener = match tokio::time::timeout(FREEING, binding).await {
        Ok(result) => result,
        Err(_) => TcpListener::bind(address).await,
    };
    let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
    keepalive::enable(&listener, node.config.lease()).context("cannot watch connections")?;
    Ok(listener)
}

/// Accepts streams from members.
pub(crate) async fn serve(host: Rc<Host>, listener: TcpListener) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    loop {
        let Ok(permit) = handshakes.clone().acquire_owned().await else { return };
        match listener.accept().await {
            Ok((tcp, from)) => {
                let host = host.clone();
                spawn_local(async move {
                    if let Err(error) = route(&host, tcp, from, permit).await {
                        tracing::warn!(%from, "{error:#}");
                    }
                });
            }
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Gives a connection to the shim that it concerns, before the handshake.
async fn route(host: &Rc<Host>, tcp: TcpStream, from: SocketAddr, permit: OwnedSemaphorePermit) -> Result<()> {
    let subject = tokio::time::timeout(host.node.config.connect_timeout(), subject::read(&tcp)).await.context("it says nothing")??;
    match subject.and_then(|subject| subject.parse().ok()) {
        Some(Subject::Offer) if launch::is_wanted(&host.node, from.ip()) => return launch::start(&host.node, tcp).await,
        // Otherwise it is here, or has just ended.
        Some(Subject::Group(group)) if routes::pass(&host.node.config.state_dir, group, tcp.as_fd()).await.is_ok() => return Ok(()),
        _ => {}
    }
    accept(host, tcp, permit).await
}

/// Accepts connections that the node's shim passes to this one, which has a guest.
pub(crate) async fn take_passed(host: Rc<Host>, listener: UnixListener) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    loop {
        let Ok(permit) = handshakes.clone().acquire_owned().await else { return };
        let Ok((from, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let host = host.clone();
        spawn_local(async move {
            let result = match routes::take(&from).await {
                Ok(Some(connection)) => accept_passed(&host, connection, permit).await,
                Ok(None) => Ok(()),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = result {
                tracing::warn!("{error:#}");
            }
        });
    }
}

async fn accept_passed(host: &Rc<Host>, connection: OwnedFd, permit: OwnedSemaphorePermit) -> Result<()> {
    if sockopt::socket_domain(&connection)? != AddressFamily::UNIX {
        let tcp = std::net::TcpStream::from(connection);
        tcp.set_nonblocking(true)?;
        return accept(host, TcpStream::from_std(tcp)?, permit).await;
    }
    // Another guest's shim on this node needs neither keys nor encryption.
    let local = std::os::unix::net::UnixStream::from(connection);
    local.set_nonblocking(true)?;
    let mut local = UnixStream::from_std(local)?;
    let limit = host.node.config.connect_timeout();
    let first = tokio::time::timeout(limit, frame::read_frame(&mut local, MAX_MESSAGE_BYTES)).await.context("no opening in time")??;
    drop(permit);
    match first {
        Introduction { id, opening: Opening::Bridge { home, to, number }, .. } => {
            mosix_host::call(host, id, &home, to, number, Box::new(local)).await
        }
        Introduction { opening, .. } => bail!("{opening:?} needs a connection between nodes"),
    }
}

/// Completes a connection and serves it. `pending` is dropped when the other side has proved who it is, or has not.
pub(crate) async fn accept<T>(host: &Rc<Host>, tcp: TcpStream, pending: T) -> Result<()> {
    let opened = open(&host.node, tcp).await;
    drop(pending);
    match opened? {
        Opened::Member(stream, peer, opening) => dispatch(host, *stream, peer, opening).await,
        Opened::Joining(joining) => admit(&host.node, *joining).await,
    }
}

/// Who has connected, and what for.
enum Opened {
    Member(Box<Stream>, PeerName, Opening),
    Joining(Box<Joining>),
}

async fn open(node: &Node, tcp: TcpStream) -> Result<Opened> {
    let limit = node.config.connect_timeout();
    let (mut stream, peer) = match node.tls.accept_any(tcp, limit).await? {
        Accepted::Member(stream, peer) => (stream, peer),
        Accepted::Joining(joining) => return Ok(Opened::Joining(joining)),
    };
    let opening = tokio::time::timeout(limit, frame::read_frame(&mut stream, MAX_MESSAGE_BYTES)).await.context("no opening in time")??;
    Ok(Opened::Member(stream, peer, opening))
}

async fn dispatch(host: &Rc<Host>, stream: Stream, peer: PeerName, opening: Opening) -> Result<()> {
    match (opening, host.node.routes.is_some()) {
        (Opening::Relayed { name, id, opening }, _) if peer.id == host.node.id().0 => {
            serve_one(host, stream, PeerName { name, id }, *opening).await
        }
        (Opening::Relayed { .. }, _) => bail!("{peer} speaks for others"),
        (opening, false) if is_elsewhere(host, &opening) => relay(&host.node, stream, peer, opening).await,
        (opening, _) => serve_one(host, stream, peer, opening).await,
    }
}

/// It concerns a guest that has a shim of its own.
fn is_elsewhere(host: &Host, opening: &Opening) -> bool {
    match Subject::of(opening) {
        Some(Subject::Group(group)) => !host.guests.borrow().contains_key(&group) && routes::has(&host.node.config.state_dir, group),
        Some(Subject::Offer) | None => false,
    }
}

/// A node of an older version has not said before the handshake whom it wants.
async fn relay(node: &Node, mut stream: Stream, PeerName { name, id }: PeerName, opening: Opening) -> Result<()> {
    let Some(subject) = Subject::of(&opening) else { return Ok(()) };
    let mut shim = node.tls.connect_about(&subject.to_string(), node.identity.name(), node.config.connect_timeout()).await?;
    frame::write_frame(&mut shim, &Opening::Relayed { name, id, opening: Box::new(opening) }).await?;
    // However it ends, both ends learn of it.
    let _ = copy_bidirectional(&mut stream, &mut shim).await;
    Ok(())
}

async fn serve_one(host: &Rc<Host>, mut stream: Stream, peer: PeerName, opening: Opening) -> Result<()> {
    match opening {
        Opening::Offer(offer) => take(host, stream, peer, *offer, Vec::new()).await,
        Opening::Trees(paths) => {
            let (offer, trees) = trees::answer(&host.node, &mut stream, paths).await?;
            take(host, stream, peer, offer, trees).await
        }
        Opening::Part(order) => mosix_host::split_off(host, stream, peer.name, order).await,
        Opening::Direct { stamp, home, to } => {
            mosix_host::direct::serve(host, stream, peer.name, home, stamp, to).await;
            Ok(())
        }
        Opening::Bridge { home, to, number } => mosix_host::call(host, peer.id, &home, to, number, Box::new(stream)).await,
        Opening::Vouch { stamp, holder } => mosix_home::vouch(&host.node, stamp, holder, stream).await,
        Opening::NeverRan { stamp } => {
            if host.never_ran.borrow().contains(&stamp) {
                frame::write_frame(&mut stream, &true).await?;
            }
            Ok(stream.shutdown().await?)
        }
        Opening::Settings { group } => mosix_host::settings::serve(host, stream, &peer.name, group).await,
        Opening::OpenFiles { group, files } => mosix_host::open_files::serve(host, stream, &peer.name, group, files).await,
        Opening::Processes { stamp } => mosix_host::show_processes(host, stream, &peer.name, stamp).await,
        Opening::Sees(files) => same_files::answer(stream, files, None).await,
        Opening::SeesFor { stamp, files } => {
            let agent = host.guests.borrow().get(&stamp.group).and_then(|guest| guest.info.borrow().agent_pid);
            same_files::answer(stream, files, agent).await
        }
        Opening::Files { stamp } => match mosix_home::has(&host.home, stamp) {
            true => mosix_home::serve_files(&host.home, stamp, peer.name, Box::new(stream)).await,
            false => handover::serve_files(&host.node, stamp, peer.name, stream).await,
        },
        Opening::Body { stamp } => mosix_host::receive_body(host, stamp, &peer, stream).await,
        Opening::Tunnel { stamp } => mosix_host::connect_tunnel(host, stamp, &peer, stream).await,
        opening @ (Opening::Record | Opening::Membership(_) | Opening::Pair | Opening::Affinities(_) | Opening::Checkpoint) => {
            pass_on(&host.node, stream, peer, opening).await
        }
        Opening::Relayed { .. } => bail!("it was relayed twice"),
    }
}

async fn take(host: &Rc<Host>, stream: Stream, peer: PeerName, offer: Offer, trees: Vec<Tree>) -> Result<()> {
    if offer.request.home.0 != peer.id {
        bail!("{} offers a process of another home", peer.name);
    }
    mosix_host::take(host, stream, peer.name, offer, trees).await
}

/// To `mosixd`. If that does not run the stream closes, as that of a node that is down.
async fn pass_on(node: &Node, mut stream: Stream, PeerName { name, id }: PeerName, opening: Opening) -> Result<()> {
    if !node.scheduler.is_connected() {
        return Ok(());
    }
    let mut other = UnixStream::connect(node.scheduler.socket()).await.context("mosixd does not take a connection")?;
    frame::write_frame(&mut other, &Introduction { name, id, opening }).await?;
    // However it ends, both ends learn of it.
    let _ = copy_bidirectional(&mut stream, &mut other).await;
    Ok(())
}

/// Answers a node that wants to join.
async fn admit(node: &Node, joining: Joining) -> Result<()> {
    let member = node.door.answer(joining, node.config.connect_timeout()).await?;
    tracing::info!(name = member.name, address = %member.address, "has joined by a token");
    node.scheduler.tell(FromShim::Members);
    Ok(())
}
