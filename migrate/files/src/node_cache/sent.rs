//! Home's record of the contents that the stores of other nodes have.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use super::{Contents, Digest, Offer, bytes_of, random};
use crate::protocol::Done;

/// Fewer bytes fit into the packet that is sent anyway.
const MIN_BYTES: usize = 1024;
/// The record starts again when it has so many.
const MAX_DIGESTS: usize = 100_000;
/// Entries of the record that all sessions share; 8 bytes each.
const SLOTS: u64 = 1 << 16;
/// For this long, bytes that were sent may not have been stored.
const IN_FLIGHT: Duration = Duration::from_secs(1);

/// What one session has sent.
#[derive(Debug)]
pub struct Sent {
    secret: Option<u128>,
    digests: HashMap<Digest, Instant>,
    /// What other sessions have sent: [`SLOTS`] beginnings of digests. A wrong entry only costs a second request.
    shared: Option<File>,
}

impl Default for Sent {
    fn default() -> Self {
        Self { secret: random().ok(), digests: HashMap::new(), shared: None }
    }
}

impl Sent {
    /// The record for files that are no secret between the sessions of the home with this state directory.
    pub fn of_all_sessions(state_dir: &Path) -> Self {
        let (mut own, link) = (Self::default(), state_dir.join("sent-files.key"));
        // The first session chooses the secret.
        let _ = std::os::unix::fs::symlink(own.secret.unwrap_or_default().to_string(), &link);
        own.secret = std::fs::read_link(link).ok().and_then(|text| text.to_str()?.parse().ok()).or(own.secret);
        own.shared =
            File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(state_dir.join("sent-files")).ok();
        own
    }

    /// Enters a digest into the shared record, and returns whether it was there.
    fn share(&self, digest: &Digest) -> bool {
        let Some(file) = &self.shared else { return false };
        let (offset, mut entry) = (u64::from(u16::from_le_bytes([digest[8], digest[9]])) % SLOTS * 8, [0; 8]);
        let is_known = file.read_exact_at(&mut entry, offset).is_ok() && digest.starts_with(&entry);
        let _ = file.write_all_at(&digest[..8], offset);
        is_known
    }

    /// Leaves the contents out of an answer if the offered store has them.
    pub fn shorten(&mut self, offer: Offer, answer: Done) -> Done {
        let Done::Tree(mut outcome) = answer else { return answer };
        let Some((bytes, secret)) = bytes_of(&mut outcome).filter(|bytes| bytes.len() >= MIN_BYTES).zip(self.secret) else {
            return Done::Tree(outcome);
        };
        let digest = Sha256::new_with_prefix([secret, offer.store].map(u128::to_le_bytes).concat()).chain_update(&bytes).finalize().into();
        if let Some(sent) = self.digests.get(&digest).filter(|_| !offer.wants_bytes) {
            bytes.clear();
            return Done::Cached(outcome, if sent.elapsed() < IN_FLIGHT { Contents::JustSent(digest) } else { Contents::Stored(digest) });
        }
        if self.share(&digest) && !offer.wants_bytes {
            bytes.clear();
            return Done::Cached(outcome, Contents::Stored(digest));
        }
        if self.digests.len() >= MAX_DIGESTS {
            self.digests.clear();
        }
        self.digests.insert(digest, Instant::now());
        Done::Cached(outcome, Contents::Included(digest))
    }
}
