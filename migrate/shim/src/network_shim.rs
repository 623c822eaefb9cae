//! One dedicated shim steers the packets of all groups of this home that have sockets, so that a crash of any other shim, including the node's, breaks no
//! connection.
//!
//! Deputies send it orders over a socket ([`mosix_home::serve_network`]). The node's shim listens on that socket, and starts this shim when the first deputy
//! connects. While both run, later deputies reach it through the same socket. If the node's shim is replaced, the new one starts another network shim, and this
//! one exits with its last group.

use std::fs::{DirBuilder, File};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_config::Config;
use mosix_holder::Host;
use mosix_home::Home;
use mosix_protocol::local::{Hello, sessions_dir};
use mosix_runtime::programs::Programs;
use mosix_runtime::routes::{self, Routes};
use mosix_runtime::{Node, predecessors, sys};
use mosix_wire::cluster::Identity;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{FlockOperation, flock};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_local};

use crate::control::Control;
use crate::launch::{self, Inherited, READY, Start};
use crate::{members, shutdown};

/// Delay after a failed start.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which the shim checks whether it still has groups.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time to wait for another group before exiting.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Listens for deputies, and starts a network shim on demand to serve them.
///
/// # Errors
/// The state directory cannot be written.
pub(crate) fn listen(node: &Rc<Node>) -> Result<()> {
    let dir = sessions_dir(&node.config.state_dir);
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let path = mosix_home::network_socket(&node.config.state_dir);
    // Remove the previous shim's socket; its established connections are unaffected.
    let _ = std::fs::remove_file(&path);
    let listener = StdUnixListener::bind(&path).with_context(|| format!("cannot create the socket {}", path.display()))?;
    listener.set_nonblocking(true)?;
    let listener = sys::watch(File::from(OwnedFd::from(listener)))?;
    let node = node.clone();
    spawn_local(async move {
        loop {
            // Clients wait in the listen backlog until the network shim is up.
            match listener.readable().await {
                Ok(mut ready) => ready.clear_ready(),
                Err(error) => return tracing::error!("cannot move network connections: {error}"),
            }
            // The previous network shim may have accepted all of them.
            if !has_pending_connection(listener.get_ref()) {
                continue;
            }
            let started = async { launch::serve_networks(&node, listener.get_ref().try_clone()?.into()).await };
            if let Err(error) = started.await {
                tracing::error!("network connections cannot be moved: {error:#}");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    });
    Ok(())
}

/// Whether a connection is waiting to be accepted.
fn has_pending_connection(listener: &File) -> bool {
    let mut wanted = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
    // If polling fails, start a shim anyway and let it find out.
    poll(&mut wanted, PollTimeout::ZERO).map_or(true, |ready| ready > 0)
}

/// State of the trusted links according to the network shim; empty if none is running.
pub(crate) async fn lanes(node: &Node) -> Vec<mosix_home::Link> {
    match SteeringLock::acquire(&node.config.state_dir) {
        Ok(SteeringLock { is_alone: false, .. }) => mosix_home::lanes(node).await.unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Serves deputies until none needs this shim.
pub(crate) async fn run(config: Config, identity: Identity, inherited: Inherited) -> Result<()> {
    let Inherited { start: Start { edition, programs, precopy, .. }, parent, output } = inherited;
    let parent_pid = parent_id();
    let steering = SteeringLock::acquire(&config.state_dir)?;
    // Through this entry `mosixd` finds the shim, and the node's shim finds its leftovers.
    let (routes, _unused_listener) = Routes::bind(sessions_dir(&config.state_dir))?;
    let predecessors = predecessors::find(&config.state_dir);
    let is_alone = steering.is_alone && predecessors.is_empty();
    let programs = Programs::inherited(programs, &config.state_dir)?;
    let mut node = Node::new((config, edition.clone(), programs), identity, predecessors, precopy)?;
    (node.routes, node.steers_alone) = (Some(routes), is_alone);
    let node = Rc::new(node);
    let host = Rc::new(Host::new(Rc::new(Home::new(&node))));
    let (commands, orders) = mpsc::unbounded_channel();
    let pid = std::process::id() as i32;
    let hello = Hello { is_for_network: true, ..Hello::beside_the_nodes(pid, edition) };
    let control = Control::bind(&node.config.state_dir, hello, commands)?;
    let path = control.path.clone();
    spawn_local(control.serve(host.clone()));
    spawn_local(members::watch(node.clone()));
    let serving = mosix_home::serve_network(&host.home, listener(output)?);
    // The parent may have exited.
    let _ = UnixStream::from_std(parent)?.write_all(READY).await;
    shutdown::until(&host, until_unneeded(&host, parent_pid, serving), orders, || node.is_retired.set(true)).await?;
    routes::remove(&node.config.state_dir, pid);
    shutdown::close_control(&path).await;
    Ok(())
}

fn listener(inherited: OwnedFd) -> Result<UnixListener> {
    let listener = StdUnixListener::from(inherited);
    listener.set_nonblocking(true)?;
    Ok(UnixListener::from_std(listener)?)
}

/// Resolves when the shim has no group and expects none: it has been idle for [`IDLE_TIMEOUT`], it is retired, or the node's shim has exited.
async fn until_unneeded(host: &Host, parent: u32, serving: JoinHandle<()>) {
    let mut since = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if shutdown::is_needed(host) {
            since = Instant::now();
        } else if parent_id() != parent || host.node.is_retired.get() || since.elapsed() >= IDLE_TIMEOUT {
            return serving.abort();
        }
    }
}

/// Shared lock held by every process that steers packets. While another process holds it, existing reservations are not leftovers of a crash.
struct SteeringLock {
    _lock: File,
    is_alone: bool,
}

impl SteeringLock {
    fn acquire(state_dir: &Path) -> Result<Self> {
        let path = sessions_dir(state_dir).join("network.lock");
        let open = || File::options().create(true).truncate(false).write(true).open(&path);
        let lock = open().with_context(|| format!("cannot open {}", path.display()))?;
        let is_alone = flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok();
        flock(&lock, FlockOperation::LockShared)?;
        Ok(Self { _lock: lock, is_alone })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_lock_holder_is_not_alone() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(sessions_dir(dir.path())).unwrap();
        let first = SteeringLock::acquire(dir.path()).unwrap();
        assert!(first.is_alone && !SteeringLock::acquire(dir.path()).unwrap().is_alone);
        drop(first);
        assert!(SteeringLock::acquire(dir.path()).unwrap().is_alone);
    }
}
