//! Each guest of another home has a shim of its own, so that a crash costs nobody else.
//!
//! ```text
//! home or another node                    node's shim, with the port              guest's shim
//!  | -- TLS hello about an offer ------------> | -- starts ----------------------> |
//!  | <------- handshake, offer, and all that follows on this connection -------->  |  its `mosixd` admits the guest
//!  | -- TLS hello about that group ----------> | -- passes the connection -------> |
//! ```
//!
//! So no data of a guest passes the node's shim, which may crash and be replaced. What another process needs to pass connections is in the file system
//! ([`mosix_node::routes`]). Guests that are offered by nodes of an older version are in the node's shim, and those that have come home in that of their session
//! ([`crate::session_shim`]), which is started ([`crate::launch`]) and reached in the same way.

use std::net::TcpStream as StdTcpStream;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_config::Config;
use mosix_home::Home;
use mosix_host::{Host, evict_all};
use mosix_link::local::{Hello, guests_dir};
use mosix_node::Node;
use mosix_node::routes::{self, Routes};
use mosix_wire::cluster::Identity;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use crate::control::Control;
use crate::launch::{Inherited, LISTENS, Start};
use crate::{members, port, recover, shutdown};

/// Between two looks whether what is left of a guest has gone, too.
const LOOK: Duration = Duration::from_millis(100);
/// For the next `mosixd` to hear what has happened.
const LAST_NEWS: Duration = Duration::from_secs(60);
/// How often a guest is asked to go home after its shim has been replaced.
const EVICT_AGAIN: Duration = Duration::from_secs(1);

/// Carries a guest until it has ended or moved on, or was not taken.
pub(crate) async fn run(config: Config, identity: Identity, inherited: Inherited) -> Result<()> {
    let Inherited { start: Start { edition, precopy, .. }, parent, output } = inherited;
    let offer = StdTcpStream::from(output);
    offer.set_nonblocking(true)?;
    let (offer, mut parent) = (TcpStream::from_std(offer)?, UnixStream::from_std(parent)?);
    let (routes, passed) = Routes::bind(guests_dir(&config.state_dir))?;
    let mut node = Node::new((config, edition.clone()), identity, Vec::new(), precopy)?;
    node.routes = Some(routes);
    let node = Rc::new(node);
    let host = Rc::new(Host::new(Rc::new(Home::new(&node))));
    let (commands, orders) = mpsc::unbounded_channel();
    let hello = Hello { is_for_guest: true, ..Hello::beside_the_nodes(std::process::id() as i32, edition) };
    let control = Control::bind(&node.config.state_dir, hello, commands)?;
    let path = control.path.clone();
    spawn_local(control.serve(host.clone()));
    spawn_local(port::take_passed(host.clone(), passed));
    spawn_local(members::watch(node.clone()));
    // Whoever started this process may have ended.
    let _ = parent.write_all(LISTENS).await;
    let serving = {
        let host = host.clone();
        // The node's shim learns by its end of the connection that a member has proved itself.
        spawn_local(async move { port::accept(&host, offer, parent).await })
    };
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
    shutdown::leave_control(&path).await;
    Ok(())
}

/// The node has a newer program or configuration: the guest may come back to that.
async fn go_home(host: Rc<Host>) {
    loop {
        evict_all(&host, "a newer mosix-shim takes guests there from now on");
        tokio::time::sleep(EVICT_AGAIN).await;
    }
}

/// Resolves when nothing is left of the guest and of what was split off, and no home may ask what became of a copy.
async fn until_unneeded(host: &Host) {
    let node = &host.node;
    while shutdown::is_needed(host) || host.asked_until.get().is_some_and(|until| until > Instant::now()) {
        tokio::time::sleep(LOOK).await;
    }
    let (over, groups) = (Instant::now(), routes::groups_of(&node.config.state_dir, std::process::id() as i32));
    // As long as this process has names for its groups, the node's shim removes what it leaves if it is killed.
    let is_left = || !recover::left_of(&groups, &node.freezer_root, recover::GUEST).is_empty();
    while (node.scheduler.has_news() || is_left()) && over.elapsed() < LAST_NEWS {
        tokio::time::sleep(LOOK).await;
    }
}
