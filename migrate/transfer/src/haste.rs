//! How urgently this node needs the memory of the processes that are leaving it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use antidote::Mutex;
use mosix_model::Urgency;
use mosix_sys::pause::Pause;

/// `mosixd` repeats an urgency with each sample. It ends by itself in case `mosixd` does.
const LIFETIME: Duration = Duration::from_secs(2);

/// What `mosixd` has said last. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Haste(Arc<Mutex<Option<(Urgency, Instant)>>>);

impl Haste {
    /// Applies to all moves from this shim, also to those that are under way.
    pub fn set(&self, urgency: Urgency) {
        *self.0.lock() = Some((urgency, Instant::now()));
    }

    pub(crate) fn urgency(&self) -> Urgency {
        let said = *self.0.lock();
        said.filter(|(_, at)| at.elapsed() < LIFETIME).map_or(Urgency::None, |(urgency, _)| urgency)
    }

    /// A callback for one round: says whether to copy at full speed, and stops the processes when that is due. They run again when it is dropped.
    pub(crate) fn watch(&self, pids: Vec<i32>) -> impl Fn() -> bool + Sync {
        let pauses = OnceLock::<Vec<Pause>>::new();
        move || {
            let urgency = self.urgency();
            if urgency == Urgency::Stop {
                pauses.get_or_init(|| pids.iter().copied().map(Pause::begin).collect());
            }
            urgency != Urgency::None
        }
    }
}
