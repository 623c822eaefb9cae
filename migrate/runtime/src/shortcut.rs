//! Lets data bypass a task's event queue while that task is idle.
//!
//! The deputy and the guest task each receive all events through one queue, which keeps output, forks and exits in order. Most events are data
//! that the task only forwards. If the queue is empty and no event is being handled, nothing can precede that data, so the task that has read it
//! may forward it at once. Otherwise it goes through the queue.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::mpsc;

/// Forwarding state, shared by a task and the senders of its events.
pub struct Shortcut<E, T> {
    events: mpsc::Sender<E>,
    state: RefCell<Option<Rc<T>>>,
}

impl<E, T> Shortcut<E, T> {
    /// Creates a closed shortcut for the task that receives `events`.
    pub fn new(events: mpsc::Sender<E>) -> Rc<Self> {
        Rc::new(Self { events, state: RefCell::new(None) })
    }

    /// Call this when the task waits for its next event. `None`: in the task's present state, data must go through the queue.
    pub fn open(&self, state: Option<T>) {
        *self.state.borrow_mut() = state.map(Rc::new);
    }

    /// Call this before the task handles an event.
    pub fn close(&self) {
        *self.state.borrow_mut() = None;
    }

    /// The forwarding state; `None` unless the task is idle. Use the result before the next `await`.
    pub fn get(&self) -> Option<Rc<T>> {
        let is_empty = self.events.capacity() == self.events.max_capacity();
        self.state.borrow().clone().filter(|_| is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn data_never_overtakes_an_event() {
        let (events, mut queue) = mpsc::channel(2);
        let shortcut = Shortcut::new(events.clone());
        assert_eq!(shortcut.get(), None, "the task has not begun");
        shortcut.open(Some(7));
        assert_eq!(shortcut.get().as_deref(), Some(&7));
        events.send("event").await.unwrap();
        assert_eq!(shortcut.get(), None, "an event waits");
        queue.recv().await.unwrap();
        shortcut.close();
        assert_eq!(shortcut.get(), None, "it is being handled");
        shortcut.open(None);
        assert_eq!(shortcut.get(), None);
        shortcut.open(Some(8));
        assert_eq!(shortcut.get().as_deref(), Some(&8));
    }
}
