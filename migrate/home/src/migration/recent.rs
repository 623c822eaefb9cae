//! Comparisons with a destination that need not be repeated for each job of a burst.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A change at the destination is noticed after this time.
const LIFETIME: Duration = Duration::from_secs(2);

/// Results by destination and by the state of home for which they hold. Old ones are removed whenever one is added.
pub(crate) struct Recent<K, V>(RefCell<BTreeMap<(String, K), (Instant, V)>>);

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<K: Ord + Clone, V: Clone> Recent<K, V> {
    pub(super) fn get(&self, destination: &str, state: &K, now: Instant) -> Option<V> {
        let all = self.0.borrow();
        all.get(&(destination.to_owned(), state.clone())).filter(|(at, _)| now < *at + LIFETIME).map(|(_, result)| result.clone())
    }

    pub(super) fn insert(&self, destination: &str, state: K, result: V, now: Instant) {
        let mut all = self.0.borrow_mut();
        all.retain(|_, (at, _)| now < *at + LIFETIME);
        all.insert((destination.to_owned(), state), (now, result));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_holds_for_one_destination_and_state_and_not_for_long() {
        let (recent, now) = (Recent::default(), Instant::now());
        recent.insert("ws2", 1, 'a', now);
        let found = [("ws2", 1, now), ("ws3", 1, now), ("ws2", 2, now), ("ws2", 1, now + LIFETIME)];
        assert_eq!(found.map(|(node, state, at)| recent.get(node, &state, at)), [Some('a'), None, None, None]);
    }
}
