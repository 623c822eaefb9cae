//! From their first move on, the processes of a login session of this home have their own shim, so that a crash affects no other session.
//!
//! Nearly all relations between processes stay within a session: job control, the terminal, pipelines, the children of `make`. Their deputies share this shim
//! and find each other in it. Between sessions, pipe data goes through home, and a process cannot move if one of its descendants is a stub of another shim.
//!
//! The node's shim starts this shim at the request of `mosixd`, and passes it connections from other nodes. It exits with the last process of the session that
//! has ever moved.

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_config::Config;
use mosix_holder::Host;
use mosix_home::Home;
use mosix_protocol::local::{FromShim, Hello, sessions_dir};
use mosix_runtime::Node;
use mosix_runtime::programs::Programs;
use mosix_runtime::routes::{self, Routes};
use mosix_sys::job_namespace::outsiders;
use mosix_wire::cluster::Identity;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use crate::control::Control;
use crate::launch::{Inherited, READY, Start};
use crate::{group_streams, members, port, shutdown};

/// Decision periods that the shim waits for the session's next process before it reports idleness: jobs often follow each other.
const LINGER_PERIODS: u32 = 2;
const MAX_LINGER_TIME: Duration = Duration::from_secs(1);
/// Idle time after which the shim exits on its own, for example if no `mosixd` connects.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Carries the processes of a session until the last of them has ended.
pub(crate) async fn run(config: Config, identity: Identity, inherited: Inherited, session: i32, is_in_job: bool) -> Result<()> {
    let Inherited { start: Start { edition, programs, precopy, .. }, parent, output } = inherited;
    let (routes, passed) = Routes::bind(sessions_dir(&config.state_dir))?;
    let programs = Programs::inherited(programs, &config.state_dir)?;
    let mut node = Node::new((config, edition.clone(), programs), identity, Vec::new(), precopy)?;
    node.routes = Some(routes);
    let node = Rc::new(node);
    let home = Rc::new(Home::new(&node));
    let host = Rc::new(Host::new(home.clone()));
    if is_in_job {
        outsiders::watch(output);
        // Each PID namespace has its own cursor.
    }
    let (commands, orders) = mpsc::unbounded_channel();
    let pid = std::process::id() as i32;
    let hello = Hello { session: Some(session), ..Hello::beside_the_nodes(pid, edition) };
    let control = Control::bind(&node.config.state_dir, hello, commands)?;
    let path = control.path.clone();
    spawn_local(control.serve(host.clone()));
    spawn_local(port::serve_passed(host.clone(), passed));
    spawn_local(group_streams::serve_shared(host.clone()));
    spawn_local(members::watch(node.clone()));
    spawn_local(mosix_runtime::find_precopy_later(node.clone()));
    spawn_local(mosix_home::settings::watch(home));
    // The parent may have exited.
    let _ = UnixStream::from_std(parent)?.write_all(READY).await;
    shutdown::until(&host, until_unneeded(&host), orders, || node.is_retired.set(true)).await?;
    routes::remove(&node.config.state_dir, pid);
    shutdown::close_control(&path).await;
    Ok(())
}

/// Resolves when the shim has no processes, and `mosixd` has no orders for new ones.
async fn until_unneeded(host: &Host) {
    let node = &host.node;
    let linger_time = (node.config.period() * LINGER_PERIODS).min(MAX_LINGER_TIME);
    let mut since = Instant::now();
    loop {
        let (is_connected, idle) = (node.scheduler.is_connected(), since.elapsed());
        if shutdown::is_needed(host) {
            since = Instant::now();
        } else if node.is_retired.get() && !node.scheduler.has_news() || idle >= IDLE_TIMEOUT {
            return;
        } else if is_connected && idle >= linger_time {
            node.scheduler.tell(FromShim::Idle);
        }
        tokio::time::sleep(linger_time / 2).await;
    }
}
