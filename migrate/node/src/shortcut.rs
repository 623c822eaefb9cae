//! Lets data pass a task's event queue while that task is idle.
//!
//! The deputy and the guest task get all that happens through one queue each, which keeps output, births and exits in order. Most of it is
//! data that the task only forwards. If the queue is empty and no event is being handled, nothing can precede that data: whoever has read it
//! may forward it at once. Otherwise it goes through the queue.

use std::cell::RefCell;
use std::rc::Rc;

use tokio::sync::mpsc;

/// What is needed to forward data, shared by a task and those that send it events.
pub struct Shortcut<E, T> {
    events: mpsc::Sender<E>,
    way: RefCell<Option<Rc<T>>>,
}

impl<E, T> Shortcut<E, T> {
    /// For the task that receives `events`. Closed at first.
    pub fn new(events: mpsc::Sender<E>) -> Rc<Self> {
        Rc::new(Self { events, way: RefCell::new(None) })
    }

    /// The task waits for its next event. `None`: data must go through the queue in its present state.
    pub fn open(&self, way: Option<T>) {
        *self.way.borrow_mut() = way.map(Rc::new);
    }

    /// The task handles an event.
    pub fn close(&self) {
        *self.way.borrow_mut() = None;
    }

    /// `None` unless the task is idle. Use the result before the next `await`.
    pub fn get(&self) -> Option<Rc<T>> {
        let is_empty = self.events.capacity() == self.events.max_capacity();
        self.way.borrow().clone().filter(|_| is_empty)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn nothing_passes_an_event() {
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
