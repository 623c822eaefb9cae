//! Placement constraints: users' affinities, and the limits that this node's owner sets for guests. The daemon's `rules` module supplies them.

use std::collections::BTreeMap;
use std::time::Duration;

use mosix_policy::{Affinity, Candidate, GuestRoom, Move, NodeId, Stance};
use mosix_protocol::local::Guest;

use super::Scheduler;
use super::measure::guest_containing;
use crate::migrator::memory_of;

impl Scheduler {
    /// Whether this node is currently open, evicts its guests, or is drained.
    pub fn stance(&self) -> Stance {
        self.constraints.stance.get()
    }

    /// Sets the stance, and wakes the balancer if it has changed.
    pub fn set_stance(&self, stance: Stance) {
        if self.constraints.stance.replace(stance) != stance {
            self.wake();
        }
    }

    /// The reason why this node is closed to guests; `None` if it is not.
    pub fn why_closed(&self) -> Option<String> {
        self.constraints.closed.borrow().clone()
    }

    /// Sets or clears the reason why this node is closed to guests. Returns the previous one.
    pub fn set_closed(&self, why: Option<String>) -> Option<String> {
        self.constraints.closed.replace(why)
    }

    /// Sets the limits for all guests together.
    pub fn set_guest_limits(&self, limits: GuestRoom) {
        self.constraints.guest_limits.set(limits);
    }

    /// Sets the affinities of this home's processes, by policy key; for processes that are away the key is the group.
    pub fn set_affinities(&self, own: BTreeMap<u64, Affinity>) {
        *self.constraints.own.borrow_mut() = own;
    }

    /// Sets the affinities of the guests from `home`, by group.
    pub fn set_guest_affinities(&self, home: NodeId, guests: BTreeMap<u64, Affinity>) {
        self.constraints.guests.borrow_mut().insert(home, guests);
        self.wake();
    }
}

/// Guests from other homes in order of arrival: group, time on this node, and memory in bytes (0 unless guest memory is limited).
pub fn foreign(scheduler: &Scheduler) -> Vec<(u64, Duration, u64)> {
    let (guests, is_limited) = (scheduler.migrator.guests(), scheduler.guest_limit_bytes() < u64::MAX);
    let measured = |group| scheduler.measured.memory.borrow().guests.get(group).map_or(0, |usage| usage.bytes);
    let bytes = |group, guest| if is_limited { memory_of(guest).max(measured(group)) } else { 0 };
    let has_arrived = |guest: &Guest| guest.running || guest.outer_pid.is_some();
    let foreign = guests.iter().filter(|(_, guest)| guest.home != scheduler.node.identity.name() && has_arrived(guest));
    let mut found: Vec<_> = foreign.map(|(group, guest)| (*group, guest.since.elapsed(), bytes(group, guest))).collect();
    found.sort_by_key(|(_, here, _)| std::cmp::Reverse(*here));
    found
}

/// Attaches affinities to the candidates of a decision.
pub(super) fn apply(scheduler: &Scheduler, candidates: &mut [Candidate]) {
    let (own, reported, guests) = (scheduler.constraints.own.borrow(), scheduler.constraints.guests.borrow(), scheduler.migrator.guests());
    if own.is_empty() && reported.values().all(BTreeMap::is_empty) {
        return;
    }
    // `own` also covers guests: processes of this home that have returned.
    let of_guest = |group: u64| own.get(&group).or_else(|| reported.get(&scheduler.node.id_of(&guests.get(&group)?.home)?)?.get(&group));
    let is_any_guest = guests.keys().any(|group| of_guest(*group).is_some());
    for candidate in candidates {
        let part_of = || is_any_guest.then(|| guest_containing(scheduler, candidate.key)).flatten().and_then(of_guest);
        if let Some(affinity) = own.get(&candidate.key).or_else(|| of_guest(candidate.key)).or_else(part_of) {
            affinity.attach(candidate);
        }
    }
}

/// The reason for a move, if it follows from an affinity rule.
pub(super) fn reason(scheduler: &Scheduler, candidate: &Candidate, action: &Move) -> Option<String> {
    let (affinity, here) = (&candidate.affinity, scheduler.node.id());
    if affinity.avoid.contains(&here) {
        Some("an `avoid` rule excludes its previous node".to_owned())
    } else if affinity.prefer.contains(&action.target) && !affinity.prefer.contains(&here) {
        Some("a rule prefers that node".to_owned())
    } else if affinity.together.iter().any(|partner| partner.node == action.target) {
        Some("a `together` rule places it with processes there".to_owned())
    } else {
        None
    }
}
