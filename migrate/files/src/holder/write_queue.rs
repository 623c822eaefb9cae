//! The write-behind queue of both file systems: changes that the guest has made and home has not. Without I/O.
//!
//! Steps are numbered from 1. Home gets them in that order, one batch at a time.

use std::collections::VecDeque;

use mosix_protocol::order::Gate;

/// Called when home has done a step, or the step was dropped.
pub(crate) type Then = Box<dyn FnOnce() + Send>;

/// A change that can wait in a [`WriteQueue`].
pub(crate) trait Queued {
    /// Its size in a message.
    fn bytes(&self) -> usize;
    /// Appends `next` to this step if home can do both in one call.
    fn absorb(&mut self, next: &Self) -> bool;
}

/// Its user bounds it, by making a writer wait when [`Self::unfinished_bytes`] are too many.
pub(crate) struct WriteQueue<S> {
    /// The steps that home has not been given, each with the number of the first one that it contains.
    steps: VecDeque<(u64, S)>,
    queued_bytes: usize,
    /// First number and size of the batch that home is doing.
    batch: Option<(u64, usize)>,
    last: u64,
    /// It has reached the steps that home has done.
    waiting: Gate<Then>,
}

impl<S> Default for WriteQueue<S> {
    fn default() -> Self {
        Self { steps: VecDeque::new(), queued_bytes: 0, batch: None, last: 0, waiting: Gate::default() }
    }
}

impl<S: Queued> WriteQueue<S> {
    /// Adds a step, and returns its number.
    pub(crate) fn push(&mut self, step: S) -> u64 {
        self.last += 1;
        let growth = self.steps.back_mut().and_then(|(_, previous)| {
            let before = previous.bytes();
            previous.absorb(&step).then(|| previous.bytes() - before)
        });
        self.queued_bytes += growth.unwrap_or_else(|| step.bytes());
        if growth.is_none() {
            self.steps.push_back((self.last, step));
        }
        self.last
    }

    /// Takes the first step, and the following ones while they `fit`. `fits` sees the first one, too. Empty while home has a batch.
    pub(crate) fn begin(&mut self, mut fits: impl FnMut(&S) -> bool) -> Vec<S> {
        let Some(&(first, _)) = self.steps.front().filter(|_| self.batch.is_none()) else { return Vec::new() };
        let count = self.steps.iter().take_while(|(_, step)| fits(step)).count().max(1);
        let batch: Vec<S> = self.steps.drain(..count).map(|(_, step)| step).collect();
        let bytes = batch.iter().map(S::bytes).sum();
        self.queued_bytes -= bytes;
        self.batch = Some((first, bytes));
        batch
    }

    /// Home has answered the batch, and left the `rest` of it undone. Drops the steps that are `lost`, and returns the waiters that may go on.
    pub(crate) fn finish(&mut self, rest: Option<S>, lost: impl Fn(&S) -> bool) -> Vec<Then> {
        let Some((first, _)) = self.batch.take() else { return Vec::new() };
        rest.into_iter().for_each(|rest| self.steps.push_front((first, rest)));
        self.steps.retain(|(_, step)| !lost(step));
        self.queued_bytes = self.steps.iter().map(|(_, step)| step.bytes()).sum();
        self.waiting.reach(self.first_queued().map_or(self.last, |next| next - 1));
        std::iter::from_fn(|| self.waiting.release()).collect()
    }

    /// Keeps `then` until home has done all steps up to `number`. Returns it if that is so already.
    pub(crate) fn when_done(&mut self, number: u64, then: Then) -> Option<Then> {
        if self.is_done(number) {
            return Some(then);
        }
        self.waiting.hold(number, then);
        None
    }

    pub(crate) fn is_done(&self, number: u64) -> bool {
        self.waiting.has_reached(number)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.is_done(self.last)
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// The number of the oldest step that home has not been given.
    pub(crate) fn first_queued(&self) -> Option<u64> {
        self.steps.front().map(|(number, _)| *number)
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Also counts the batch that home is doing.
    pub(crate) fn unfinished_bytes(&self) -> usize {
        self.queued_bytes + self.batch.map_or(0, |(_, bytes)| bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words with the same first letter are joined.
    impl Queued for String {
        fn bytes(&self) -> usize {
            self.len()
        }

        fn absorb(&mut self, next: &Self) -> bool {
            (self[..1] == next[..1]).then(|| self.push_str(next)).is_some()
        }
    }

    fn queue(words: &[&str]) -> WriteQueue<String> {
        let mut queue = WriteQueue::default();
        for word in words {
            let number = queue.push((*word).to_owned());
            assert!(queue.when_done(number, Box::new(|| ())).is_none());
        }
        queue
    }

    #[test]
    fn later_steps_neither_join_a_batch_nor_delay_its_waiters() {
        let mut queue = queue(&["a1", "a2"]);
        assert_eq!(queue.begin(|_| true), ["a1a2"]);
        queue.push("a3".into());
        assert_eq!((queue.begin(|_| true).len(), queue.queued_bytes(), queue.unfinished_bytes()), (0, 2, 6));
        assert_eq!((queue.finish(None, |_| false).len(), queue.is_empty()), (2, false));
    }

    #[test]
    fn the_rest_of_a_short_write_comes_first() {
        let mut queue = queue(&["a1", "b1"]);
        assert_eq!(queue.begin(|_| false), ["a1"]);
        assert!(queue.finish(Some("1".into()), |_| false).is_empty());
        assert_eq!(queue.begin(|_| true), ["1", "b1"]);
    }

    #[test]
    fn nobody_waits_for_lost_steps() {
        let mut queue = queue(&["a1", "b1", "c1"]);
        queue.begin(|_| false);
        assert_eq!((queue.finish(None, |word| word == "b1").len(), queue.first_queued(), queue.queued_bytes()), (2, Some(3), 2));
    }
}
