//! Files that the guest is closing: until home has closed them, too, nobody can run or lock them. Without I/O.

use std::collections::BTreeMap;

/// A descriptor that was closed is taken for one of several after so many looks. The kernel tells of the last one at once, but this process may have no CPU.
const MAX_LOOKS: u8 = 50;

pub(super) type Then = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Closing {
    /// By handle.
    files: BTreeMap<u64, State>,
    /// What is to be done when there are none.
    waiting: Vec<Then>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// One of its descriptors was closed, so many looks ago. If others are left it does not count for long.
    Maybe { looks: u8 },
    /// Home is asked to close it.
    Asked,
}

impl Closing {
    pub(super) fn is_any(&self) -> bool {
        !self.files.is_empty()
    }

    /// The guest has closed a descriptor.
    pub(super) fn may_close(&mut self, handle: u64) {
        self.files.entry(handle).or_insert(State::Maybe { looks: 0 });
    }

    /// It was the last one.
    pub(super) fn closes(&mut self, handle: u64) {
        self.files.entry(handle).and_modify(|state| *state = State::Asked);
    }

    /// Home has closed the file. Returns who has waited for that.
    pub(super) fn closed(&mut self, handle: u64) -> Vec<Then> {
        self.files.remove(&handle);
        self.released()
    }

    /// Looks at what may have been closed. Returns who need not wait any more.
    pub(super) fn expire(&mut self) -> Vec<Then> {
        self.files.retain(|_, state| match state {
            State::Maybe { looks } => {
                *looks += 1;
                *looks < MAX_LOOKS
            }
            State::Asked => true,
        });
        self.released()
    }

    fn released(&mut self) -> Vec<Then> {
        if self.is_any() { Vec::new() } else { std::mem::take(&mut self.waiting) }
    }

    /// Remembers what is to be done when home has closed all. Returns it if that is so.
    pub(super) fn when_closed(&mut self, then: Then) -> Option<Then> {
        if !self.is_any() {
            return Some(then);
        }
        self.waiting.push(then);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_may_have_been_closed_is_waited_for_but_not_for_long() {
        let mut closing = Closing::default();
        let waits = |closing: &mut Closing| closing.when_closed(Box::new(|| ())).is_none();
        assert!(!waits(&mut closing));
        closing.may_close(7);
        assert!(waits(&mut closing) && closing.is_any());
        assert!((1..MAX_LOOKS).all(|_| closing.expire().is_empty()));
        assert_eq!((closing.expire().len(), closing.is_any()), (1, false));
        closing.may_close(7);
        closing.closes(7);
        closing.closes(8);
        assert!(waits(&mut closing) && (0..=MAX_LOOKS).all(|_| closing.expire().is_empty()));
        assert_eq!((closing.closed(8).len(), closing.closed(7).len()), (0, 1));
    }
}
