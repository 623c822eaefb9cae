//! The network of a group that is, or is about to be, remote, as its deputy uses it.
//!
//! One process per node, the network shim, steers packets, because assigning a packet to its group takes a table of all groups. It owns the
//! [`tunnels`] of all groups, and each deputy controls it through its own connection ([`service`]). If it ends, groups with sockets end, too.

mod service;
mod tunnels;
pub(crate) mod users;

use std::time::Duration;

use anyhow::{Context, Result, bail};
use mosix_commit::MigrationId;
use mosix_network::IdentitySpec;
use mosix_protocol::local::{MoveError, Receiver, send};
use mosix_runtime::Node;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
pub use service::{Link, serve_all, socket};
use service::{Order, Reply};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
pub(crate) use tunnels::silence;
pub use tunnels::{Holders, steering};

use crate::Event;

/// Time for the network shim to answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// One group's connection to the network shim. When it is dropped, the group's packets are no longer diverted.
pub(super) struct Network {
    orders: Orders,
    identity: IdentitySpec,
}

/// Queue of orders, each with the sender for its reply.
type Orders = mpsc::UnboundedSender<(Order, oneshot::Sender<Reply>)>;

impl Network {
    /// Sets up everything that home needs; no packet is diverted yet. [`Event::NetworkLost`] reports the loss of the network shim.
    pub(super) async fn open(node: &Node, events: mpsc::Sender<Event>) -> Result<Self> {
        let stream = connect(node).await?;
        let (orders, queue) = mpsc::unbounded_channel();
        spawn_local(forward_orders(stream, queue, events));
        let identity = identity(&orders).await?;
        Ok(Self { orders, identity })
    }

    /// Refreshes the identity, since home's addresses may have changed.
    pub(super) async fn refresh_identity(&mut self) -> Result<()> {
        self.identity = identity(&self.orders).await?;
        Ok(())
    }

    /// Home's network identity, for the next holder.
    pub(super) fn identity(&self) -> IdentitySpec {
        self.identity.clone()
    }

    /// Access for the thread that dumps the body.
    pub(super) fn gate(&self) -> PacketGate {
        PacketGate(self.orders.downgrade())
    }

    /// Opens a tunnel to the next holder; it carries nothing yet.
    pub(super) fn connect(&self, target: String, stamp: MigrationId) {
        // The reply is not awaited: orders are executed in sequence.
        let _ = self.orders.send((Order::Connect { target, stamp }, oneshot::channel().0));
    }

    /// The holder is about to dump the group, which is impossible during a TCP handshake: from now on new connections wait here.
    pub(super) async fn keep_new(&self) {
        let _ = ask(&self.orders, Order::KeepNew).await;
    }

    /// From now on all packets for the group wait here. Returns the mark by which the holder recognises that all earlier packets have arrived; 0 if
    /// there were none.
    pub(super) async fn hold(&self) -> u32 {
        match ask(&self.orders, Order::Hold).await {
            Ok(Reply::Mark { mark }) => mark,
            _ => 0,
        }
    }

    /// The next holder has the group. Packets that the former holder still sends are discarded.
    pub(super) async fn arrived(&self) {
        let _ = ask(&self.orders, Order::Arrived).await;
    }

    /// The group continues on its present node.
    pub(super) async fn stayed(&self) {
        let _ = ask(&self.orders, Order::Stayed).await;
    }

    /// The group has ended. Returns when its ports are free; its connections finish the TCP close later.
    pub(super) async fn finish(self) {
        let _ = ask(&self.orders, Order::Finish).await;
    }
}

async fn connect(node: &Node) -> Result<UnixStream> {
    let connected = UnixStream::connect(socket(&node.config.state_dir)).await;
    connected.context(MoveError::transient("the mosix-shim that carries network connections does not run; try again in a moment"))
}

/// Confirms to another node that `holder` has a group of this home, and keeps `stream` open as long as that is true. See [`Holders::vouch`].
///
/// # Errors
/// The network shim cannot be reached, or the confirmation cannot be written to `stream`.
pub async fn vouch(node: &Node, stamp: MigrationId, holder: String, mut stream: Stream) -> Result<()> {
    let (reader, mut writer) = connect(node).await?.into_split();
    send(&mut writer, &Order::Vouch { stamp, holder }).await?;
    let mut answers = Receiver::new(reader);
    if matches!(answers.next().await, Ok(Reply::Done)) {
        frame::write_frame(&mut stream, &true).await?;
        tokio::select! {
            _ = answers.next::<Reply>() => {}
            _ = stream.read_u8() => {}
        }
    }
    Ok(())
}

