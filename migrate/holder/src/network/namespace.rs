//! A guest's network at its holder: a network namespace with home's addresses, and the tunnel that connects it with home.

use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_eligibility::facts::Sockets;
use mosix_network::{Identity, IdentitySpec, Trust, Valve};
use mosix_runtime::deferred_drop::Shared;
use mosix_runtime::{Node, unread};
use mosix_sys::fd_table;
use mosix_wire::tls::Stream;
use nix::sched::{CloneFlags, setns};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking, spawn_local};

use crate::network::direct::{Caller, Dialer};

/// Limit for packets in flight to arrive after home has shut its valve or direct connections were closed; normally they need far less.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_millis(500);
/// Limit for the guest to accept connections that have been established.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(500);
/// Limit for the TCP close of connections that the guest closed just before it was stopped.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(50);
/// Polling interval of both waits.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum number of direct connections from other guests to one guest.
const MAX_CALLERS: usize = 256;

/// The network of one guest.
pub(crate) struct Network {
    identity: Shared<Identity>,
    valve: Valve,
    relay: Option<JoinHandle<()>>,
    /// Opens direct connections to other nodes while the guest runs here.
    dialer: Option<Dialer>,
    /// Direct connections from other guests.
    callers: JoinSet<()>,
}

impl Network {
    /// Creates the network namespace. `cgroup` is the guest's cgroup; `has_lanes`: this node has trusted links.
    pub(crate) async fn make(spec: IdentitySpec, cgroup: PathBuf, has_lanes: bool) -> Result<Self> {
        let identity = spawn_blocking(move || Identity::make(&spec, &cgroup, has_lanes)).await??;
        Ok(Self { identity: Shared::new(identity), valve: Valve::new(true), relay: None, dialer: None, callers: JoinSet::new() })
    }

    /// Path of the network namespace, for the agent.
    pub(crate) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", fd_table::own(), self.identity.namespace().as_raw_fd())
    }

    /// Home has opened the tunnel, for the first time or again.
    pub(crate) fn connect(&mut self, stream: Stream, trust: Arc<Trust>) {
        self.disconnect();
        let (identity, valve) = (self.identity.clone(), self.valve.clone());
        self.relay = Some(spawn_local(async move {
            let ended = identity.relay(stream, &valve, trust).await;
            tracing::debug!("a tunnel from home ended: {ended:?}");
        }));
    }

    /// The guest runs: from now on packets may bypass home.
    pub(crate) fn begin(&mut self, node: &Rc<Node>, home: &str, stamp: MigrationId) {
        // After a hop that failed early the direct connections still exist.
        if !self.identity.allows_bypasses() {
            self.dialer = Dialer::start(node, self.identity.clone(), home.to_owned(), stamp);
        }
    }

    /// Accepts a direct connection from another guest of the same home.
    pub(crate) fn admit(&mut self, caller: Caller) {
        while self.callers.try_join_next().is_some() {}
        if self.callers.len() < MAX_CALLERS {
            self.callers.spawn_local(caller.meet(self.identity.clone()));
        }
    }

    /// Call this before the guest is stopped, while home holds back new connections. Resolves when all packets pass through home, the guest
    /// has accepted all established connections, and those that it has closed have finished the TCP close.
    ///
    /// # Errors
    /// The connections do not settle in time. CRIU cannot dump connections that have not been accepted, and peers of unfinished ones would
    /// miss the end of the data.
    pub(crate) fn settled(&self, pids: Vec<i32>) -> impl Future<Output = Result<(), String>> + 'static {
        let identity = self.identity.clone();
        async move {
            close_direct_connections(&identity).await;
            wait_until_settled(identity, pids, ACCEPT_TIMEOUT).await
        }
    }

    /// Waits again, for what the guest did between [`Self::settled`] and the stop.
    pub(crate) fn drained(&self, pids: Vec<i32>) -> impl Future<Output = Result<(), String>> + 'static {
        wait_until_settled(self.identity.clone(), pids, CLOSE_TIMEOUT)
    }

    /// Call this when the guest is stopped. Resolves when all packets that home sent before `mark` have arrived, and unread datagrams are
    /// on their way back to home, which delivers them to the guest at its next node.
    pub(crate) fn emptied(&self, mark: u32, pids: Vec<i32>) -> impl Future<Output = ()> + 'static {
        let (identity, valve) = (self.identity.clone(), self.valve.clone());
        async move {
            // On a link this slow, peers retransmit what did not arrive.
            let _late = tokio::time::timeout(IN_FLIGHT_TIMEOUT, valve.peer_shut(mark)).await;
            identity.return_unread(&unread::sockets(&pids), &valve);
        }
    }

    /// The guest has ended: keeps the namespace until its last output has reached the peers.
    pub(crate) async fn finish(self) {
        close_direct_connections(&self.identity).await;
        if let Err(error) = self.identity.finish(&self.valve).await {
            tracing::warn!("the connections of a guest that has ended are cut off: {error}");
        }
    }

    fn disconnect(&mut self) {
        if let Some(relay) = self.relay.take() {
            relay.abort();
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.disconnect();
    }
}

/// Routes all packets through home again. Those in flight on direct connections arrive, or are retransmitted.
async fn close_direct_connections(identity: &Identity) {
    let _late = tokio::time::timeout(IN_FLIGHT_TIMEOUT, identity.leave_bypasses()).await;
}

/// Waits until no connection is in a state that CRIU cannot dump.
async fn wait_until_settled(identity: Shared<Identity>, pids: Vec<i32>, limit: Duration) -> Result<(), String> {
    let poll = move || {
        let started = Instant::now();
        loop {
            let (unaccepted, leaving) = unsettled(&identity, &pids);
            if unaccepted + leaving == 0 {
                return Ok(());
            }
            if started.elapsed() > limit {
                return Err(if unaccepted > 0 {
                    "the process has not accepted its pending connections, which cannot migrate; try again later".to_owned()
                } else {
                    "a connection that the process has closed is still sending data; try again".to_owned()
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
    };
    spawn_blocking(poll).await.unwrap_or_else(|error| Err(error.to_string()))
}

/// Counts connections that are half open or not accepted yet, and connections that their process has closed but that still have data to
/// send. Enters the network namespace, so it needs its own thread.
fn unsettled(identity: &Identity, pids: &[i32]) -> (usize, usize) {
    let poll = || {
        setns(identity.namespace(), CloneFlags::CLONE_NEWNET).ok()?;
        let sockets = Sockets::of(pids).ok()?;
        Some((sockets.unsettled, sockets.leaving))
    };
    thread::scope(|scope| scope.spawn(poll).join().ok().flatten().unwrap_or_default())
}
