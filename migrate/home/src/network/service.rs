//! What deputies have the shim for network connections do for the sockets of their groups: JSON lines by a Unix socket, one connection for each group. A deputy of an older shim
//! may talk to a newer one.

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_engine::commit::MigrationId;
use mosix_link::local::{Receiver, send, sessions_dir};
use mosix_network::IdentitySpec;
use mosix_node::Node;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

use super::tunnels::{Doors, Tunnels};
use crate::Home;

/// After an error of accept(2), e.g. out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// To the shim for network connections, which answers each before it takes the next.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Order {
    /// What must the next holder know? [`Reply::Identity`] is the answer.
    Identity,
    /// See [`Tunnels::connect`].
    Connect { target: String, stamp: MigrationId },
    /// See [`Tunnels::keep_new`].
    KeepNew,
    /// See [`Tunnels::hold`]. [`Reply::Mark`] is the answer.
    Hold,
    /// See [`Tunnels::arrived`].
    Arrived,
    /// See [`Tunnels::stayed`].
    Stayed,
    /// See [`Doors::close`].
    Close { pids: Vec<i32> },
    /// See [`Doors::shut`].
    Shut { pids: Vec<i32> },
    /// See [`Tunnels::finish`].
    Finish,
    /// Not about a group, and alone: see [`Holders::vouch`](super::Holders::vouch). [`Reply::Done`] is the answer; the connection closes when it is no longer true.
    Vouch { stamp: MigrationId, holder: String },
    /// Not about a group, and alone: where do packets pass the kernel alone? [`Reply::Lanes`] is the answer.
    Lanes,
}

/// From the shim for network connections.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Reply {
    Identity(IdentitySpec),
    Mark {
        mark: u32,
    },
    /// The trusted links by member, with what is known of them.
    Lanes {
        links: Vec<Link>,
    },
    Done,
    Failed {
        why: String,
    },
}

/// A trusted link: the member, and whether packets pass the kernel alone, or why not; `None` if that is not known yet.
pub type Link = (String, Option<Result<(), String>>);

/// The newest shim with the port has this one served.
pub fn socket(state_dir: &Path) -> PathBuf {
    sessions_dir(state_dir).join("network.sock")
}

/// Serves deputies that connect from now on, until the task is aborted. Who connects later is for the next shim.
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

/// Serves the deputy of one group, as long as that needs it.
async fn serve(home: Rc<Home>, needed: Rc<()>, stream: UnixStream) {
    if let Err(error) = obey(&home, needed, stream).await {
        tracing::debug!("the network of a group: {error:#}");
    }
}

async fn obey(home: &Rc<Home>, needed: Rc<()>, stream: UnixStream) -> Result<()> {
    let (reader, mut writer) = stream.into_split();
    let mut orders = Receiver::new(reader);
    let mut order = match orders.next().await? {
        Order::Vouch { stamp, holder } => return home.holders.vouch(stamp, &holder, orders, writer).await,
        Order::Lanes => return Ok(send(&mut writer, &Reply::Lanes { links: lanes(&home.node) }).await?),
        order => order,
    };
    let mut tunnels = match Tunnels::open(&home.node).await {
        Ok(tunnels) => tunnels,
        Err(error) => return Ok(send(&mut writer, &Reply::Failed { why: format!("{error:#}") }).await?),
    };
    loop {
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
            Order::Close { pids } => guard(tunnels.doors(), move |doors| doors.close(&pids)).await,
            Order::Shut { pids } => guard(tunnels.doors(), move |doors| doors.shut(&pids)).await,
            Order::Finish => {
                tunnels.finish(needed);
                return Ok(send(&mut writer, &Reply::Done).await?);
            }
            Order::Vouch { .. } | Order::Lanes => Reply::Failed { why: "this connection is for one group".to_owned() },
        };
        send(&mut writer, &reply).await?;
        order = orders.next().await?;
    }
}

/// What this shim knows of trusted links.
pub(super) fn lanes(node: &Node) -> Vec<Link> {
    node.links.all().into_iter().map(|(member, trust)| (member, trust.lanes())).collect()
}

/// Looking at sockets blocks.
async fn guard(doors: Doors, act: impl FnOnce(&Doors) -> Result<()> + Send + 'static) -> Reply {
    match spawn_blocking(move || act(&doors)).await.map_err(anyhow::Error::from).flatten() {
        Ok(()) => Reply::Done,
        Err(error) => Reply::Failed { why: format!("{error:#}") },
    }
}
