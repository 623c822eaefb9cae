//! Ushering before memory runs out.
//!
//! A [`Pool`] is memory with a limit: that of the node, or that which its guests may use. Processes leave when the pool is expected to reach its limit
//! before a copy could be complete. Growth is expected to last as long again as it has, so a program that fills its arrays at its start drives nobody away.
//! If the limit is nevertheless about to be reached, the growers are stopped until the copy is complete.
//!
//! Guests leave first, whether they compute or sleep. The node's own processes leave only while memory grows, and only for a node with more room.

use crate::eligible::movable;
use mosix_model::{Candidate, Local, Move, NodeId, Params, Rule, Terms, Urgency};
use rand::Rng;

use crate::view::{Peer, View};
use crate::window::Window;

/// Seconds from a sample to the first copied page, and from the last page to the freeze.
const LEAD_S: f64 = 3.0;
/// A copy may take so much longer than predicted: what grows meanwhile must be copied, too.
const COPY_MARGIN: f64 = 1.5;
/// Growers are stopped so many seconds before the limit: they run again while CRIU starts.
const STOP_LEAD_S: f64 = 1.5;
/// Time constant of the mean rate of growth, in seconds.
const SMOOTHING_S: f64 = 1.0;
/// A lower rate is no growth.
const MIN_BYTES_PER_S: f64 = (64 << 10) as f64;

/// How an amount of memory grows.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Growth {
    /// Mean of the last seconds; 0 if it shrinks.
    pub bytes_per_s: f64,
    /// For how long it has grown.
    pub lasted_s: f64,
}

impl Growth {
    /// The same after it has changed by `bytes` in a further `passed_s` seconds.
    #[must_use]
    pub fn after(self, bytes: f64, passed_s: f64) -> Self {
        if passed_s <= 0.0 {
            return self;
        }
        // The first measurement counts in full: there may be no time for a second one.
        let weight = if self.lasted_s > 0.0 { 1.0 - (-passed_s / SMOOTHING_S).exp() } else { 1.0 };
        let bytes_per_s = self.bytes_per_s + weight * (bytes / passed_s - self.bytes_per_s);
        if bytes_per_s >= MIN_BYTES_PER_S { Self { bytes_per_s, lasted_s: self.lasted_s + passed_s } } else { Self::default() }
    }

    /// Whether it grows.
    pub fn is_some(self) -> bool {
        self.bytes_per_s > 0.0
    }

    /// Expected growth until a copy of `copy_s` seconds is complete.
    pub fn during(self, copy_s: f64) -> u64 {
        (self.bytes_per_s * (LEAD_S + COPY_MARGIN * copy_s).min(self.lasted_s.max(LEAD_S))) as u64
    }
}

/// Memory with a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Pool {
    /// In use now.
    pub used_bytes: u64,
    /// Processes leave so that this is not reached.
    pub limit_bytes: u64,
    /// Growers are stopped so that this is not reached.
    pub hard_limit_bytes: u64,
    /// Of what is in use.
    pub growth: Growth,
}

impl Pool {
    /// By how much the limit will be exceeded when a copy of `copy_s` seconds is complete.
    pub fn shortfall(&self, copy_s: f64) -> u64 {
        self.used_bytes.saturating_add(self.growth.during(copy_s)).saturating_sub(self.limit_bytes)
    }

    /// What is to be done now.
    pub fn urgency(&self, copy_s: f64) -> Urgency {
        let soon = self.used_bytes.saturating_add((self.growth.bytes_per_s * STOP_LEAD_S) as u64);
        match self.shortfall(copy_s) {
            0 => Urgency::None,
            _ if self.growth.is_some() && soon > self.hard_limit_bytes => Urgency::Stop,
            _ => Urgency::Leave,
        }
    }
}

/// A pool that is short, without the processes that are leaving it already.
#[derive(Debug, Clone, Copy)]
pub struct Shortage<'a> {
    /// The pool.
    pub pool: Pool,
    /// Predicted time for the copy of its fastest grower.
    pub copy_s: f64,
    /// The growth of each of [`Local::candidates`].
    pub growths: &'a [Growth],
    /// Processes of this home may leave, too.
    pub moves_own: bool,
}

