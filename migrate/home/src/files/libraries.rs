//! Finds out whether a remote group is loading libraries from served directories. Balancing does not judge it by such a phase.

use std::collections::BTreeMap;

use mosix_files::trees::protocol::Call;
use mosix_protocol::local::is_library;

/// Maximum number of open libraries whose reads are counted.
const MAX_OPEN: usize = 4096;
/// A group is loading if at least one in this many requests opens or reads a library. The others search for it.
const REQUESTS_PER_LOAD: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct Libraries {
    /// Paths by handle. A mapped library stays open, and is read page by page.
    open: BTreeMap<u64, String>,
    /// The number of opens and reads since the last call of [`Self::take_recent`], and the library of the last one.
    recent: Option<(u64, String)>,
}

impl Libraries {
    pub(super) fn note(&mut self, call: &Call) {
        let handle = match call {
            Call::Open { file, flags, handle, .. } => {
                // Handles start again on each holder.
                self.open.remove(handle);
                let path = String::from_utf8_lossy(&file.path);
                if flags & libc::O_ACCMODE == libc::O_RDONLY && is_library(&path) && self.open.len() < MAX_OPEN {
                    self.open.insert(*handle, path.into_owned());
                }
                handle
            }
            Call::Read { handle, .. } => handle,
            Call::Close(handle) | Call::CloseUncached(handle) | Call::Create { handle, .. } => return drop(self.open.remove(handle)),
            _ => return,
        };
        if let Some(path) = self.open.get(handle) {
            self.recent = Some((self.recent.as_ref().map_or(0, |(loads, _)| *loads) + 1, path.clone()));
        }
    }

    /// The last library, if loading explains the group's `requests` since the previous call.
    pub(super) fn take_recent(&mut self, requests: u64) -> Option<String> {
        self.recent.take().filter(|(loads, _)| loads * REQUESTS_PER_LOAD >= requests).map(|(_, path)| path)
    }
}
