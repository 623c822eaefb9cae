//! Protocol between deputies and the network shim: JSON lines over a Unix socket, one connection per group. A deputy of an older shim may talk to a
//! newer network shim.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_network::IdentitySpec;
use mosix_protocol::local::MoveError;
use mosix_protocol::local::{Receiver, send, sessions_dir};
use mosix_runtime::Node;
use mosix_sys::job_namespace::JobNamespace;
use mosix_transfer::failure::classify;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

use super::tunnels::{PacketGate, Tunnels};
use crate::Home;

/// Pause after an error of accept(2), e.g. out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Request to the network shim, which answers each before it reads the next.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Order {
    /// Asks for home's network identity, for the next holder. Answered by [`Reply::Identity`].
    Identity,
    /// See [`Tunnels::connect`].
    Connect { target: String, stamp: MigrationId },
    /// See [`Tunnels::keep_new`].
    KeepNew,
    /// See [`Tunnels::hold`]. Answered by [`Reply::Mark`].
    Hold,
    /// See [`Tunnels::arrived`].
    Arrived,
    /// See [`Tunnels::stayed`].
    Stayed,
    /// See [`PacketGate::close`].
    Close { pids: Vec<i32> },
    /// See [`PacketGate::shut`].
    Shut { pids: Vec<i32> },
    /// See [`Tunnels::finish`].
    Finish,
    /// Sent on a connection of its own: see [`Holders::vouch`](super::Holders::vouch). Answered by [`Reply::Done`]; the connection closes when
    /// `holder` no longer has the group.
    Vouch { stamp: MigrationId, holder: String },
    /// Sent on a connection of its own: asks which links have fast lanes, on which the kernel forwards packets by itself. Answered by [`Reply::Lanes`].
    Lanes,
}

/// Reply of the network shim.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    Identity(IdentitySpec),
    Mark {
        mark: u32,
    },
    /// The trusted links, each with its fast-lane state.
    Lanes {
        links: Vec<Link>,
    },
    Done,
    Failed {
        error: MoveError,
    },
}

/// A trusted link: the member's name, and whether fast lanes (forwarding in the kernel) work on it, or why not; `None` if not known yet.
pub type Link = (String, Option<Result<(), String>>);

/// Path of the network shim's socket. The newest shim that owns the node port binds it, and starts the network shim on demand.
pub fn socket(state_dir: &Path) -> PathBuf {
    sessions_dir(state_dir).join("network.sock")
}

/// Accepts and serves deputies until the task is aborted. Later connections are left to the next network shim.
pub fn serve_all(home: &Rc<Home>, listener: UnixListener) -> JoinHandle<()> {
    let home = home.clone();
    spawn_local(async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => drop(spawn_local(serve(home.clone(), home.node.needed.clone(), stream))),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    })
}

/// Serves the deputy of one group until it disconnects.
async fn serve(home: Rc<Home>, needed: Rc<()>, stream: UnixStream) {
    if let Err(error) = execute_orders(&home, needed, stream).await {
        tracing::debug!("the network of a group: {error:#}");
    }
}

async fn execute_orders(home: &Rc<Home>, needed: Rc<()>, stream: UnixStream) -> Result<()> {
    let namespace = stream.peer_cred()?.pid().and_then(JobNamespace::of);
    let (reader, mut writer) = stream.into_split();
    let mut orders = Receiver::new(reader);
    let mut order = match orders.next().await? {
        Order::Vouch { stamp, holder } => return home.holders.vouch(stamp, &holder, orders, writer).await,
        Order::Lanes => return Ok(send(&mut writer, &Reply::Lanes { links: lanes(&home.node) }).await?),
        order => order,
    };
    let mut tunnels = match Tunnels::open(&home.node).await {
        Ok(tunnels) => tunnels,
        Err(error) => return Ok(send(&mut writer, &Reply::Failed { error: classify(&error) }).await?),
    };
    loop {
        if let (Some(namespace), Order::Close { pids } | Order::Shut { pids }) = (&namespace, &mut order) {
            *pids = pids.iter().filter_map(|pid| namespace.outer(*pid)).collect();
        }
        let reply = match order {
            Order::Identity => Reply::Identity(tunnels.identity()),
            Order::Connect { target, stamp } => {
                tunnels.connect(&home.node, target, stamp);
                Reply::Done
            }
            Order::KeepNew => {
                tunnels.keep_new();
                Reply::Done
            }
            Order::Hold => Reply::Mark { mark: tunnels.hold().unwrap_or(0) },
            Order::Arrived => {
                tunnels.arrived(&home.holders);
                Reply::Done
            }
            Order::Stayed => {
                tunnels.stayed();
                Reply::Done
            }
            Order::Close { pids } => run_on_gate(tunnels.gate(), move |gate| gate.close(&pids)).await,
            Order::Shut { pids } => run_on_gate(tunnels.gate(), move |gate| gate.shut(&pids)).await,
            Order::Finish => {
                tunnels.finish(needed).await;
                return Ok(send(&mut writer, &Reply::Done).await?);
            }
            Order::Vouch { .. } | Order::Lanes => Reply::Failed { error: MoveError::failed("this connection is for one group") },
        };
        send(&mut writer, &reply).await?;
        order = orders.next().await?;
    }
}

/// Fast-lane state of the trusted links, as known to this shim.
pub(super) fn lanes(node: &Node) -> Vec<Link> {
    node.links.all().into_iter().map(|(member, trust)| (member, trust.lanes())).collect()
}

/// Runs a gate operation in a blocking thread, because inspecting sockets blocks.
async fn run_on_gate(gate: PacketGate, act: impl FnOnce(&PacketGate) -> Result<()> + Send + 'static) -> Reply {
    match spawn_blocking(move || act(&gate)).await.map_err(anyhow::Error::from).flatten() {
        Ok(()) => Reply::Done,
        Err(error) => Reply::Failed { error: classify(&error) },
    }
}
