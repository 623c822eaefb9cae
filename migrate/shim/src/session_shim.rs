//! The processes of one login session of this home have a shim of their own from their first move on, so that a crash costs no other session.
//!
//! Nearly all that ties processes together stays within a session: job control, the terminal, pipelines, the children of `make`. Their deputies share this shim, and
//! find each other in it. Between sessions data of pipes passes home, and a process stays above a stub that another shim has.
//!
//! The node's shim starts it when `mosixd` asks for it, and passes on connections of other nodes. It ends with the last process that has ever moved.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_config::Config;
use mosix_home::Home;
use mosix_host::Host;
use mosix_link::local::{FromShim, Hello, sessions_dir};
use mosix_node::Node;
use mosix_node::routes::{self, Routes};
use mosix_wire::cluster::Identity;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use crate::control::Control;
use crate::launch::{Inherited, LISTENS, Start};
use crate::{members, port, shutdown};

/// Between two looks whether there are processes.
const LOOK: Duration = Duration::from_millis(500);
/// For the next process of the session: its jobs often follow each other.
const LINGERING: Duration = Duration::from_secs(1);
/// The same for the next `mosixd`.
const IDLE: Duration = Duration::from_secs(60);

/// Carries the processes of a session until the last of them has ended.
pub(crate) async fn run(config: Config, identity: Identity, inherited: Inherited, session: i32) -> Result<()> {
    let Inherited { start: Start { edition, precopy, .. }, parent, .. } = inherited;
    let (routes, passed) = Routes::bind(sessions_dir(&config.state_dir))?;
    let mut node = Node::new((config, edition.clone()), identity, Vec::new(), precopy)?;
    node.routes = Some(routes);
    let node = Rc::new(node);
    let home = Rc::new(Home::new(&node));
    let host = Rc::new(Host::new(home.clone()));
    let (commands, orders) = mpsc::unbounded_channel();
    let pid = std::process::id() as i32;
    let hello = Hello { session: Some(session), ..Hello::beside_the_nodes(pid, edition) };
    let control = Control::bind(&node.config.state_dir, hello, commands)?;
    let path = control.path.clone();
    spawn_local(control.serve(host.clone()));
    spawn_local(port::take_passed(host.clone(), passed));
    spawn_local(members::watch(node.clone()));
    spawn_local(mosix_node::find_precopy_later(node.clone()));
    spawn_local(mosix_home::settings::watch(home));
    // Whoever started this process may have ended.
    let _ = UnixStream::from_std(parent)?.write_all(LISTENS).await;
    shutdown::until(&host, until_unneeded(&host), orders, || node.is_retired.set(true)).await?;
    routes::remove(&node.config.state_dir, pid);
    shutdown::leave_control(&path).await;
    Ok(())
}

/// Resolves when there are no processes, and `mosixd` has no orders for others.
async fn until_unneeded(host: &Host) {
    let node = &host.node;
    let mut since = Instant::now();
    loop {
        let (is_connected, idle) = (node.scheduler.is_connected(), since.elapsed());
        if shutdown::is_needed(host) {
            since = Instant::now();
        } else if node.is_retired.get() && !node.scheduler.has_news() || idle >= IDLE {
            return;
        } else if is_connected && idle >= LINGERING {
            node.scheduler.tell(FromShim::Idle);
        }
        tokio::time::sleep(LOOK).await;
    }
}
