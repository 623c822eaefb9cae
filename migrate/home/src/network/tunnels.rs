//! Home's end of the network of a group that is, or is about to be, remote. Runs in the network shim, which steers packets.
//!
//! The group's kernel sockets move with it, but its packets still arrive at home and are sent from home. `mosix_network` diverts them into
//! a device. Their frames travel to the holder through a *tunnel*, a separate TLS connection. During a move nobody reads the device, so
//! packets wait there and none is lost.
//!
//! Call order during a move:
//!
//! 1. [`Tunnels::open`] before the offer;
//! 2. [`Tunnels::connect`] when the target is ready;
//! 3. for the first move, [`PacketGate`] in the thread that dumps the body; for later moves, [`Tunnels::keep_new`] and [`Tunnels::hold`] when
//!    the holder announces its dump;
//! 4. [`Tunnels::arrived`] or [`Tunnels::stayed`].
//!
//! [`Tunnels::finish`] follows when the group has ended.

use std::cell::RefCell;
use std::ops::Deref;
use std::os::fd::{AsFd as _, AsRawFd, OwnedFd};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mosix_commit::MigrationId;
use mosix_eligibility::facts::{Flow, InetProtocol, Sockets};
use mosix_network::{Diversion, Gate, IdentitySpec, Options, Place, Protocol, Steering, Valve};
use mosix_protocol::local::MoveError;
use mosix_protocol::local::{Receiver, send};
use mosix_protocol::peer::Opening;
use mosix_protocol::streams::open;
use mosix_runtime::deferred_drop::Shared;
use mosix_runtime::{Node, sys, unread};
use nix::sys::socket::{SockaddrStorage, bind, getpeername, getsockname, setsockopt, sockopt};
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking, spawn_local};

use super::service::{Order, Reply};

/// Time for the group to accept connections that have begun; a running group needs almost none.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between checks for such connections.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Pause before a broken tunnel is opened again. If the holder is gone, the group's link reports that.
const RETRY: Duration = Duration::from_millis(200);
/// Time for a group that has ended to finish the TCP close of its connections; the holder's limit is shorter.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long the exit of a group waits for its holder to give up the ports.
const FREE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of other nodes with direct connections to one group.
const MAX_DIRECT_PEERS: usize = 256;

/// Network state of one group.
pub(super) struct Tunnels {
    diversion: Shared<SteeredDiversion>,
    /// Tunnels to the present holder and to the next one.
    present: Option<Tunnel>,
    next: Option<Tunnel>,
}

/// Diversion of the group's packets.
struct SteeredDiversion {
    diversion: Diversion,
    /// Dropped after the diversion. The last reference unloads the steering programs.
    _steering: Arc<Steering>,
}

impl Deref for SteeredDiversion {
    type Target = Diversion;

    fn deref(&self) -> &Diversion {
        &self.diversion
    }
}

impl Tunnels {
    /// Sets up everything that home needs; no packet is diverted yet.
    pub(super) async fn open(node: &Node) -> Result<Self> {
        let steering = steering(node).await?;
        let shared = steering.clone();
        let diversion = spawn_blocking(move || shared.divert()).await??;
        Ok(Self { diversion: Shared::new(SteeredDiversion { diversion, _steering: steering }), present: None, next: None })
    }

    /// Home's network identity, for the next holder.
    pub(super) fn identity(&self) -> IdentitySpec {
        self.diversion.identity()
    }

    /// Access for the thread that dumps the body.
    pub(super) fn gate(&self) -> PacketGate {
        PacketGate(self.diversion.downgrade())
    }

    /// Opens a tunnel to the next holder; it carries nothing yet.
    pub(super) fn connect(&mut self, node: &Rc<Node>, target: String, stamp: MigrationId) {
        let valve = Valve::new(false);
        let is_last = watch::Sender::new(false);
        let held = Rc::new(Held { by: target.clone(), stamp, ends: watch::Sender::new(()) });
        let task = spawn_local(run_tunnel(node.clone(), target, stamp, self.diversion.clone(), valve.clone(), is_last.subscribe()));
        self.next = Some(Tunnel { held, valve, is_last, task });
    }

    /// The holder is about to dump the group, which is impossible during a TCP handshake: from now on new connections wait here.
    pub(super) fn keep_new(&self) {
        if let Some(tunnel) = &self.present {
            tunnel.valve.keep_new();
        }
    }

    /// From now on all packets for the group wait here. Returns the mark by which the holder recognises that all earlier packets have
    /// arrived.
    pub(super) fn hold(&self) -> Option<u32> {
        self.present.as_ref().map(|tunnel| tunnel.valve.shut())
    }