/// Asks the network shim for the fast-lane state of the trusted links.
///
/// # Errors
/// The network shim cannot be reached, does not answer in time, or sends an unexpected reply.
pub async fn lanes(node: &Node) -> Result<Vec<Link>> {
    let (reader, mut writer) = connect(node).await?.into_split();
    send(&mut writer, &Order::Lanes).await?;
    match tokio::time::timeout(REPLY_TIMEOUT, Receiver::new(reader).next()).await?? {
        Reply::Lanes { links } => Ok(links),
        other => bail!("the mosix-shim that carries network connections unexpectedly answered {other:?}"),
    }
}

async fn identity(orders: &Orders) -> Result<IdentitySpec> {
    match ask(orders, Order::Identity).await? {
        Reply::Identity(identity) => Ok(identity),
        other => bail!("the mosix-shim that carries network connections unexpectedly answered {other:?}"),
    }
}

/// Sends an order and waits for its reply.
async fn ask(orders: &Orders, order: Order) -> Result<Reply> {
    let (reply, answer) = oneshot::channel();
    let _ = orders.send((order, reply));
    done(answer.await)
}

fn done(answer: Result<Reply, oneshot::error::RecvError>) -> Result<Reply> {
    match answer.context("the mosix-shim that carries network connections has ended")? {
        Reply::Failed { error } => bail!(error),
        reply => Ok(reply),
    }
}

/// Forwards orders and replies until the deputy no longer needs the network.
async fn forward_orders(
    stream: UnixStream,
    mut queue: mpsc::UnboundedReceiver<(Order, oneshot::Sender<Reply>)>,
    events: mpsc::Sender<Event>,
) {
    let (reader, mut writer) = stream.into_split();
    let mut replies = Receiver::new(reader);
    loop {
        let (order, reply) = tokio::select! {
            order = queue.recv() => match order {
                Some(order) => order,
                None => return,
            },
            // The network shim sends nothing unsolicited, so it has ended.
            _ = replies.next::<Reply>() => break,
        };
        let is_last = matches!(order, Order::Finish);
        let asking = async {
            send(&mut writer, &order).await?;
            replies.next().await
        };
        match tokio::time::timeout(REPLY_TIMEOUT, asking).await {
            Ok(Ok(answer)) => drop(reply.send(answer)),
            _ => break,
        }
        if is_last {
            return;
        }
    }
    drop(queue);
    let _ = events.send(Event::NetworkLost).await;
}

/// Controls which packets reach a body that is about to be dumped.
#[derive(Clone)]
pub(crate) struct PacketGate(mpsc::WeakUnboundedSender<(Order, oneshot::Sender<Reply>)>);

impl PacketGate {
    /// Called while the processes still run. From now on new connections wait for the copy. Returns when all connections that had begun are
    /// accepted, because a half-open connection cannot be migrated.
    pub(crate) fn close(&self, pids: &[i32]) -> Result<()> {
        self.order(Order::Close { pids: pids.to_vec() })
    }

    /// Called when all threads are stopped and nothing has been dumped: from now on all packets wait.
    pub(crate) fn shut(&self, pids: &[i32]) -> Result<()> {
        self.order(Order::Shut { pids: pids.to_vec() })
    }

    fn order(&self, order: Order) -> Result<()> {
        let orders = self.0.upgrade().context("the move was aborted")?;
        let (reply, answer) = oneshot::channel();
        let _ = orders.send((order, reply));
        drop(orders);
        done(answer.blocking_recv()).map(drop)
    }
}

/// This node's name resolution files.
pub(super) fn names() -> Vec<(String, Vec<u8>)> {
    /// Longer files are not sent.
    const MAX_BYTES: usize = 64 << 10;
    let read = |path: &str| Some((path.to_owned(), std::fs::read(path).ok().filter(|contents| contents.len() <= MAX_BYTES)?));
    ["/etc/resolv.conf", "/etc/hosts"].into_iter().filter_map(read).collect()
}
