//! Files that the guest is closing: until home has closed them, too, nobody can run or lock them. Without I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::environment::JobId;
use crate::holder::write_queue::Then;

/// A descriptor that was closed is taken for one of several after so many looks. The kernel tells of the last one at once, but this process may have no CPU.
const MAX_LOOKS: u8 = 50;

#[derive(Default)]
pub(super) struct Closing {
    /// By handle.
    files: BTreeMap<u64, (JobId, State)>,
    /// Each waiter with the handles that were closing when it began. Later closes must not starve it.
    waiting: Vec<(BTreeSet<u64>, Then)>,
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

    /// The job of each file.
    pub(super) fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.files.values().map(|(job, _)| *job)
    }

    /// A job has closed a descriptor.
    pub(super) fn may_close(&mut self, job: JobId, handle: u64) {
        self.files.entry(handle).or_insert((job, State::Maybe { looks: 0 }));
    }

    /// It was the last one.
    pub(super) fn closes(&mut self, handle: u64) {
        self.files.entry(handle).and_modify(|(_, state)| *state = State::Asked);
    }

    /// Home has closed the file, or the guest has turned out to keep it open. Returns who has waited for that.
    pub(super) fn closed(&mut self, handle: u64) -> Vec<Then> {
        self.files.remove(&handle);
        self.released()
    }

    /// Looks at what may have been closed. Returns who need not wait any more.
    pub(super) fn expire(&mut self) -> Vec<Then> {
        self.files.retain(|_, (_, state)| match state {
            State::Maybe { looks } => {
                *looks += 1;
                *looks < MAX_LOOKS
            }
            State::Asked => true,
        });
        self.released()
    }

    fn released(&mut self) -> Vec<Then> {
        self.waiting.iter_mut().for_each(|(handles, _)| handles.retain(|handle| self.files.contains_key(handle)));
        self.waiting.extract_if(.., |(handles, _)| handles.is_empty()).map(|(_, then)| then).collect()
    }

    /// Remembers what is to be done when home has closed all of a job. Returns it if that is so.
    pub(super) fn when_closed(&mut self, job: JobId, then: Then) -> Option<Then> {
        let handles: BTreeSet<u64> = self.files.iter().filter(|(_, (own, _))| *own == job).map(|(handle, _)| *handle).collect();
        if handles.is_empty() {
            return Some(then);
        }
        self.waiting.push((handles, then));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_close_does_not_delay_a_waiter() {
        let mut closing = Closing::default();
        closing.may_close(JobId::NONE, 7);
        assert!(closing.when_closed(JobId::NONE, Box::new(|| ())).is_none());
        closing.may_close(JobId::NONE, 8);
        assert_eq!((closing.closed(7).len(), closing.is_any()), (1, true));
    }

    #[test]
    fn what_may_have_been_closed_is_waited_for_but_not_for_long() {
        let mut closing = Closing::default();
        let waits = |closing: &mut Closing| closing.when_closed(JobId::NONE, Box::new(|| ())).is_none();
        assert!(!waits(&mut closing));
        closing.may_close(JobId::NONE, 7);
        assert!(waits(&mut closing) && closing.is_any());
        assert!((1..MAX_LOOKS).all(|_| closing.expire().is_empty()));
        assert_eq!((closing.expire().len(), closing.is_any()), (1, false));
        closing.may_close(JobId::NONE, 7);
        closing.closes(7);
        closing.closes(8);
        assert!(waits(&mut closing) && (0..=MAX_LOOKS).all(|_| closing.expire().is_empty()));
        assert_eq!((closing.closed(8).len(), closing.closed(7).len()), (0, 1));
    }
}