    /// The next holder has the group. Packets that the former holder still sends are discarded.
    pub(super) fn arrived(&mut self, holders: &Holders) {
        self.present = self.next.take();
        if let Some(Tunnel { held, .. }) = &self.present {
            self.diversion.set_place(Place { node: held.by.clone(), group: held.stamp.group, epoch: held.stamp.epoch });
            holders.add(held);
        }
        self.resume();
    }

    /// The group continues on its present node.
    pub(super) fn stayed(&mut self) {
        self.next = None;
        self.resume();
    }

    /// The group has ended. Returns when its ports are free; its connections finish the TCP close in the background.
    pub(super) async fn finish(mut self, needed: Rc<()>) {
        self.next = None;
        let ports_freed = self.diversion.ports_freed();
        spawn_local(async move {
            let _needed = needed;
            if let Some(tunnel) = &mut self.present {
                tunnel.is_last.send_replace(true);
                // The holder has given up before this limit.
                let _ended = tokio::time::timeout(CLOSE_TIMEOUT, &mut tunnel.task).await;
            }
            // A holder without open connections just closes the tunnel, and dropping the diversion is slow.
            let _dropped_anyway = self.diversion.ended(&[]);
        });
        let _late = tokio::time::timeout(FREE_TIMEOUT, ports_freed).await;
    }

    fn resume(&self) {
        if let Some(tunnel) = &self.present {
            tunnel.valve.open();
        }
    }
}

/// Tunnel to one holder; closed when dropped.
struct Tunnel {
    held: Rc<Held>,
    valve: Valve,
    /// If set, a tunnel that ends is not opened again.
    is_last: watch::Sender<bool>,
    task: JoinHandle<()>,
}

/// Records that a node holds, or is about to hold, a group.
struct Held {
    by: String,
    stamp: MigrationId,
    /// The value never changes: receivers wait for the sender to be dropped.
    ends: watch::Sender<()>,
}

/// Current holders of the groups with network sockets.
#[derive(Default)]
pub struct Holders(RefCell<Vec<Weak<Held>>>);

impl Holders {
    fn add(&self, held: &Rc<Held>) {
        let mut all = self.0.borrow_mut();
        all.retain(|held| held.strong_count() > 0);
        all.push(Rc::downgrade(held));
    }

