//! Home's record of the contents that the stores of other nodes have.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sha2::{Digest as _, Sha256};

use super::{Contents, Digest, Offer, bytes_of, random};
use crate::protocol::Done;

/// Fewer bytes fit into the packet that is sent anyway.
const MIN_BYTES: usize = 1024;
/// The record starts again when it has so many.
const MAX_DIGESTS: usize = 100_000;
/// For this long, bytes that were sent may not have been stored.
const IN_FLIGHT: Duration = Duration::from_secs(1);

/// What one session has sent.
#[derive(Debug)]
pub struct Sent {
    secret: Option<u128>,
    digests: HashMap<Digest, Instant>,
}

impl Default for Sent {
    fn default() -> Self {
        Self { secret: random().ok(), digests: HashMap::new() }
    }
}

impl Sent {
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
        if self.digests.len() >= MAX_DIGESTS {
            self.digests.clear();
        }
        self.digests.insert(digest, Instant::now());
        Done::Cached(outcome, Contents::Included(digest))
    }
}
