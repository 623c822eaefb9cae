//! Recognises reads of home's `/usr`, whose contents a holder caches for all sessions of this home.

use std::collections::BTreeSet;

use mosix_files::trees::protocol::Call;

/// Further open files are cached for their session only.
const MAX_OPEN: usize = 4096;

/// The handles of such files on one connection.
#[derive(Debug, Default)]
pub(super) struct SystemFiles(BTreeSet<u64>);

impl SystemFiles {
    /// Must see all calls. Returns whether this one opens or reads such a file.
    pub(super) fn note(&mut self, call: &Call) -> bool {
        match call {
            Call::Open { file, handle, .. } => file.path.starts_with(b"/usr/") && self.0.len() < MAX_OPEN && self.0.insert(*handle),
            Call::Read { handle, .. } => self.0.contains(handle),
            Call::Close(handle) | Call::CloseUncached(handle) => {
                self.0.remove(handle);
                false
            }
            _ => false,
        }
    }
}
