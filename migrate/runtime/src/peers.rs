//! The capabilities of the shim at the other end of each group's link, and the fallbacks for older shims.
//!
//! The hello of the link settles them for all streams about the group. They are not a property of the node, which runs shims of several releases
//! after an upgrade. A stream that fails does not mean that the peer lacks its capability. A recall whose stream fails also uses [`evict`], but
//! only because that needs no new connection.
//!
//! | the peer lacks | fallback |
//! |---|---|
//! | `Trees` | [`OlderTargets`]: only [some trees](TREES_OF_OLDER_NODES) are served, or none |
//! | `FileContents` | [`compare_sizes`] |
//! | `Recall` | [`evict`] |
//! | `Kills` | the call runs on the holder |
//! | `PostCopy` | all memory is sent before the process resumes |
//! | `SharedConnections` | each job has a connection of its own |
//! | `Reports` | its streams are [reopened](keep_open) ever more rarely |
//! | `NameServices` | the lookup is a recall |
//! | `SignalSenders`, `ResourceUsage`, `Freezing`, `ChildStops`, `Stamps` | the message is [left out](understands) |

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::rc::{Rc, Weak};
use std::time::Duration;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_eligibility::facts::NamedFile;
use mosix_protocol::agent::extension::Extension;
use mosix_protocol::peer::{Opening, ToHolder};
use mosix_wire::capabilities::{Capabilities, Capability};

use crate::Node;
use crate::same_files::{Mismatch, ask_by};

/// What is served to a destination that cannot replace its root directory.
pub(crate) const TREES_OF_OLDER_NODES: [&str; 4] = ["/home", "/tmp", "/var/tmp", "/srv"];
/// An eviction has no answer, so it is requested this often, at this interval.
const EVICTIONS: u32 = 60;
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds of the pause before a stream is opened again.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LAST_PAUSE: Duration = Duration::from_secs(3600);

/// The capabilities of the homes of this shim's guests, by group. Entries that have ended are removed whenever one is added.
#[derive(Default)]
pub struct Homes(RefCell<BTreeMap<u64, Weak<Capabilities>>>);

impl Homes {
    /// Records the hello of a group's link, for as long as the result exists.
    #[must_use]
    pub fn record(&self, group: u64, capabilities: Capabilities) -> Rc<Capabilities> {
        let mut all = self.0.borrow_mut();
        all.retain(|_, known| known.strong_count() > 0);
        // The links of two epochs can overlap.
        let entry = all.get(&group).and_then(Weak::upgrade).unwrap_or_else(|| Rc::new(capabilities));
        all.insert(group, Rc::downgrade(&entry));
        entry
    }

    /// Whether the home of this guest has `capability`.
    pub fn has(&self, group: u64, capability: Capability) -> bool {
        self.0.borrow().get(&group).and_then(Weak::upgrade).is_some_and(|known| known.has(capability))
    }
}

/// Whether a holder may be sent this message.
pub fn understands(holder: Capabilities, message: &ToHolder) -> bool {
    let ToHolder::Agent(order) = message else { return true };
    Extension::of(order).is_none_or(|extension| holder.has(extension.capability()))
}

/// Repeats the `request` for an eviction in place of a recall. Returns when the guest should have left.
pub async fn evict(request: impl AsyncFn()) {
    for _ in 0..EVICTIONS {
        request().await;
        tokio::time::sleep(EVICTION_INTERVAL).await;
    }
}

/// Repeats `follow`, which opens and reads a stream of a holder's reports, whenever it ends. An older holder knows only some of these streams.
pub async fn keep_open<T>(holder: Capabilities, subject: &str, mut follow: impl AsyncFnMut() -> Result<T>) -> Infallible {
    let mut pause = FIRST_PAUSE;
    loop {
        if let Err(error) = follow().await {
            tracing::debug!("the holder does not report {subject}: {error:#}");
        }
        tokio::time::sleep(pause).await;
        if !holder.has(Capability::Reports) {
            pause = (2 * pause).min(LAST_PAUSE);
        }
    }
}

/// Asks a target for the names and sizes of files. Fails for one that knows neither question.
pub(crate) async fn compare_sizes(node: &Node, target: &str, stamp: MigrationId, files: &[NamedFile]) -> Result<Vec<Mismatch>> {
    match ask_by(node, target, Opening::SeesFor { stamp, files: files.to_vec() }).await {
        Err(_) => ask_by(node, target, Opening::Sees(files.to_vec())).await,
        answer => answer,
    }
}

/// The nodes without [`Capability::Trees`] that compare some trees. Nothing but a closed stream tells them from those that compare none.
#[derive(Debug, Default)]
pub(crate) struct OlderTargets(RefCell<BTreeSet<String>>);

impl OlderTargets {
    /// Interprets the `result` of a comparison. `None`: no tree is served.
    pub(crate) fn interpret<T>(&self, target: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(trees) => {
                if self.0.borrow_mut().insert(target.to_owned()) {
                    tracing::warn!(
                        "{target} runs an older version: processes find only {} of their home there",
                        TREES_OF_OLDER_NODES.join(", ")
                    );
                }
                Ok(Some(trees))
            }
            // The process would see the target's files in place of home's. Fail only once: the target may have been downgraded.
            Err(error) if self.0.borrow_mut().remove(target) => Err(error),
            Err(error) => {
                tracing::debug!("{target} does not compare directories, so none of them are served: {error:#}");
                Ok(None)
            }
        }
    }

    pub(crate) fn can_serve(path: &str) -> bool {
        TREES_OF_OLDER_NODES.iter().any(|tree| Path::new(path).starts_with(tree))
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::agent::ToAgent;

    use super::*;

    #[test]
    fn capabilities_last_until_the_last_link_of_a_group_ends() {
        let homes = Homes::default();
        let mut links = vec![homes.record(7, Capabilities::OWN), homes.record(7, Capabilities::OWN)];
        assert!(!homes.has(8, Capability::Recall));
        while links.pop().is_some() {
            assert_eq!(homes.has(7, Capability::Recall), !links.is_empty());
        }
    }

    #[test]
    fn an_older_holder_gets_data_but_no_extension() {
        let sender = ToHolder::Agent(Extension::Sender { pid: 7, uid: 8 }.into());
        assert!(understands(Capabilities::OWN, &sender) && !understands(Capabilities::default(), &sender));
        assert!(understands(Capabilities::default(), &ToHolder::Agent(ToAgent::Data { id: 0, bytes: vec![1] })));
    }

    #[test]
    fn a_target_that_has_compared_trees_must_do_so_again() {
        let (targets, closed) = (OlderTargets::default(), || Err(anyhow::anyhow!("closed")));
        let results = [closed(), Ok(()), closed(), closed()].map(|result| targets.interpret("node2", result).ok());
        assert_eq!(results, [Some(None), Some(Some(())), None, Some(None)]);
    }
}
