//! Judging moves by their results: whether a process gets on better away than it would at its home.
//!
//! A move is decided on a prediction, and no prediction tells what a process will want of its home: locks, files that home serves, answers of its neighbours. Its work tells. While it
//! waits it uses no CPU, so that the work that it gets done in a second shows how much of that second was lost.
//!
//! [`Pace`] is how it got on at home, [`judge`] compares. What being away costs is told as [`crate::Candidate::kappa`], the unit of all decisions: with that the
//! next process of the program leaves only if it gains all the same.

use mosix_model::{Figures, time_per_work};
use serde::{Deserialize, Serialize};

/// It must get so many times as much done at home to be slower away: measurements differ by less without a reason.
const CLEARLY: f64 = 1.25;
/// More makes no difference to any decision.
const MOST: f64 = 100.0;

/// How a process gets on at its home, or a tree of processes that can only move together.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Pace {
    /// Its threads that want a CPU, on average.
    pub demand: f64,
    /// Work that it gets done in a second: CPU seconds times speed.
    pub work_per_s: f64,
}

impl Pace {
    /// How many CPUs it can use at once.
    pub fn cpus(&self) -> u16 {
        // A float becomes the nearest possible number.
        (self.demand.round() as u16).max(1)
    }

    /// Moves towards a newer measurement by this share of the difference.
    pub fn follow(&mut self, newer: Self, share: f64) {
        self.demand += share * (newer.demand - self.demand);
        self.work_per_s += share * (newer.work_per_s - self.work_per_s);
    }

    /// Seconds of its threads for a unit of work in which they want no CPU, for they wait for disks, people or each other. It takes them along wherever it runs.
    fn idle_s(&self) -> f64 {
        (f64::from(self.cpus()) - self.demand).max(0.0) / self.work_per_s.max(f64::MIN_POSITIVE)
    }

    /// Work that it gets done in a second on a node whose figures count it already, if nothing there slows it down.
    pub fn expected(&self, node: &Figures) -> f64 {
        f64::from(self.cpus()) / (self.idle_s() + time_per_work(node, 0.0))
    }
}

/// What came of a move.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Judgement {
    /// Work that it gets done in a second where it is.
    pub away: f64,
    /// What it would at home now.
    pub at_home: f64,
    /// Extra time per unit of work that it needs for being away, as in [`crate::Candidate::kappa`].
    pub kappa: f64,
}

impl Judgement {
    /// Whether it should come home.
    pub fn is_slower(&self) -> bool {
        self.at_home > CLEARLY * self.away
    }
}

/// Judges a process that got on at home like `before`, and gets `away` done in a second on the node `there`. The figures of `home` do not count it, those of
/// `there` do. `None` if the numbers make no sense.
pub fn judge(before: &Pace, home: &Figures, there: &Figures, away: f64) -> Option<Judgement> {
    let is_sane =
        home.is_sane() && there.is_sane() && before.demand.is_finite() && before.work_per_s > 0.0 && before.work_per_s.is_finite();
    if !is_sane || !away.is_finite() || away < 0.0 {
        return None;
    }
    let cpus = f64::from(before.cpus());
    let extra_s = cpus / away - cpus / before.expected(there);
    // The policy multiplies by the time that a unit of work takes on a free CPU.
    let kappa = (extra_s * there.speed).clamp(0.0, MOST);
    Some(Judgement { away, at_home: before.expected(&home.with_more(before.cpus(), 0)), kappa })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    fn node(committed: u16) -> Figures {
        Figures { node: NodeId(0), speed: 1.0, cpus: 1, committed, memory_total_bytes: 1 << 33, memory_used_bytes: 1 << 30 }
    }

    /// One of three that compute on one CPU.
    const THIRD: Pace = Pace { demand: 1.0, work_per_s: 1.0 / 3.0 };

    #[test]
    fn who_waits_for_home_is_slower_only_if_home_has_more_to_give() {
        let judged = |home, away| judge(&THIRD, &node(home), &node(1), away).unwrap();
        assert!(!judged(2, 1.0).is_slower() && judged(2, 1.0).kappa == 0.0);
        // It computes for a quarter of the time: 3 s of waiting for a second of work.
        let waits = judged(2, 0.25);
        assert!(waits.is_slower() && (waits.kappa - 3.0).abs() < 1e-9 && (waits.at_home - 1.0 / 3.0).abs() < 1e-9, "{waits:?}");
        assert!(!judged(4, 0.25).is_slower(), "four others have come since");
        assert!(judged(0, 0.7).is_slower(), "they have ended");
        assert!(judged(2, 0.0).is_slower() && judged(2, 0.0).kappa == MOST);
    }

    #[test]
    fn what_it_waits_for_anywhere_is_not_the_moves_fault() {
        // It slept for half of its time at home, on a CPU of its own: a second of sleep for a second of work.
        let sleeper = Pace { demand: 0.5, work_per_s: 0.5 };
        let judged = judge(&sleeper, &node(0), &node(1), 0.5).unwrap();
        assert!(!judged.is_slower() && judged.kappa < 1e-9, "{judged:?}");
    }

    #[test]
    fn a_pool_is_judged_as_a_whole() {
        let pool = Pace { demand: 3.9, work_per_s: 1.0 };
        let wide = Figures { cpus: 4, ..node(4) };
        assert!(!judge(&pool, &node(0), &wide, 3.6).unwrap().is_slower());
        assert!(judge(&pool, &wide, &wide, 1.0).unwrap().is_slower());
    }

    #[test]
    fn nonsense_is_not_judged() {
        for (before, away) in
            [(THIRD, f64::NAN), (THIRD, -1.0), (Pace { work_per_s: 0.0, ..THIRD }, 1.0), (Pace { demand: f64::NAN, ..THIRD }, 1.0)]
        {
            assert_eq!(judge(&before, &node(0), &node(1), away), None);
        }
        assert_eq!(judge(&THIRD, &Figures { speed: 0.0, ..node(0) }, &node(1), 1.0), None);
    }
}
