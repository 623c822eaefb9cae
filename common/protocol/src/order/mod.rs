//! Whoever has seen a change, or a message sent after it, also sees every change that was complete before it.
//!
//! Effects travel between a guest and its home in *lanes*. A lane keeps its own order, and numbers its effects with *positions*. An effect that
//! could overtake another lane takes three steps:
//!
//! 1. **Collect.** Some earlier effects are still in the kernel: in a pipe, as a stub's pending signal, or as a fanotify event. They get their
//!    positions now.
//! 2. **Stamp.** The effect notes the last position of the other lane.
//! 3. **Hold.** It waits at a [`Gate`] until that position has been reached.
//!
//! `docs/design/order.md` lists the lanes and their gates, and `tests/order_model.rs` shows that each step is needed.

use std::collections::VecDeque;

/// Holds effects of type `T` until another lane has reached their positions. Position 0 is always reached.
#[derive(Debug, Clone)]
pub struct Gate<T> {
    reached: u64,
    requested: u64,
    /// Sorted by position, and then by arrival. The owner bounds it.
    held: VecDeque<(u64, T)>,
}

impl<T> Default for Gate<T> {
    fn default() -> Self {
        Self { reached: 0, requested: 0, held: VecDeque::new() }
    }
}

impl<T> Gate<T> {
    /// Holds an effect until `position` is reached. It may overtake effects that wait for later positions.
    pub fn hold(&mut self, position: u64, effect: T) {
        self.held.insert(self.held.partition_point(|(other, _)| *other <= position), (position, effect));
    }

    /// The same for an effect that must also follow all that are held.
    pub fn hold_last(&mut self, position: u64, effect: T) {
        self.hold(position.max(self.awaited()), effect);
    }

    /// The other lane has delivered all effects up to `position`.
    pub fn reach(&mut self, position: u64) {
        self.reached = self.reached.max(position);
    }

    /// Whether an effect with this position could pass.
    pub fn has_reached(&self, position: u64) -> bool {
        position <= self.reached
    }

    /// Takes the next effect that may pass.
    pub fn release(&mut self) -> Option<T> {
        self.held.front().filter(|(position, _)| self.has_reached(*position))?;
        self.held.pop_front().map(|(_, effect)| effect)
    }

    /// For a lane that reports its progress only on request: the position to ask it for, once.
    pub fn request(&mut self) -> Option<u64> {
        let awaited = self.awaited();
        (awaited > self.requested.max(self.reached)).then(|| {
            self.requested = awaited;
            awaited
        })
    }

    /// The number of held effects.
    pub fn len(&self) -> usize {
        self.held.len()
    }

    /// Whether no effect is held.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    fn awaited(&self) -> u64 {
        self.held.back().map_or(0, |(position, _)| *position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn released(gate: &mut Gate<char>, position: u64) -> String {
        gate.reach(position);
        std::iter::from_fn(|| gate.release()).collect()
    }

    #[test]
    fn effects_pass_by_position_and_then_by_arrival() {
        let mut gate = Gate::default();
        [(3, 'c'), (1, 'a'), (3, 'd'), (1, 'b')].into_iter().for_each(|(position, effect)| gate.hold(position, effect));
        gate.hold_last(0, 'e');
        assert_eq!([0, 2, 1, 3].map(|position| released(&mut gate, position)), ["", "ab", "", "cde"]);
        assert!(gate.is_empty() && gate.has_reached(3) && !gate.has_reached(4));
    }

    #[test]
    fn each_position_is_requested_once_and_only_if_an_effect_needs_it() {
        let mut gate = Gate::default();
        let mut request = |reached, position| {
            gate.reach(reached);
            gate.hold(position, ());
            gate.request()
        };
        assert_eq!([request(0, 0), request(0, 2), request(0, 2), request(0, 5), request(7, 7)], [None, Some(2), None, Some(5), None]);
    }
}
