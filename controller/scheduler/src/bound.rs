//! Processes that can only move with their parents, because they share a resource that cannot be shared between nodes.
//!
//! The result of inspecting one process applies to its whole [`SiblingGroup`]. The inspection may catch a child before its exec, while it still has all
//! resources of its parent. A finding therefore expires, and each confirmation doubles its lifetime.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use mosix_probe::ProcessSample;

use super::process_tree::SiblingGroup;
use super::troubles::backoff_after;

/// Maximum number of sibling groups. Beyond it, children are inspected one by one.
const MAX_GROUPS: usize = 10_000;

#[derive(Debug, Clone, Copy)]
struct Finding {
    until: Instant,
    /// Number of inspections with this result.
    inspections: u32,
}

/// Findings by sibling group.
#[derive(Debug, Default)]
pub(crate) struct Bound {
    groups: BTreeMap<SiblingGroup, Finding>,
}

impl Bound {
    /// Whether this process moves with its parent.
    pub(crate) fn holds(&self, process: &ProcessSample, now: Instant) -> bool {
        self.groups.get(&SiblingGroup::of(process)).is_some_and(|finding| finding.until > now)
    }

    /// Records that an inspection found the process bound to its parent.
    pub(crate) fn add(&mut self, process: &ProcessSample, now: Instant) {
        let inspections = self.groups.get(&SiblingGroup::of(process)).map_or(0, |finding| finding.inspections);
        if inspections > 0 || self.groups.len() < MAX_GROUPS {
            self.groups
                .insert(SiblingGroup::of(process), Finding { until: now + backoff_after(inspections), inspections: inspections + 1 });
        }
    }

    /// Forgets the children of processes that have ended.
    pub(crate) fn forget_ended(&mut self, processes: &[ProcessSample]) {
        if !self.groups.is_empty() {
            let parents: BTreeSet<u32> = processes.iter().map(|process| process.pid).collect();
            self.groups.retain(|group, _| parents.contains(&group.parent));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn findings_expire_and_last_longer_when_confirmed() {
        let parent = ProcessSample { pid: 5, ..ProcessSample::default() };
        let child = |pid| ProcessSample { pid, ppid: 5, ..ProcessSample::default() };
        let (mut bound, now) = (Bound::default(), Instant::now());
        assert!(!bound.holds(&child(6), now));
        bound.add(&child(6), now);
        assert!(bound.holds(&child(7), now), "a sibling of the same name");
        let later = now + backoff_after(0);
        assert!(!bound.holds(&child(7), later));
        bound.add(&child(7), later);
        assert!(bound.holds(&child(6), later + backoff_after(1) - Duration::from_millis(1)));
        bound.forget_ended(&[parent]);
        assert!(bound.holds(&child(6), later));
        bound.forget_ended(&[child(6)]);
        assert!(!bound.holds(&child(6), later));
    }
}
