//! The release of each member's `mosixd`. A gossip datagram ends with that of its sender, unless it is nearly full.

use std::collections::BTreeMap;

use mosix_policy::NodeId;
use mosix_wire::gossip::MAX_PAYLOAD_BYTES;

use crate::Scheduler;

/// Maximum size of a release in a datagram.
const MAX_BYTES: usize = 40;

/// At most one entry for each member.
#[derive(Debug, Default)]
pub(crate) struct Releases(BTreeMap<NodeId, String>);

impl Releases {
    pub(crate) fn of(&self, node: NodeId) -> &str {
        self.0.get(&node).map_or("", String::as_str)
    }

    /// Appends that of `own` to a payload, if it fits.
    pub(crate) fn append(&self, own: NodeId, mut payload: Vec<u8>) -> Vec<u8> {
        let encoded = self.0.get(&own).and_then(|release| postcard::to_stdvec(release).ok());
        payload.extend(encoded.filter(|bytes| payload.len() + bytes.len() <= MAX_PAYLOAD_BYTES).unwrap_or_default());
        payload
    }

    /// Takes what a payload of this size says of its sender.
    pub(crate) fn note(&mut self, sender: NodeId, release: Option<&str>, payload_bytes: usize) {
        match release {
            Some(release) if release.len() < MAX_BYTES => drop(self.0.insert(sender, release.to_owned())),
            None if payload_bytes + MAX_BYTES > MAX_PAYLOAD_BYTES => {}
            _ => drop(self.0.remove(&sender)),
        }
    }
}

impl Scheduler {
    /// Sets the release that this node announces.
    pub fn set_release(&self, release: &str) {
        self.peers.releases.borrow_mut().0.insert(self.node.id(), release.to_owned());
    }

    /// The known releases, by node name.
    pub fn releases(&self) -> BTreeMap<String, String> {
        let (members, known) = (self.node.identity.members(), self.peers.releases.borrow());
        members.iter().filter_map(|member| Some((member.name.clone(), known.0.get(&NodeId(member.id))?.clone()))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_outlasts_a_full_datagram_but_no_downgrade() {
        let (mut releases, node) = (Releases::default(), NodeId(2));
        releases.note(node, Some("1.2"), 100);
        assert_eq!(releases.append(node, vec![0; MAX_PAYLOAD_BYTES]).len(), MAX_PAYLOAD_BYTES);
        releases.note(node, None, MAX_PAYLOAD_BYTES);
        assert_eq!(releases.append(node, Vec::new()), b"\x031.2");
        releases.note(node, None, 100);
        assert!(releases.0.is_empty());
    }
}
