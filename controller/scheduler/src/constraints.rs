//! What users want of their processes, and this node's owner of guests. The daemon's `rules` tells it.

use std::collections::BTreeMap;
use std::time::Duration;

use mosix_link::local::Guest;
use mosix_policy::{Affinity, Candidate, GuestRoom, Move, NodeId, Stance};

use super::Scheduler;
use super::measure::guest_with;
use crate::migrator::memory_of;

impl Scheduler {
    /// What this node's owner wants of the processes on it, now.
    pub fn stance(&self) -> Stance {
        self.constraints.stance.get()
    }

    /// Changes that.
    pub fn set_stance(&self, stance: Stance) {
        if self.constraints.stance.replace(stance) != stance {
            self.wake();
        }
    }

    /// Why no guests may be here now; `None`: they may.
    pub fn why_closed(&self) -> Option<String> {
        self.constraints.closed.borrow().clone()
    }

    /// Changes that. Returns what it was.
    pub fn set_closed(&self, why: Option<String>) -> Option<String> {
        self.constraints.closed.replace(why)
    }

    /// What all guests together may use.
    pub fn set_guest_limits(&self, limits: GuestRoom) {
        self.constraints.guest_limits.set(limits);
    }

    /// What users want of processes of this home, by policy key; of those that are away by group.
    pub fn set_affinities(&self, own: BTreeMap<u64, Affinity>) {
        *self.constraints.own.borrow_mut() = own;
    }

    /// The same of guests of another home.
    pub fn set_guest_affinities(&self, home: NodeId, guests: BTreeMap<u64, Affinity>) {
        self.constraints.guests.borrow_mut().insert(home, guests);
        self.wake();
    }
}

/// Processes of other homes that have come here, the first ones first, with their memory if that matters.
pub fn foreign(scheduler: &Scheduler) -> Vec<(u64, Duration, u64)> {
    let (guests, is_limited) = (scheduler.migrator.guests(), scheduler.constraints.guest_limits.get().memory_bytes < u64::MAX);
    let bytes = |guest| if is_limited { memory_of(guest) } else { 0 };
    let has_come = |guest: &Guest| guest.running || guest.outer_pid.is_some();
    let foreign = guests.iter().filter(|(_, guest)| guest.home != scheduler.node.identity.name() && has_come(guest));
    let mut found: Vec<_> = foreign.map(|(group, guest)| (*group, guest.since.elapsed(), bytes(guest))).collect();
    found.sort_by_key(|(_, here, _)| std::cmp::Reverse(*here));
    found
}

/// Has them count in a decision.
pub(super) fn apply(scheduler: &Scheduler, candidates: &mut [Candidate]) {
    let (own, told, guests) = (scheduler.constraints.own.borrow(), scheduler.constraints.guests.borrow(), scheduler.migrator.guests());
    if own.is_empty() && told.values().all(BTreeMap::is_empty) {
        return;
    }
    // Guests of this home have been away and come back.
    let of_guest = |group: u64| own.get(&group).or_else(|| told.get(&scheduler.node.id_of(&guests.get(&group)?.home)?)?.get(&group));
    let is_any_guest = guests.keys().any(|group| of_guest(*group).is_some());
    for candidate in candidates {
        let part_of = || is_any_guest.then(|| guest_with(scheduler, candidate.key)).flatten().and_then(of_guest);
        if let Some(affinity) = own.get(&candidate.key).or_else(|| of_guest(candidate.key)).or_else(part_of) {
            affinity.attach(candidate);
        }
    }
}

/// Why the balancer moves a process, if a rule is the reason.
pub(super) fn reason(scheduler: &Scheduler, candidate: &Candidate, action: &Move) -> Option<String> {
    let (affinity, here) = (&candidate.affinity, scheduler.node.id());
    if affinity.avoid.contains(&here) {
        Some("a rule keeps it from where it was".to_owned())
    } else if affinity.prefer.contains(&action.target) && !affinity.prefer.contains(&here) {
        Some("a rule prefers that node".to_owned())
    } else if affinity.together.iter().any(|partner| partner.node == action.target) {
        Some("a rule wants it together with others there".to_owned())
    } else {
        None
    }
}
