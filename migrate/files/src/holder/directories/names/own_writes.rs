//! Answers that lack the guest's own [queued writes](Behind).
//!
//! A call waits only for the writes to the files that it is known to concern. Another process may have given such a file a new name.

use super::{Moment, Names};
use crate::holder::directories::behind::Behind;
use crate::trees::protocol::Attributes;

impl Names {
    /// A lookup that has waited for the writes to `awaited` has found these attributes. Returns their node if the lookup must be repeated, and
    /// records the name, so that it then waits for that node.
    pub(in crate::holder::directories) fn missed_writes(
        &mut self,
        (folder, name): (u64, &[u8]),
        awaited: Option<u64>,
        moment: Moment,
        attributes: Attributes,
        behind: &Behind,
    ) -> Option<u64> {
        let number = self.numbers.get(&attributes.inode).copied().filter(|number| Some(*number) != awaited && !attributes.is_folder())?;
        let node = self.nodes.get_mut(&number)?;
        if node.touched <= moment.asked && behind.unfinished().all(|other| other != number) {
            return None;
        }
        (node.parent, node.name) = (folder, name.to_vec());
        Some(number)
    }

    /// Forgets what a listing has said about the files with queued writes.
    pub(in crate::holder::directories) fn doubt_written(&mut self, folder: u64, behind: &Behind) {
        let written: Vec<u64> = behind.unfinished().filter(|node| self.parent(*node) == folder).collect();
        self.touch(&written);
    }
}
