//! Watches the member list in the cluster directory, which `mosixd` and `mosixctl` change.

use std::os::unix::fs::MetadataExt;
use std::rc::Rc;
use std::time::Duration;

use mosix_protocol::pace;
use mosix_runtime::Node;
use mosix_wire::cluster::{self, MEMBERS};

/// Interval at which the file is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval in the shims that the node's shim starts, of which there may be many. `mosixd` notifies them of changes.
const CHILD_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Applies changes to the list for the lifetime of the shim.
pub(crate) async fn watch(node: Rc<Node>) {
    let path = node.config.cluster_dir.join(MEMBERS);
    let file_version = || std::fs::metadata(&path).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()));
    let pause = if node.routes.is_some() { CHILD_POLL_INTERVAL } else { POLL_INTERVAL };
    // The first comparison picks up any earlier change.
    let mut seen = None;
    loop {
        let now = file_version();
        if now.is_some() && now != seen {
            seen = now;
            apply(&node);
        }
        tokio::select! { () = pace::sleep(pause) => {}, () = node.list_changed.notified() => {} }
    }
}

fn apply(node: &Node) {
    let new = match cluster::members(&node.config.cluster_dir) {
        Ok(members) => members,
        Err(error) => return tracing::error!("the member list is unchanged: {error}"),
    };
    // A node that has left the cluster keeps the old list, so that it can still reach its processes on other nodes.
    if new.get(node.identity.name()).is_some() && new != *node.identity.members() {
        node.identity.roster().replace(new);
        node.links.follow(&node.identity);
    }
}
