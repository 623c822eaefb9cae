//! Points in a move at which a test can hold the move, to inject a fault exactly there.
//!
//! A test arms a point by listening on its socket. The thread that reaches the point connects, and blocks until the test closes the
//! connection. Builds without debug assertions have no fail points.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Read;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Whether this build has fail points.
pub const IS_ENABLED: bool = cfg!(debug_assertions);

/// If a node has this file, its content seeds a delay at each fail point.
pub const SEED_FILE: &str = "/run/mosix-fail-point-seed";

/// A point in a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailPoint {
    /// The destination has read the offer.
    Offered,
    /// Home knows that the destination has accepted.
    Accepted,
    /// The source has copied the memory and started CRIU. The process still runs.
    Copied,
    /// CRIU has stopped the process at the source.
    Stopped,
    /// The process is frozen at the source, and its images are written but not sent.
    Dumped,
    /// The destination has all images.
    Received,
    /// The destination holds a complete copy, and has not reported it.
    Restored,
    /// Home has recorded the commit, and has not sent it.
    Committed,
    /// The copy runs, and the destination has not reported it.
    Running,
    /// Home knows that the copy runs. The original still exists.
    Done,
    /// The source of a post-copy has answered no request for the background yet.
    Supplying,
}

impl FailPoint {
    /// The points that every move reaches, in their order.
    pub const ALL: [Self; 10] = [
        Self::Offered,
        Self::Accepted,
        Self::Copied,
        Self::Stopped,
        Self::Dumped,
        Self::Received,
        Self::Restored,
        Self::Committed,
        Self::Running,
        Self::Done,
    ];

    /// Path of the socket. Only root can create it.
    #[must_use]
    pub fn socket(self) -> String {
        format!("/run/mosix-fail-point-{self:?}")
    }

    /// Depends only on the seed, the point, and the number of points that this process has reached.
    fn delay(self, seed: &[u8]) -> Duration {
        const DELAYS_MS: [u64; 8] = [0, 0, 0, 1, 3, 10, 30, 100];
        static REACHED: AtomicU32 = AtomicU32::new(0);
        let mut hasher = DefaultHasher::new();
        (seed, self as u8, REACHED.fetch_add(1, Ordering::Relaxed)).hash(&mut hasher);
        Duration::from_millis(DELAYS_MS[hasher.finish() as usize % DELAYS_MS.len()])
    }

    /// Blocks while a test holds this point.
    pub fn reach(self) {
        if IS_ENABLED && let Ok(seed) = std::fs::read(SEED_FILE) {
            std::thread::sleep(self.delay(&seed));
        }
        if IS_ENABLED && let Ok(mut test) = UnixStream::connect(self.socket()) {
            let _ = test.read_to_end(&mut Vec::new());
        }
    }
}
