//! The node's port: accepts streams from other members and routes them. Streams about decisions go to `mosixd`; streams about a guest go to its shim
//! ([`crate::guest_shim`]), which accepts them with this module too.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_holder::Host;
use mosix_protocol::lobby::{Lobby, Ticket};
use mosix_protocol::local::{FromShim, Introduction};
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_protocol::streams::{self, ACCEPT_PAUSE};
use mosix_protocol::subject::Subject;
use mosix_protocol::{keepalive, paging};
use mosix_runtime::{Node, routes, shared_connections};
use mosix_wire::join::Joining;
use mosix_wire::tls::{Accepted, PeerName, Stream};
use mosix_wire::{frame, subject, transport};
use rustix::net::{AddressFamily, sockopt};
use tokio::io::{AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::{group_streams, handover, launch};

/// Maximum number of concurrent handshakes.
const MAX_HANDSHAKES: usize = 1024;
/// Time to wait for a predecessor to release the port.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Listens on this node's address in the member list.
///
/// # Errors
/// The port is in use, or this node is not a member.
pub(crate) async fn bind(node: &Node) -> Result<TcpListener> {
    let address = node.identity.members().by_id(node.id().0).context("this node is not a cluster member")?.address;
    let binding = async {
        loop {
            match TcpListener::bind(address).await {
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => tokio::time::sleep(BIND_RETRY_INTERVAL).await,
                result => return result,
            }
        }
    };
    let listener = match tokio::time::timeout(BIND_TIMEOUT, binding).await {
        Ok(result) => result,
        Err(_) => TcpListener::bind(address).await,
    };
    let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
    keepalive::enable(&listener, node.config.lease()).context("cannot watch connections")?;
    Ok(listener)
}

/// Accepts streams from members.
pub(crate) async fn serve(host: Rc<Host>, listener: TcpListener) {
    let mut handshakes = Lobby::new(MAX_HANDSHAKES);
    loop {
        match listener.accept().await {
            Ok((tcp, from)) => {
                let host = host.clone();
                handshakes.spawn(async move |ticket| {
                    if let Err(error) = route(&host, tcp, from, ticket).await {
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

/// Routes a connection to the responsible shim, before the TLS handshake.
async fn route(host: &Rc<Host>, tcp: TcpStream, from: SocketAddr, ticket: Ticket) -> Result<()> {
    let limit = host.node.config.connect_timeout();
    if tokio::time::timeout(limit, transport::is_request(&tcp)).await.context("the client sent no greeting")?? {
        return tokio::time::timeout(limit, transport::route(tcp)).await?.context("cannot resume a stream");
    }
    let subject = tokio::time::timeout(limit, subject::read(&tcp)).await.context("the client sent no greeting")??;
    if subject.as_deref() == Some(paging::SUBJECT) {
        // Without a lender the connection is closed.
        let Ok(lender) = UnixStream::connect(paging::lender_port(&host.node.config.state_dir)).await else { return Ok(()) };
        return Ok(transport::pass_descriptor(&lender, tcp.as_fd()).await?);
    }
    match subject.and_then(|subject| subject.parse().ok()) {
        Some(Subject::Offer | Subject::Burst(_)) if launch::needs_own_shim(&host.node, from.ip()) => {
            drop(ticket);
            return launch::start(&host.node, tcp).await;
        }
        // If passing fails, the group is in this shim or has just ended.
        Some(Subject::Group(group)) if routes::pass(&host.node.config.state_dir, group, tcp.as_fd()).await.is_ok() => return Ok(()),
        _ => {}
    }
    accept(host, tcp, ticket).await
}

/// Accepts the connections that the node's shim passes to the shim of a guest or session.
pub(crate) async fn serve_passed(host: Rc<Host>, listener: UnixListener) {
    let mut handshakes = Lobby::new(MAX_HANDSHAKES);
    loop {
        let from = streams::accept(&listener).await;
        let host = host.clone();
        handshakes.spawn(async move |ticket| {
            let result = match routes::take(&from).await {
                Ok(Some(connection)) => accept_passed(&host, connection, ticket).await,
                Ok(None) => Ok(()),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = result {
                tracing::warn!("{error:#}");
            }
        });
    }
}

/// As [`accept`], for a connection from another shim.
pub(crate) async fn accept_passed<T>(host: &Rc<Host>, connection: OwnedFd, permit: T) -> Result<()> {
    if sockopt::socket_domain(&connection)? != AddressFamily::UNIX {
        let tcp = std::net::TcpStream::from(connection);
        tcp.set_nonblocking(true)?;
        return accept(host, TcpStream::from_std(tcp)?, permit).await;
    }
    // A connection from another guest's shim on this node needs neither authentication nor encryption.
    let local = std::os::unix::net::UnixStream::from(connection);
    local.set_nonblocking(true)?;
    let mut local = UnixStream::from_std(local)?;
    let limit = host.node.config.connect_timeout();
    let first = tokio::time::timeout(limit, frame::read_frame(&mut local, MAX_MESSAGE_BYTES))
        .await
        .context("timed out waiting for the opening message")??;
    drop(permit);
    match first {
        Opening::Bridge { home, to, number } => mosix_holder::call(host, host.node.id().0, &home, to, number, Box::new(local)).await,
        opening => bail!("{opening:?} needs a connection between nodes"),
    }
}

/// Performs the handshake and serves the connection. `pending` is dropped once authentication has succeeded or failed.
async fn accept<T>(host: &Rc<Host>, tcp: TcpStream, pending: T) -> Result<()> {
    let opened = open(&host.node, tcp).await;
    drop(pending);
    match opened? {
        Opened::Member(stream, peer, opening) => serve_one(host, *stream, peer, opening).await,
        Opened::Unnumbered(stream, peer) => {
            // Checkpoints and jobs are large, and nobody is frozen for them.
            stream.get_ref().0.yield_to_others();
            forward_to_daemon(&host.node, *stream, peer, None).await
        }
        Opened::Joining(joining) => answer_join(&host.node, *joining).await,
    }
}

/// The peer and purpose of a connection.
enum Opened {
    Member(Box<Stream>, PeerName, Opening),
    Unnumbered(Box<Stream>, PeerName),
    Joining(Box<Joining>),
}

async fn open(node: &Node, tcp: TcpStream) -> Result<Opened> {
    let limit = node.config.connect_timeout();
    let (mut stream, peer) = match node.tls.accept_any(tcp, limit).await? {
        Accepted::Member(stream, peer) => (stream, peer),
        Accepted::Unnumbered(stream, peer) => return Ok(Opened::Unnumbered(stream, peer)),
        Accepted::Joining(joining) => return Ok(Opened::Joining(joining)),
    };
    let opening = group_streams::read_opening(node, &mut stream).await?;
    Ok(Opened::Member(stream, peer, opening))
}

async fn serve_one(host: &Rc<Host>, mut stream: Stream, peer: PeerName, opening: Opening) -> Result<()> {
    match opening {
        Opening::Shared if host.node.routes.is_some() => shared_connections::serve(&host.node, stream, peer).await,
        // The node's shim takes no whole burst. Home offers each job separately.
        Opening::Shared => Ok(stream.shutdown().await?),
        Opening::Files { stamp } if !mosix_home::has(&host.home, stamp) => {
            handover::serve_files(&host.node, stamp, peer.name, stream).await
        }
        Opening::Offer(_)
        | Opening::Trees(_)
        | Opening::SharedOffer { .. }
        | Opening::Settings { .. }
        | Opening::OpenFiles { .. }
        | Opening::Processes { .. }
        | Opening::CompareFiles { .. }
        | Opening::Files { .. }
        | Opening::Recall { .. }
        | Opening::NeedsRoot { .. }
        | Opening::Kills { .. } => group_streams::serve(host, Box::new(stream), peer, opening, None).await,
        Opening::Part(order) => mosix_holder::split_off(host, stream, peer.name, order).await,
        Opening::Direct { stamp, home, to } => {
            mosix_holder::direct::serve(host, stream, peer.name, home, stamp, to).await;
            Ok(())
        }
        Opening::Bridge { home, to, number } => mosix_holder::call(host, peer.id, &home, to, number, Box::new(stream)).await,
        Opening::Vouch { stamp, holder } => mosix_home::vouch(&host.node, stamp, holder, stream).await,
        Opening::NeverRan { stamp } => {
            if host.never_ran.borrow().contains(&stamp) {
                frame::write_frame(&mut stream, &true).await?;
            }
            Ok(stream.shutdown().await?)
        }
        Opening::OverdueRecall { group } => mosix_holder::serve_overdue_recall(host, stream, &peer.name, group).await,
        Opening::Body { stamp } => match mosix_home::receive_body(&host.home, stamp, &peer.name, stream).await {
            Some(stream) => mosix_holder::receive_body(host, stamp, &peer, stream).await,
            None => Ok(()),
        },
        Opening::PostCopy { stamp, is_urgent } => match mosix_home::receive_page_stream(&host.home, stamp, &peer.name, stream).await {
            Some(stream) => mosix_holder::receive_page_stream(host, stamp, &peer, stream, is_urgent).await,
            None => Ok(()),
        },
        Opening::Tunnel { stamp } => mosix_holder::connect_tunnel(host, stamp, &peer, stream).await,
        opening @ (Opening::Record | Opening::Pair | Opening::Affinities(_)) => {
            forward_to_daemon(&host.node, stream, peer, Some(opening)).await
        }
        Opening::Bandwidth => mosix_protocol::bandwidth::answer(stream).await,
    }
}

/// Forwards a stream to `mosixd`. If that is not running, the stream is closed, as if the node were down. Only a numbered
/// stream has an `opening`.
async fn forward_to_daemon(node: &Node, mut stream: Stream, PeerName { name, id }: PeerName, opening: Option<Opening>) -> Result<()> {
    if !node.scheduler.is_connected() {
        return Ok(());
    }
    let mut other = UnixStream::connect(node.scheduler.socket()).await.context("mosixd does not take a connection")?;
    let protocol = if opening.is_some() { frame::PROTOCOL_VERSION } else { frame::UNNUMBERED };
    frame::write_json(&mut other, &Introduction { name, id, protocol }).await?;
    if let Some(opening) = opening {
        frame::write_frame(&mut other, &opening).await?;
    }
    // Errors need no handling: both sides see the connection close.
    let _ = copy_bidirectional(&mut stream, &mut other).await;
    Ok(())
}

/// Answers a node that wants to join.
async fn answer_join(node: &Node, joining: Joining) -> Result<()> {
    let member = node.door.answer(joining, node.config.connect_timeout()).await?;
    tracing::info!(name = member.name, address = %member.address, "node has joined with a token");
    node.scheduler.tell(FromShim::Members);
    Ok(())
}
