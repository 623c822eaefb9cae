//! One shim steers the packets of all groups of this home that have sockets, and does nothing else: a crash of another one, also of that with the port, costs no connection.
//!
//! Deputies give it orders by a socket ([`mosix_home::serve_network`]). The node's shim listens there, and starts this one when the first of them connects. If both live
//! the next deputies find it by the same socket; if the node's shim has been replaced, the new one starts another, and this one ends with its last group.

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
use mosix_home::Home;
use mosix_host::Host;
use mosix_link::local::{Hello, sessions_dir};
use mosix_node::routes::{self, Routes};
use mosix_node::{Node, predecessors, sys};
use mosix_wire::cluster::Identity;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::fs::{FlockOperation, flock};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_local};

use crate::control::Control;
use crate::launch::{self, Inherited, LISTENS, Start};
use crate::{members, shutdown};

/// After a start that failed.
const AGAIN: Duration = Duration::from_secs(1);
/// Between two looks whether there are groups.
const LOOK: Duration = Duration::from_millis(200);
/// For the next group.
const IDLE: Duration = Duration::from_secs(3);

/// Listens for deputies from now on, and has a shim serve them.
///
/// # Errors
/// The state folder cannot be written.
pub(crate) fn offer(node: &Rc<Node>) -> Result<()> {
    let dir = sessions_dir(&node.config.state_dir);
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
    let path = mosix_home::network_socket(&node.config.state_dir);
    // Of the one before, which keeps its connections.
    let _ = std::fs::remove_file(&path);
    let listener = StdUnixListener::bind(&path).with_context(|| format!("cannot make the socket {}", path.display()))?;
    listener.set_nonblocking(true)?;
    let listener = sys::watch(File::from(OwnedFd::from(listener)))?;
    let node = node.clone();
    spawn_local(async move {
        loop {
            // Whoever has connected waits there until it is up.
            match listener.readable().await {
                Ok(mut ready) => ready.clear_ready(),
                Err(error) => return tracing::error!("nobody can move network connections: {error}"),
            }
            // The last shim may have served them all.
            if !is_waited_for(listener.get_ref()) {
                continue;
            }
            let started = async { launch::serve_networks(&node, listener.get_ref().try_clone()?.into()).await };
            if let Err(error) = started.await {
                tracing::error!("network connections cannot be moved: {error:#}");
                tokio::time::sleep(AGAIN).await;
            }
        }
    });
    Ok(())
}

/// Somebody has connected and is not served yet.
fn is_waited_for(listener: &File) -> bool {
    let mut wanted = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
    // After an error a new shim finds out.
    poll(&mut wanted, PollTimeout::ZERO).map_or(true, |ready| ready > 0)
}

/// What is known of trusted links where packets are steered; nothing if nobody steers.
pub(crate) async fn lanes(node: &Node) -> Vec<mosix_home::Link> {
    match Steers::begin(&node.config.state_dir) {
        Ok(Steers { is_alone: false, .. }) => mosix_home::lanes(node).await.unwrap_or_default(),
        _ => Vec::new(),
    }
}

/// Serves deputies until none needs it.
pub(crate) async fn run(config: Config, identity: Identity, inherited: Inherited) -> Result<()> {
    let Inherited { start: Start { edition, precopy, .. }, parent, output } = inherited;
    let parent_pid = parent_id();
    let steers = Steers::begin(&config.state_dir)?;
    // By its name there `mosixd` finds it, and the node's shim what it leaves.
    let (routes, _nobody_calls) = Routes::bind(sessions_dir(&config.state_dir))?;
    let predecessors = predecessors::find(&config.state_dir);
    let is_alone = steers.is_alone && predecessors.is_empty();
    let mut node = Node::new((config, edition.clone()), identity, predecessors, precopy)?;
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
    // Whoever started this process may have ended.
    let _ = UnixStream::from_std(parent)?.write_all(LISTENS).await;
    shutdown::until(&host, until_unneeded(&host, parent_pid, serving), orders, || node.is_retired.set(true)).await?;
    routes::remove(&node.config.state_dir, pid);
    shutdown::leave_control(&path).await;
    Ok(())
}

fn listener(inherited: OwnedFd) -> Result<UnixListener> {
    let listener = StdUnixListener::from(inherited);
    listener.set_nonblocking(true)?;
    Ok(UnixListener::from_std(listener)?)
}

/// Resolves when there is no group, and either there was none for long or the node's shim has ended: then no other one comes.
async fn until_unneeded(host: &Host, parent: u32, serving: JoinHandle<()>) {
    let mut since = Instant::now();
    loop {
        tokio::time::sleep(LOOK).await;
        if shutdown::is_needed(host) {
            since = Instant::now();
        } else if parent_id() != parent || host.node.is_retired.get() || since.elapsed() >= IDLE {
            return serving.abort();
        }
    }
}

/// Held by each process that steers: what one of them reserves is none of a crash.
struct Steers {
    _lock: File,
    is_alone: bool,
}

impl Steers {
    fn begin(state_dir: &Path) -> Result<Self> {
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
    fn who_begins_beside_another_knows_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(sessions_dir(dir.path())).unwrap();
        let first = Steers::begin(dir.path()).unwrap();
        assert!(first.is_alone && !Steers::begin(dir.path()).unwrap().is_alone);
        drop(first);
        assert!(Steers::begin(dir.path()).unwrap().is_alone);
    }
}