    /// Confirms that `holder` has a group of this home, and closes the connection when that is no longer true. If it cannot be confirmed, the
    /// connection closes at once without a reply, and packets go through home. That is also the case for groups that an earlier shim still has.
    pub(super) async fn vouch(&self, stamp: MigrationId, holder: &str, mut caller: Receiver, mut answers: OwnedWriteHalf) -> Result<()> {
        let found = self.0.borrow().iter().filter_map(Weak::upgrade).find(|held| held.stamp == stamp && held.by == holder);
        let Some(held) = found.filter(|held| held.ends.receiver_count() < MAX_DIRECT_PEERS) else { return Ok(()) };
        let mut ends = held.ends.subscribe();
        drop(held);
        send(&mut answers, &Reply::Done).await?;
        tokio::select! {
            _ = ends.changed() => {}
            _ = caller.next::<Order>() => {}
        }
        Ok(())
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns the steering programs, loading them if needed. They stay loaded while there is a reference.
///
/// # Errors
/// The programs cannot be loaded or attached on this node.
pub async fn steering(node: &Node) -> Result<Arc<Steering>> {
    let mut known = node.steering.lock().await;
    if let Some(steering) = known.upgrade() {
        return Ok(steering);
    }
    let options = Options { beside_another: !node.steers_alone, ..Options::default() };
    let started = spawn_blocking(move || Steering::start(&options)).await?;
    let steering = Arc::new(started.context("this node cannot carry the sockets of processes")?);
    *known = Arc::downgrade(&steering);
    Ok(steering)
}

/// Relays frames until this task is aborted; reconnects after a failure.
async fn run_tunnel(
    node: Rc<Node>,
    target: String,
    stamp: MigrationId,
    diversion: Shared<SteeredDiversion>,
    valve: Valve,
    mut is_last: watch::Receiver<bool>,
) {
    while !*is_last.borrow() {
        let why = match open(&node.tls, &target, node.config.connect_timeout(), &Opening::Tunnel { stamp }).await {
            Ok(stream) => match diversion.relay(stream, &valve, node.links.to(&target)).await {
                Ok(traffic) => format!("the tunnel was closed after {traffic:?}"),
                Err(error) => error.to_string(),
            },
            Err(error) => format!("{error:#}"),
        };
        tracing::debug!(group = stamp.group, "the tunnel to {target} ended: {why}");
        let _retry = tokio::time::timeout(RETRY, is_last.wait_for(|is_last| *is_last)).await;
    }
}

/// Controls which packets reach a body that is about to be dumped.
#[derive(Clone)]
pub(crate) struct PacketGate(std::sync::Weak<SteeredDiversion>);

impl PacketGate {
    /// Called while the processes still run. From now on new connections wait for the copy. Returns when all connections that had begun are
    /// accepted, because a half-open connection cannot be migrated.
    pub(super) fn close(&self, pids: &[i32]) -> Result<()> {
        let diversion = self.diversion()?;
        diversion.set_stubs(pids);
        Sockets::listening(pids)?.iter().try_for_each(|flow| diversion.add(&steered(flow)))?;
        diversion.switch(Gate::New)?;
        let started = Instant::now();
        while Sockets::of(pids)?.unsettled > 0 {
            if started.elapsed() > ACCEPT_TIMEOUT {
                bail!(MoveError::transient("the process has not accepted its pending connections, which cannot migrate; try again later"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Called when all threads are stopped and nothing has been dumped: from now on all packets wait.
    pub(super) fn shut(&self, pids: &[i32]) -> Result<()> {
        let diversion = self.diversion()?;
        let sockets = Sockets::of(pids)?;
        if sockets.unsettled > 0 {
            bail!(MoveError::transient("a client connected to the process while it was being frozen; try again"));
        }
        sockets.own.iter().try_for_each(|flow| diversion.add(&steered(flow)))?;
        sockets.beside.iter().try_for_each(|flow| diversion.except(&steered(flow)))?;
        diversion.switch(Gate::On)?;
        diversion.keep_unread(&unread::sockets(pids));
        Ok(())
    }

    fn diversion(&self) -> Result<Arc<SteeredDiversion>> {
        self.0.upgrade().context("the move was aborted")
    }
}

fn steered(flow: &Flow) -> mosix_network::Flow {
    let protocol = match flow.protocol {
        InetProtocol::Tcp => Protocol::Tcp,
        InetProtocol::Udp => Protocol::Udp,
    };
    mosix_network::Flow { protocol, local: flow.local, remote: flow.remote }
}

/// The copy of this frozen process runs. Closes its connections here without sending anything to the peers, which continue with the copy.
/// The ports stay bound, so that no other process gets them.
pub(crate) fn silence(pid: i32) {
    for fd in std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten() {
        let is_socket = std::fs::read_link(fd.path()).is_ok_and(|link| link.to_string_lossy().starts_with("socket:["));
        let Some(number) = fd.file_name().to_str().and_then(|name| name.parse().ok()).filter(|_| is_socket) else { continue };
        let silenced = mosix_sys::sys::fd_of(pid, number).and_then(|socket| silence_one(&socket));
        if let Err(error) = silenced {
            tracing::warn!(pid, number, "a connection that has moved is still open here: {error}");
        }
    }
}

fn silence_one(socket: &OwnedFd) -> std::io::Result<()> {
    let Ok(own) = getsockname::<SockaddrStorage>(socket.as_raw_fd()) else { return Ok(()) };
    if own.as_sockaddr_in().is_none() && own.as_sockaddr_in6().is_none() {
        return Ok(());
    }
    // Packets that are not diverted, such as those to link-local addresses, would otherwise be accepted here and never answered.
    sys::deafen(socket.as_fd())?;
    if getpeername::<SockaddrStorage>(socket.as_raw_fd()).is_err() {
        return Ok(());
    }
    // Only TCP has this option, and only TCP would notify the peer.
    if setsockopt(socket, sockopt::TcpRepair, &1).is_ok() {
        rustix::net::connect_unspec(socket)?;
        setsockopt(socket, sockopt::TcpRepair, &0)?;
        // This may fail for an accepted connection: its port is still held by the listener.
        let _ = bind(socket.as_raw_fd(), &own);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use super::*;

    #[test]
    fn silenced_sockets_accept_no_connections_or_datagrams() {
        let (listener, datagrams) = (TcpListener::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let (to, client) = (listener.local_addr().unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        for socket in [listener.as_fd(), datagrams.as_fd()] {
            silence_one(&socket.try_clone_to_owned().unwrap()).unwrap();
        }
        assert_eq!(TcpStream::connect_timeout(&to, Duration::from_millis(200)).unwrap_err().kind(), ErrorKind::TimedOut);
        client.send_to(b"anybody?", datagrams.local_addr().unwrap()).unwrap();
        datagrams.set_nonblocking(true).unwrap();
        assert_eq!(datagrams.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    }
}
