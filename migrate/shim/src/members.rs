//! Follows the list of members in the cluster folder, which `mosixd` and `mosixctl` change.

use std::os::unix::fs::MetadataExt;
use std::rc::Rc;
use std::time::Duration;

use mosix_node::Node;
use mosix_wire::cluster::{self, MEMBERS};

/// Between two looks at the file.
const LOOK: Duration = Duration::from_secs(1);
/// The same for the shim of a guest, of which there may be many. `mosixd` tells them of changes.
const GUEST_LOOK: Duration = Duration::from_secs(60);

/// Applies changes as long as the shim lives.
pub(crate) async fn watch(node: Rc<Node>) {
    let path = node.config.cluster_dir.join(MEMBERS);
    let look = || std::fs::metadata(&path).ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()));
    let pause = if node.routes.is_some() { GUEST_LOOK } else { LOOK };
    // Whatever changed before this is found by the first comparison.
    let mut seen = None;
    loop {
        let now = look();
        if now.is_some() && now != seen {
            seen = now;
            apply(&node);
        }
        tokio::select! { () = tokio::time::sleep(pause) => {}, () = node.list_changed.notified() => {} }
    }
}

fn apply(node: &Node) {
    let new = match cluster::members(&node.config.cluster_dir) {
        Ok(members) => members,
        Err(error) => return tracing::error!("the list of members stays as it was: {error}"),
    };
    // Processes that a node which has left still has to do with elsewhere are reached by the old list.
    if new.get(node.identity.name()).is_some() && new != *node.identity.members() {
        node.identity.roster().replace(new);
        node.links.follow(&node.identity);
    }
}
