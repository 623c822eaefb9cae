//! The names of files that others have written since the guest last asked about them. Without I/O.
//!
//! The first write makes the guest drop what it has cached under that name. Further ones tell it nothing new, so they do not end its long poll. They
//! are still logged, and precede each answer.

use std::collections::HashMap;

use crate::trees::protocol::Call;

/// Maximum number of names. Beyond it all are forgotten.
const MAX_NAMES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Outdated {
    /// The watch of the directory in which each name was last written.
    names: HashMap<Vec<u8>, u32>,
}

impl Outdated {
    /// Records a write, and returns whether it is news to the guest. An empty name stands for a file whose contents may be cached.
    pub(super) fn note_write(&mut self, watch: u32, name: &[u8]) -> bool {
        if self.names.len() >= MAX_NAMES {
            self.names.clear();
        }
        name.is_empty() || self.names.insert(name.to_vec(), watch) != Some(watch)
    }

    /// The guest may cache the answer to this call.
    pub(super) fn note_call(&mut self, call: &Call) {
        let name = match call {
            Call::Look(entry) | Call::Create { entry, .. } | Call::Remove { entry, .. } => &entry.name[..],
            Call::Stat(file) | Call::Open { file, .. } => file.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default(),
            Call::Check(_) | Call::Read { .. } | Call::StoreAll(_) | Call::Close(_) | Call::ReadLink(_) | Call::Access { .. } => return,
            _ => return self.names.clear(),
        };
        self.names.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trees::protocol::{Entry, Inode, Place};

    #[test]
    fn a_write_is_news_again_after_the_guest_has_asked_about_its_file() {
        let place = |path: &str| Place { inode: Inode::default(), path: path.into(), handle: None };
        let look = |name: &str| Call::Look(Entry { folder: place("/tmp"), name: name.into() });
        let mut outdated = Outdated::default();
        assert!(outdated.note_write(1, b"log"));
        let mut is_news_after = |call| {
            outdated.note_call(&call);
            outdated.note_write(1, b"log")
        };
        assert_eq!([Call::Check(0), look("other"), Call::Stat(place("/log/other"))].map(&mut is_news_after), [false; 3]);
        assert_eq!(
            [look("log"), Call::Stat(place("/tmp/log")), Call::List { folder: place("/tmp"), after: 0 }].map(is_news_after),
            [true; 3]
        );
        assert!(outdated.note_write(2, b"log") && outdated.note_write(3, b"") && outdated.note_write(3, b""));
    }
}
