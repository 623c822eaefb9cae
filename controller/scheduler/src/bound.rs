//! Processes that move with their parents only, since they share with others what two nodes cannot share.
//!
//! A look at one process tells it of its [`Kind`]. The look may have met a child that had not become its program yet, and had all that its parent has. So what
//! it told holds for a while only, after each further look that confirms it twice as long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosix_probe::ProcessSample;

use super::process_tree::Kind;
use super::troubles::pause_after;

/// Kinds that are remembered. The children of further ones are looked at one by one.
const MAX_KINDS: usize = 10_000;

#[derive(Debug, Clone, Copy)]
struct Finding {
    until: Instant,
    /// Looks that have told so.
    looks: u32,
}

/// What is known of kinds of processes.
#[derive(Debug, Default)]
pub(crate) struct Bound {
    kinds: BTreeMap<Kind, Finding>,
}

impl Bound {
    /// Whether this process moves with its parent.
    pub(crate) fn holds(&self, process: &ProcessSample, now: Instant) -> bool {
        self.kinds.get(&Kind::of(process)).is_some_and(|finding| finding.until > now)
    }

    /// A look has told that it must.
    pub(crate) fn add(&mut self, process: &ProcessSample, now: Instant) {
        let looks = self.kinds.get(&Kind::of(process)).map_or(0, |finding| finding.looks);
        if looks > 0 || self.kinds.len() < MAX_KINDS {
            self.kinds.insert(Kind::of(process), Finding { until: now + pause_after(looks), looks: looks + 1 });
        }
    }

    /// Forgets the children of processes that have ended.
    pub(crate) fn forget_ended(&mut self, processes: &[ProcessSample]) {
        if !self.kinds.is_empty() {
            let parents: BTreeSet<u32> = processes.iter().map(|process| process.pid).collect();
            self.kinds.retain(|kind, _| parents.contains(&kind.parent));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_a_look_has_told_ends_and_lasts_longer_when_it_is_confirmed() {
        let parent = ProcessSample { pid: 5, ..ProcessSample::default() };
        let child = |pid| ProcessSample { pid, ppid: 5, ..ProcessSample::default() };
        let (mut bound, now) = (Bound::default(), Instant::now());
        assert!(!bound.holds(&child(6), now));
        bound.add(&child(6), now);
        assert!(bound.holds(&child(7), now), "a sibling of the same name");
        let later = now + pause_after(0);
        assert!(!bound.holds(&child(7), later));
        bound.add(&child(7), later);
        assert!(bound.holds(&child(6), later + pause_after(1) - Duration::from_millis(1)));
        bound.forget_ended(&[parent]);
        assert!(bound.holds(&child(6), later));
        bound.forget_ended(&[child(6)]);
        assert!(!bound.holds(&child(6), later));
    }
}