/// Picks the next process to leave a pool, if one must and can. `local` has all processes that could free memory, also those that sleep.
pub fn relieve(
    params: &Params,
    (local, shortage): (&Local, &Shortage<'_>),
    window: &Window,
    now_s: f64,
    rng: &mut impl Rng,
    tried: &[NodeId],
) -> Option<Move> {
    let Shortage { pool, copy_s, growths, moves_own } = *shortage;
    let shortfall = pool.shortfall(copy_s);
    if shortfall == 0 || !params.usher || !local.figures.is_sane() || local.outgoing >= params.max_out {
        return None;
    }
    let is_guest = |candidate: &Candidate| candidate.home != local.figures.node;
    let may_leave = |candidate: &Candidate| is_guest(candidate) || moves_own && pool.growth.is_some() && !candidate.affinity.stays;
    let all = local.candidates.iter().zip(growths).filter(|(candidate, _)| movable(candidate).is_ok() && may_leave(candidate));
    let mut order: Vec<_> = all.map(|(it, growth)| (it, it.memory_bytes.saturating_add(growth.during(copy_s)), growth.is_some())).collect();
    // Moving small processes of the owner would only delay the end.
    order.retain(|(candidate, frees, _)| is_guest(candidate) || *frees >= shortfall / 2);
    // A grower would soon be short again. Of the others: the smallest that is enough, else the largest.
    let rank = |frees: u64| if frees >= shortfall { (0, frees) } else { (1, u64::MAX - frees) };
    order.sort_by_key(|(candidate, frees, grows)| (!is_guest(candidate), !grows, rank(*frees), candidate.key));
    let view = View::new(params, local, window, now_s, tried, rng);
    let left_here = pool.limit_bytes.saturating_sub(pool.used_bytes);
    order.into_iter().find_map(|(candidate, frees, grows)| {
        let least = if is_guest(candidate) { candidate.memory_bytes } else { frees.max(candidate.memory_bytes.saturating_add(left_here)) };
        let with_room = view.peers.iter().filter(|peer| peer.lets_in(candidate));
        let with_room = with_room.filter_map(|peer| Some((peer, peer.room_within(params.memory_limit).filter(|room| *room >= least)?)));
        // The fastest node that has room for twice as much, else the one with most room.
        let enough = if grows { frees.saturating_mul(2) } else { 0 };
        let time = |peer: &Peer<'_>| (1.0 + candidate.drag(peer.node())) * peer.time_with(candidate);
        let (peer, _) =
            with_room.min_by(|(a, a_room), (b, b_room)| enough.min(*b_room).cmp(&enough.min(*a_room)).then(time(a).total_cmp(&time(b))))?;
        Some(Move { key: candidate.key, target: peer.node(), predicted_gain_s: 0.0, rule: Rule::Usher, terms: Terms::Room })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn pool(used_mib: u64, mib_per_s: u64, lasted_s: f64) -> Pool {
        let growth = Growth { bytes_per_s: (mib_per_s * MIB) as f64, lasted_s };
        Pool { used_bytes: used_mib * MIB, limit_bytes: 950 * MIB, hard_limit_bytes: 980 * MIB, growth }
    }

    #[test]
    fn urgency_rises_with_growth_and_with_the_time_to_copy() {
        assert_eq!(pool(900, 0, 0.0).urgency(100.0), Urgency::None);
        assert_eq!(pool(990, 0, 0.0).urgency(1.0), Urgency::Leave, "nobody grows who could be stopped");
        assert_eq!([1.0, 30.0].map(|copy_s| pool(600, 10, 60.0).urgency(copy_s)), [Urgency::None, Urgency::Leave]);
        assert_eq!(pool(600, 10, 5.0).urgency(30.0), Urgency::None, "it has only just begun");
        assert_eq!([700, 900].map(|used_mib| pool(used_mib, 80, 9.0).urgency(1.0)), [Urgency::Leave, Urgency::Stop]);
    }

    #[test]
    fn growth_is_known_at_once_and_ends_after_some_seconds() {
        let growing = Growth::default().after((10 * MIB) as f64, 0.2);
        assert_eq!(growing, Growth { bytes_per_s: (50 * MIB) as f64, lasted_s: 0.2 });
        assert!(growing.after(0.0, 1.0).is_some());
        assert_eq!((0..8).fold(growing, |growth, _| growth.after(0.0, 1.0)), Growth::default());
        assert_eq!(growing.after(-((500 * MIB) as f64), 1.0), Growth::default());
    }
}
