//! The release and the protocol number of each member. Each gossip datagram begins with those of its sender, in a format that never changes.

use std::collections::BTreeMap;

use mosix_policy::NodeId;
use mosix_wire::frame::PROTOCOL_VERSION;

use crate::Scheduler;

const MAGIC: [u8; 3] = *b"\xff\xffM";
/// Maximum size of a release in a datagram.
const MAX_BYTES: usize = 40;

/// [`MAGIC`], the protocol number in little-endian order, one byte of length, and the release.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Header {
    protocol: u16,
    release: String,
}

impl Header {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let release = &self.release.as_bytes()[..self.release.floor_char_boundary(MAX_BYTES)];
        [&MAGIC[..], &self.protocol.to_le_bytes(), &[release.len() as u8], release].concat()
    }

    /// Returns the rest of the payload, too.
    fn decode(payload: &[u8]) -> Option<(Self, &[u8])> {
        let ([low, high, length], rest) = payload.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (release, rest) = rest.split_at_checked(usize::from(*length))?;
        Some((Self { protocol: u16::from_le_bytes([*low, *high]), release: str::from_utf8(release).ok()?.to_owned() }, rest))
    }
}

#[derive(Debug)]
pub(crate) struct Releases {
    pub(crate) own: Header,
    /// The last header of each member, with the time of its arrival.
    others: BTreeMap<NodeId, (Header, f64)>,
}

impl Default for Releases {
    fn default() -> Self {
        Self { own: Header { protocol: PROTOCOL_VERSION, release: String::new() }, others: BTreeMap::new() }
    }
}

impl Releases {
    /// Records the header of an authentic payload. Returns the rest, if the sender has this node's protocol number.
    pub(crate) fn note<'a>(&mut self, sender: NodeId, payload: &'a [u8], now_s: f64) -> Option<&'a [u8]> {
        let (header, rest) = Header::decode(payload).unwrap_or_default();
        self.others.insert(sender, (header, now_s));
        self.incompatible_at(sender).is_none().then_some(rest)
    }

    /// When the last datagram of this member has come, if it had another protocol number or none.
    pub(crate) fn incompatible_at(&self, node: NodeId) -> Option<f64> {
        self.others.get(&node).filter(|(header, _)| header.protocol != self.own.protocol).map(|(_, heard_s)| *heard_s)
    }
}

impl Scheduler {
    /// Sets the release that this node announces.
    pub fn set_release(&self, release: &str) {
        self.peers.releases.borrow_mut().own.release = release.to_owned();
    }

    /// The known releases, by node name.
    pub fn releases(&self) -> BTreeMap<String, String> {
        let (members, known) = (self.node.identity.members(), self.peers.releases.borrow());
        let header = |id| if id == self.node.id() { Some(&known.own) } else { known.others.get(&id).map(|(header, _)| header) };
        let all = members.iter().filter_map(|member| Some((member.name.clone(), header(NodeId(member.id))?.release.clone())));
        all.filter(|(_, release)| !release.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_payload_of_the_same_number_is_read() {
        let (mut releases, node) = (Releases::default(), NodeId(2));
        let payload = |protocol| [Header { protocol, release: "1.2".into() }.encode(), b"rest".to_vec()].concat();
        assert_eq!(payload(0x0107), b"\xff\xffM\x07\x01\x031.2rest");
        for other in [payload(PROTOCOL_VERSION + 1), b"\x01 without a header".to_vec()] {
            assert_eq!((releases.note(node, &other, 1.0), releases.incompatible_at(node)), (None, Some(1.0)));
            assert_eq!((releases.note(node, &payload(PROTOCOL_VERSION), 2.0), releases.incompatible_at(node)), (Some(&b"rest"[..]), None));
        }
    }
}
