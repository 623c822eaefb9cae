//! Asks home for a new root when a guest's first process has exited. Without one, the guest cannot move.

use std::time::Duration;

use mosix_protocol::peer::Opening;
use tokio::sync::mpsc;

use super::group::GuestGroup;
use crate::migration::recall::ask;
use crate::task::Event;

/// The pause before each request doubles from the first value to the second. Most guests end with their root, within the first.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(60));

/// Repeats the request in the background until the guest has a root or has ended.
pub(crate) fn request_root(group: &GuestGroup, events: mpsc::Sender<Event>) {
    let (node, home, stamp, info) = (group.node().clone(), group.home.clone(), group.stamp, group.info.clone());
    let freezer = group.freezer.clone();
    let asking = async move {
        let mut pause = PAUSES.0;
        tokio::time::sleep(pause).await;
        while !info.borrow().running {
            // Meanwhile another process represents the guest in lists, so that the node does not look empty.
            if let member @ Some(_) = freezer.members().into_iter().next() {
                info.borrow_mut().outer_pid = member;
            }
            match ask(&node, &home, &Opening::NeedsRoot { stamp }).await {
                Ok(Ok(())) => {}
                Ok(Err(why)) => tracing::debug!(group = stamp.group, "the orphans of a guest cannot leave this node: {why}"),
                Err(error) => tracing::debug!(group = stamp.group, "{home} has not named a new root: {error:#}"),
            }
            pause = (pause * 2).min(PAUSES.1);
            tokio::time::sleep(pause).await;
        }
    };
    tokio::task::spawn_local(async move {
        tokio::select! { () = asking => {}, () = events.closed() => {} }
    });
}
