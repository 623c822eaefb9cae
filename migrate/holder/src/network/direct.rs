//! Direct connections: they carry packets between a guest and a busy peer without the detour through home. The peer is a process of another
//! member of the cluster, or another guest of the same home.
//!
//! The holder opens them ([`Dialer`]), since it sees the guest's traffic. The other node serves them ([`serve`]) after home has confirmed
//! that the guest runs at that holder. Home withdraws this confirmation as soon as it is no longer true, so a former holder has no direct
//! connection, even with stale state. When a direct connection ends, for whatever reason, packets go through home again, and the guest's own
//! connections continue.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use mosix_api::stored::cluster::Member;
use mosix_commit::MigrationId;
use mosix_network::{Identity, Peer, Place, Role, Trust};
use mosix_protocol::peer::{Opening, Whom};
use mosix_runtime::Node;
use mosix_runtime::deferred_drop::Shared;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::AsyncReadExt as _;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking, spawn_local};

use crate::Host;

/// Opens direct connections for a guest as long as this exists.
pub(crate) struct Dialer(JoinHandle<()>);

impl Dialer {
    /// Starts when the guest runs here. `None` if its home is this node, or if direct connections are disabled here.
    pub(crate) fn start(node: &Rc<Node>, identity: Shared<Identity>, home: String, stamp: MigrationId) -> Option<Self> {
        if !node.config.moving.direct || home == node.identity.name() {
            return None;
        }
        let members = node.identity.members();
        let others = members.iter().filter(|member| member.name != home).flat_map(Member::addresses);
        identity.allow_bypasses(members.get(&home)?.addresses(), others);
        Some(Self(spawn_local(dial(node.clone(), identity, home, stamp))))
    }
}

impl Drop for Dialer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn dial(node: Rc<Node>, identity: Shared<Identity>, home: String, stamp: MigrationId) {
    // All connections end with this task.
    let mut connections = JoinSet::new();
    loop {
        let peer = tokio::select! {
            peer = identity.next_peer() => peer,
            Some(_) = connections.join_next() => continue,
        };
        let (member, to) = match &peer {
            Peer::Member { home, member } => {
                (node.identity.members().at(*member).map(|member| member.name.clone()), Whom::Node { home: *home, own: *member })
            }
            Peer::Guest(place) => (Some(place.node.clone()), Whom::Guest(MigrationId { group: place.group, epoch: place.epoch })),
        };
        let Some(member) = member else { continue };
        let (node, identity, opening) = (node.clone(), identity.clone(), Opening::Direct { stamp, home: home.clone(), to });
        connections.spawn_local(async move {
            let why = match node.ask(&member, &opening).await {
                Ok(stream) => format!("{:?}", identity.bypass(peer, stream, Role::Caller, node.links.to(&member)).await),
                Err(error) => format!("{error:#}"),
            };
            tracing::debug!(group = stamp.group, "a direct way to {member} has ended: {why}");
        });
    }
}

/// Serves a direct connection that `holder` wants for a guest of `home`, either to this node or to a guest here. Returns when it has ended,
/// or was handed to that guest's task.
pub async fn serve(host: &Rc<Host>, stream: Stream, holder: String, home: String, stamp: MigrationId, to: Whom) {
    let node = &host.node;
    let served = async {
        if home == node.identity.name() {
            bail!("this node is the guest's home");
        }
        let confirmation = node.ask(&home, &Opening::Vouch { stamp, holder: holder.clone() }).await?;
        let caller = Caller {
            place: Place { node: holder.clone(), group: stamp.group, epoch: stamp.epoch },
            stream,
            trust: node.links.to(&holder),
            confirmation,
        };
        match to {
            Whom::Guest(guest) => introduce(host, &home, guest, caller).await,
            Whom::Node { home: from, own } => serve_node(node, &home, (from, own), caller).await,
        }
    };
    if let Err(error) = served.await {
        tracing::debug!(group = stamp.group, "no direct way for {holder}: {error:#}");
    }
}

/// A guest on another node that has a direct connection to here.
pub struct Caller {
    place: Place,
    stream: Stream,
    trust: Arc<Trust>,
    /// Home's confirmation that the guest runs there; valid as long as this stream is open.
    confirmation: Stream,
}

impl Caller {
    /// Accepts the connection and runs `work` with its stream while home's confirmation is valid.
    async fn serve<T: std::fmt::Debug>(mut self, work: impl AsyncFnOnce(Stream) -> T) {
        if frame::write_frame(&mut self.stream, &true).await.is_err() {
            return;
        }
        let why = tokio::select! {
            ended = work(self.stream) => format!("{ended:?}"),
            _ = self.confirmation.read_u8() => "the guest's home reports that the guest is not on that node".to_owned(),
        };
        tracing::debug!(group = self.place.group, "a direct way from {} has ended: {why}", self.place.node);
    }

    /// Connects the caller to a local guest of the same home.
    pub(crate) async fn meet(self, identity: Shared<Identity>) {
        let (peer, trust) = (Peer::Guest(self.place.clone()), self.trust.clone());
        self.serve(async |stream| identity.bypass(peer, stream, Role::Called, trust).await).await;
    }
}

async fn introduce(host: &Host, home: &str, guest: MigrationId, caller: Caller) -> Result<()> {
    let events = {
        let guests = host.guests.borrow();
        let found = guests.get(&guest.group).filter(|found| found.stamp == guest && found.info.borrow().home == home);
        found.context("the peer guest is not on this node")?.events.clone()
    };
    let _ = events.send(crate::Event::Caller(Box::new(caller))).await;
    Ok(())
}

async fn serve_node(node: &Rc<Node>, home: &str, (from, own): (IpAddr, IpAddr), caller: Caller) -> Result<()> {
    let has = |name: &str, address| node.identity.members().get(name).is_some_and(|member| member.addresses().any(|own| own == address));
    // A peer that is accepted as this home can send packets to this node from the address `from`.
    if !has(home, from) || !has(node.identity.name(), own) {
        bail!("the list of members does not have {from} as an address of {home} and {own} as one of this node");
    }
    let steering = mosix_home::steering(node).await?;
    let shared = steering.clone();
    let shortcut = spawn_blocking(move || shared.shorten(from, own)).await??;
    let shortcut = shortcut.with_context(|| format!("packets of {home} arrive by a route on which they cannot be replaced"))?;
    let trust = caller.trust.clone();
    caller.serve(async |stream| shortcut.relay(stream, trust).await).await;
    // The kernel takes long to remove a network device.
    spawn_blocking(move || drop(shortcut)).await?;
    Ok(())
}
