//! How urgently this node needs the memory of the processes that are leaving it.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use antidote::Mutex;
use mosix_model::Urgency;
use mosix_sys::pause::Pause;

/// `mosixd` repeats an urgency with each sample. It ends by itself in case `mosixd` does.
const LIFETIME: Duration = Duration::from_secs(2);
const WATCH_INTERVAL: Duration = Duration::from_millis(20);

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

    /// Stops the processes as soon as that is due, for at most `limit`. Nothing else can stop or examine them meanwhile.
    pub(crate) fn brake(&self, pids: Vec<i32>, limit: Duration) -> Brake {
        let (haste, (release, released)) = (self.clone(), channel());
        let watch = move || {
            while haste.urgency() != Urgency::Stop {
                if released.recv_timeout(WATCH_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
            let _pauses: Vec<Pause> = pids.into_iter().map(Pause::begin).collect();
            let _ = released.recv_timeout(limit);
        };
        Brake(Builder::new().name("brake".into()).spawn(watch).ok().map(|watcher| (release, watcher)))
    }
}

/// The processes run again when this is dropped.
pub(crate) struct Brake(Option<(Sender<()>, JoinHandle<()>)>);

impl Drop for Brake {
    fn drop(&mut self) {
        if let Some((release, watcher)) = self.0.take() {
            drop(release);
            let _ = watcher.join();
        }
    }
}
