//! Where each of a few nodes is in a list: a table with open addressing, four times as long as it need be. A decision looks up the homes and partners of
//! all processes, and the table of the standard library takes longer for that than all the rest.

use mosix_model::NodeId;

/// No node.
const FREE: u64 = u64::MAX;

/// Made once for a list, then only read.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// A node's number above its place.
    slots: Vec<u64>,
    mask: usize,
}

impl Places {
    /// A table of these nodes, which are all different. Of none: it finds nothing.
    pub(crate) fn new(nodes: impl ExactSizeIterator<Item = NodeId>) -> Self {
        let len = (4 * nodes.len()).next_power_of_two();
        let mut table = Self { slots: vec![FREE; len], mask: len - 1 };
        for (node, place) in nodes.zip(0_u32..) {
            let slot = table.slots_of(node).find(|at| table.slots.get(*at).is_none_or(|slot| *slot == FREE));
            if let Some(slot) = slot.and_then(|at| table.slots.get_mut(at)) {
                *slot = (u64::from(node.0) << 32) | u64::from(place);
            }
        }
        table
    }

    /// A node's place in the list.
    pub(crate) fn get(&self, node: NodeId) -> Option<usize> {
        for at in self.slots_of(node) {
            match *self.slots.get(at)? {
                FREE => return None,
                slot if slot >> 32 == u64::from(node.0) => return Some(slot as u32 as usize),
                _ => {}
            }
        }
        None
    }

    /// Where it may be: from the slot of its number on, each once.
    fn slots_of(&self, node: NodeId) -> impl Iterator<Item = usize> + use<> {
        let mask = self.mask;
        (0..=mask).map(move |step| (node.0 as usize).wrapping_add(step) & mask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_are_found_and_no_others() {
        for step in [1, 64, 256, 1 << 20] {
            let nodes: Vec<NodeId> = (0..64).map(|i| NodeId(i * step)).collect();
            let places = Places::new(nodes.iter().copied());
            for (at, node) in nodes.iter().enumerate() {
                assert_eq!(places.get(*node), Some(at));
            }
            assert_eq!(places.get(NodeId(7 * step + 64 * step)), None);
        }
        assert_eq!(Places::new(std::iter::empty()).get(NodeId(0)), None);
        assert_eq!(Places::default().get(NodeId(0)), None);
    }
}
