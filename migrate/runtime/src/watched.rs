//! State that notifies an observer of each change automatically.

use std::cell::{Ref, RefCell, RefMut};
use std::ops::{Deref, DerefMut};
use std::rc::Rc;

use tokio::sync::Notify;

/// A [`RefCell`] that notifies after each mutable borrow.
#[derive(Debug)]
pub struct Watched<T> {
    value: RefCell<T>,
    changed: Rc<Notify>,
}

impl<T> Watched<T> {
    /// Wraps `value`; each change notifies `changed`.
    pub fn new(value: T, changed: &Rc<Notify>) -> Self {
        Self { value: RefCell::new(value), changed: changed.clone() }
    }

    /// Borrows the value without a notification.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.value.borrow()
    }

    /// Borrows the value mutably; the observer is notified when the borrow ends.
    pub fn borrow_mut(&self) -> Change<'_, T> {
        Change { value: self.value.borrow_mut(), changed: &self.changed }
    }
}

/// A mutable borrow of a [`Watched`] value, which notifies when it is dropped.
pub struct Change<'a, T> {
    value: RefMut<'a, T>,
    changed: &'a Notify,
}

impl<T> Deref for Change<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Change<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T> Drop for Change<'_, T> {
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}
