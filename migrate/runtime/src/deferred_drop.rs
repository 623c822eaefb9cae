//! Shared values that take long to drop, because the kernel is slow to remove a network device or namespace, or waits for a file server.

use std::ops::Deref;
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::Duration;

/// Limit for closing a file. Only an unresponsive server takes longer.
pub const CLOSING: Duration = Duration::from_millis(5);

/// Like an [`Arc`], but the last owner does not wait for the value to be dropped: a separate thread does that.
pub struct Shared<T: Send + Sync + 'static> {
    value: Arc<T>,
    /// Dropped after `value`, so the guard holds the last reference to the value.
    guard: Arc<DropGuard<T>>,
}

struct DropGuard<T: Send + Sync + 'static>(Option<Arc<T>>, Duration);

impl<T: Send + Sync + 'static> Shared<T> {
    /// Wraps a value whose last owner does not wait for the drop.
    pub fn new(value: T) -> Self {
        Self::awaited(value, Duration::ZERO)
    }

    /// Wraps a value whose drop others observe, e.g. a file with locks: the last owner waits up to `patience` for the drop to finish.
    pub fn awaited(value: T, patience: Duration) -> Self {
        let value = Arc::new(value);
        Self { guard: Arc::new(DropGuard(Some(value.clone()), patience)), value }
    }

    /// A weak reference, for work that is pointless once all owners are gone.
    pub fn downgrade(&self) -> Weak<T> {
        Arc::downgrade(&self.value)
    }
}

impl<T: Send + Sync + 'static> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), guard: self.guard.clone() }
    }
}

impl<T: Send + Sync + 'static> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: Send + Sync + 'static> Drop for DropGuard<T> {
    fn drop(&mut self) {
        let last = self.0.take();
        // If no thread can be started, the value is dropped here.
        let (done_sender, done) = mpsc::channel::<()>();
        let work = move || {
            drop(last);
            drop(done_sender);
        };
        if thread::Builder::new().name("ending".to_owned()).spawn(work).is_ok() {
            let _ = done.recv_timeout(self.1);
        }
    }
}

/// Drops the memory tracker on a helper thread: the kernel takes long to remove the write protection, which must block neither the event
/// loop nor the stopped process.
pub fn drop_later(follower: Option<mosix_pages::Source>) {
    if let Some(follower) = follower {
        tokio::task::spawn_blocking(move || drop(follower));
    }
}

#[cfg(test)]
mod tests {
    use std::thread::ThreadId;

    use super::*;

    struct ReportsDrop(mpsc::Sender<ThreadId>);

    impl Drop for ReportsDrop {
        fn drop(&mut self) {
            self.0.send(thread::current().id()).unwrap();
        }
    }

    #[test]
    fn the_value_is_dropped_on_another_thread() {
        let (sender, receiver) = mpsc::channel();
        let one = Shared::new(ReportsDrop(sender));
        let other = one.clone();
        drop(one);
        assert!(receiver.try_recv().is_err(), "there is still another one");
        drop(other);
        assert_ne!(receiver.recv().unwrap(), thread::current().id());
    }
}
