//! What the listings of directories add to the known names, and which ones are fetched ahead.

use std::sync::Arc;

use super::{Link, MAX_NODES, Moment, Names};
use crate::trees::protocol::{Attributes, Named};

/// Names of a folder whose order is remembered.
const MAX_LISTED: usize = 20_000;
/// Folders whose names are asked for ahead, at a time.
const MAX_AHEAD: usize = 32;

impl Names {
    /// Some names of a folder.
    pub(in crate::holder::directories) fn list(&mut self, folder: u64, moment: Moment, attributes: Attributes, names: &[Named]) {
        if self.nodes.len() > MAX_NODES {
            self.shrink();
        }
        self.refresh(folder, moment, attributes);
        // Home watches a directory before it lists it.
        let watched_since = self.nodes.get(&folder).filter(|_| self.is_as_of(folder, moment)).map_or(0, |known| known.watched_since);
        let link_moment = Moment { asked: moment.asked.max(watched_since), ..moment };
        for named in names.iter().filter(|named| named.attributes.links > 0) {
            if !self.doubted.iter().any(|(other, name)| *other == folder && *name == named.name) {
                self.learn_at(folder, &named.name, [moment, link_moment], named.attributes);
            } else if let Some(known) = self.nodes.get_mut(&folder) {
                known.names.entry(named.name.clone()).or_insert(Link::Changed(None));
            }
        }
        // In a directory that others keep changing, each lookup would otherwise cost a listing.
        let wasted = (!self.is_as_of(folder, moment)).then_some(names.len().max(1));
        self.nodes.entry(folder).and_modify(|known| known.single_lookups = wasted);
        // What may not be looked at has to be asked for.
        let unseen = names.iter().filter(|named| named.attributes.links == 0);
        if let Some(known) = self.nodes.get_mut(&folder).filter(|known| known.watch != 0) {
            known.names.extend(unseen.map(|named| (named.name.clone(), Link::Changed(None))));
        }
    }

    /// These are all names of a folder, as of the first answer.
    pub(in crate::holder::directories) fn complete(&mut self, folder: u64, first: Moment, listing: &Arc<Vec<Named>>) {
        let unknown = self.unknown;
        if let Some(known) = self.nodes.get_mut(&folder) {
            known.is_complete = known.watch != 0 && known.is_as_of(first, unknown);
            known.listing = (known.is_complete && listing.len() <= MAX_LISTED).then(|| listing.clone());
        }
    }

    /// All names of a folder in order, if they are known.
    pub(in crate::holder::directories) fn listing(&self, folder: u64) -> Option<Arc<Vec<Named>>> {
        self.nodes.get(&folder)?.listing.clone()
    }

    /// The guest reads a folder that is not known. Returns others beside it that it will probably read next: more each time, as long as it goes on.
    pub(in crate::holder::directories) fn ahead(&mut self, folder: u64) -> Vec<u64> {
        let parent = self.parent(folder);
        let Some(known) = self.nodes.get(&parent) else { return Vec::new() };
        let (Some(listing), (looks, start)) = (known.listing.clone(), known.walk) else { return Vec::new() };
        let wanted = if looks == 0 { 0 } else { MAX_AHEAD.min(1 << looks.min(8)) };
        let (mut ahead, mut place) = (Vec::new(), start);
        while ahead.len() < wanted
            && let Some(named) = listing.get(place)
        {
            place += 1;
            let child = self.named(parent, &named.name).filter(|child| named.attributes.is_folder() && *child != folder);
            ahead.extend(child.filter(|child| self.nodes.get(child).is_some_and(|child| child.names.is_empty() && !child.is_complete)));
        }
        self.nodes.entry(parent).and_modify(|parent| parent.walk = (looks + 1, place));
        ahead
    }
}
