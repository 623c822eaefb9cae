//! Guests from other homes have shims of their own, so that a crash affects few. Those of one session and user [share one](mosix_runtime::shared_connections).
//!
//! ```text
//! home or another node                    node's shim, with the port              guest's shim
//!  | -- TLS hello about an offer ------------> | -- starts ----------------------> |
//!  | <------- handshake, offer, and all that follows on this connection -------->  |  its `mosixd` admits the guest
//!  | -- TLS hello about that group ----------> | -- passes the connection -------> |
//! ```
//!
//! No guest data passes through the node's shim, which may therefore crash and be replaced. The routes for passing connections are in the file system
//! ([`mosix_runtime::routes`]). Guests offered from an unlisted address run in the node's shim. Guests that have returned home run in the shim of their
//! session ([`crate::session_shim`]), which is started ([`crate::launch`]) and reached in the same way.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_config::Config;
use mosix_holder::{Host, evict_all};
use mosix_home::Home;
use mosix_protocol::local::{Hello, guests_dir};
use mosix_runtime::Node;
use mosix_runtime::programs::Programs;
use mosix_runtime::routes::{self, Routes};
use mosix_wire::cluster::Identity;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use crate::control::Control;
use crate::launch::{Inherited, READY, Start};
use crate::{group_streams, members, port, recover, shutdown};

/// Interval at which the shim checks whether the guest and its leftovers are gone.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum wait for the next `mosixd` to collect pending messages, and for the guest's freezers to disappear.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a guest is asked to go home after its shim has been retired.
const EVICT_INTERVAL: Duration = Duration::from_secs(1);

/// Carries a guest until it exits, moves on, or is refused.
pub(crate) async fn run(config: Config, identity: Identity, inherited: Inherited) -> Result<()> {
    let Inherited { start: Start { edition, programs, precopy, .. }, parent, output } = inherited;
    let mut parent = UnixStream::from_std(parent)?;
    let (routes, passed) = Routes::bind(guests_dir(&config.state_dir))?;
    let programs = Programs::inherited(programs, &config.state_dir)?;
    let mut node = Node::new((config, edition.clone(), programs), identity, Vec::new(), precopy)?;
    node.routes = Some(routes);
    let node = Rc::new(node);
    let host = Rc::new(Host::new(Rc::new(Home::new(&node))));
    let (commands, orders) = mpsc::unbounded_channel();
    let hello = Hello { is_for_guest: true, ..Hello::beside_the_nodes(std::process::id() as i32, edition) };
    let control = Control::bind(&node.config.state_dir, hello, commands)?;
    let path = control.path.clone();
    spawn_local(control.serve(host.clone()));
    spawn_local(port::serve_passed(host.clone(), passed));
    spawn_local(group_streams::serve_shared(host.clone()));
    spawn_local(members::watch(node.clone()));
    spawn_local(mosix_runtime::find_precopy_later(node.clone()));
    // The parent may have exited.
    let _ = parent.write_all(READY).await;
    let offered = host.clone();
    // `parent` is closed after the handshake, which tells the node's shim that authentication is over.
    let serving = spawn_local(async move { port::accept_passed(&offered, output, parent).await });
    let over = async {
        if let Ok(Err(error)) = serving.await {
            tracing::warn!("{error:#}");
        }
        until_unneeded(&host).await;
    };
    let retire = || {
        if !node.is_retired.replace(true) {
            spawn_local(go_home(host.clone()));
        }
    };
    shutdown::until(&host, over, orders, retire).await?;
    routes::remove(&node.config.state_dir, std::process::id() as i32);
    shutdown::close_control(&path).await;
    Ok(())
}

/// Evicts the guest because the node has a newer program or configuration; the guest may then return to a new shim.
async fn go_home(host: Rc<Host>) {
    loop {
        evict_all(&host, "a newer mosix-shim takes guests there from now on");
        tokio::time::sleep(EVICT_INTERVAL).await;
    }
}

/// Resolves when the guest and all groups split off it are gone, and no home can still ask about the outcome of a move.
async fn until_unneeded(host: &Host) {
    let node = &host.node;
    while shutdown::is_needed(host) || host.asked_until.get().is_some_and(|until| until > Instant::now()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let over = Instant::now();
    // While this process has routes for its groups, the node's shim cleans up after it if it is killed.
    while (node.scheduler.has_news() || recover::has_guest_freezers(node)) && over.elapsed() < LINGER_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
