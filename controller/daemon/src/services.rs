//! What `mosixd` does as long as it lives: it measures, gossips, decides, and answers other nodes about all that.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context, Result, bail};
use mosix_policy::NodeId;
use mosix_protocol::local::Introduction;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_protocol::unnumbered::{MAX_PURPOSE_BYTES, Purpose};
use mosix_scheduler::{advance, balance, bursts, gossip, measure, speed, trips, writes};
use mosix_wire::frame;
use mosix_wire::tls::PeerName;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::task::{spawn_blocking, spawn_local};

use crate::daemon::Daemon;
use crate::page::Page;
use crate::{checkpoints, control, http, membership, metrics, pairs, rules};

/// Begins with all of it.
///
/// # Errors
/// The port is somebody else's, or the node is no member.
pub(crate) async fn start(daemon: &Rc<Daemon>, incoming: UnixListener) -> Result<()> {
    daemon.scheduler.set_release(mosix_api::release!());
    let socket = Rc::new(gossip::bind(&daemon.scheduler).await?);
    let mode = measure::mode(&daemon.node.config.measuring);
    let mut probe = spawn_blocking(move || mosix_probe::open_with(mode)).await?;
    if let Some(overlays) = probe.take_overlays().filter(|_| daemon.node.config.measuring.overlays) {
        spawn_local(daemon.usage.clone().show(overlays, daemon.scheduler.clone(), daemon.shims.clone()));
    }
    if let Some(events) = bursts::is_wanted(&daemon.node.config).then(|| probe.take_program_events()).flatten() {
        let rules = daemon.rules.clone();
        spawn_local(told(
            "placing bursts",
            bursts::run(daemon.scheduler.clone(), events, move |pid| rules::of_new_program(&rules, pid, None)),
        ));
    }
    let (rules, saved) = (daemon.rules.clone(), daemon.checkpoints.clone());
    spawn_local(measure::run(daemon.scheduler.clone(), probe, move || {
        rules::take_sample(&rules);
        checkpoints::take_sample(&saved);
    }));
    spawn_local(told("sending gossip", gossip::send(daemon.scheduler.clone(), socket.clone())));
    spawn_local(told("receiving gossip", gossip::receive(daemon.scheduler.clone(), socket)));
    spawn_local(told("distributing the member list", membership::spread(daemon.membership.clone())));
    spawn_local(crate::keys::follow(daemon.membership.clone()));
    spawn_local(daemon.lending.clone().run());
    spawn_local(balance::run(daemon.scheduler.clone()));
    spawn_local(speed::run(daemon.scheduler.clone()));
    spawn_local(writes::run(daemon.scheduler.clone()));
    spawn_local(trips::run(daemon.scheduler.clone()));
    rules::start(&daemon.rules);
    spawn_local(checkpoints::run(daemon.checkpoints.clone()));
    spawn_local(daemon.memory.clone().run());
    spawn_local(daemon.memory.clone().watch_shortage());
    spawn_local(answer(daemon.clone(), incoming));
    Ok(())
}

/// A service that ends only by an error.
pub(crate) async fn told<E: Display>(what: &str, service: impl Future<Output = Result<(), E>>) {
    if let Err(error) = service.await {
        tracing::error!("{what} has ended: {error:#}");
    }
}

/// Answers programs and browsers on this machine.
///
/// # Errors
/// The port is somebody else's.
pub(crate) async fn answer_http(daemon: Rc<Daemon>, address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address).await.with_context(|| format!("metrics.listen: cannot listen on {address}"))?;
    let page = daemon.node.config.metrics.page.then(|| Rc::new(Page::new(daemon.clone())));
    let answer = move |request: http::Request| {
        let (daemon, page) = (daemon.clone(), page.clone());
        async move {
            match page {
                _ if request.path == "/metrics" => metrics::response(&daemon),
                Some(page) => page.answer(&request).await,
                None => http::Response::refusal("404 Not Found", "Ask for GET /metrics"),
            }
        }
    };
    http::listen(&listener, answer).await
}

/// Makes the socket at which shims pass on connections of other nodes.
///
/// # Errors
/// The state folder cannot be written.
pub(crate) fn listen(path: &Path) -> Result<UnixListener> {
    // Of the mosixd before.
    let _ = std::fs::remove_file(path);
    UnixListener::bind(path).with_context(|| format!("cannot create the socket {}", path.display()))
}

async fn answer(daemon: Rc<Daemon>, incoming: UnixListener) {
    loop {
        let stream = mosix_protocol::streams::accept(&incoming).await;
        let daemon = daemon.clone();
        spawn_local(async move {
            if let Err(error) = answer_one(&daemon, stream).await {
                tracing::warn!("{error:#}");
            }
        });
    }
}

async fn answer_one(daemon: &Rc<Daemon>, mut stream: UnixStream) -> Result<()> {
    let Introduction { name, id, protocol } = frame::read_json(&mut stream, MAX_MESSAGE_BYTES).await?;
    let peer = PeerName { name, id };
    match protocol {
        frame::PROTOCOL_VERSION => answer_numbered(daemon, &peer, stream).await,
        frame::UNNUMBERED => match frame::read_json(&mut stream, MAX_PURPOSE_BYTES).await? {
            Purpose::Membership(notice) => membership::hear(&daemon.membership, &peer, *notice, stream).await,
            Purpose::Checkpoint => checkpoints::take(&daemon.node, &peer, stream).await,
            Purpose::Jobs => control::answer_peer(daemon, &peer.name, stream).await,
        },
        other => bail!("{peer} and the mosix-shim with this node's port use protocol {other}, and mosixd another one"),
    }
}

async fn answer_numbered(daemon: &Daemon, peer: &PeerName, mut stream: UnixStream) -> Result<()> {
    match frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await? {
        Opening::Record => advance::answer(&daemon.scheduler, NodeId(peer.id), stream).await,
        Opening::Pair => pairs::answer(&daemon.pairs, peer, stream).await,
        Opening::Affinities(list) => {
            rules::hear(&daemon.rules, peer.id, list);
            frame::write_frame(&mut stream, &true).await?;
            Ok(stream.shutdown().await?)
        }
        _ => bail!("a connection of {peer} is not for mosixd"),
    }
}
