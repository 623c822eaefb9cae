//! What a move costs a process, as learnt from this node's own moves: how long it stands still, by its memory, and the work that the nodes have with it;
//! and how long a whole move takes.
//!
//! Each is a line through what was measured (least squares), in which later moves weigh more. What is assumed before the first move stays in with a small
//! weight, so that the line is defined when all moves were of one size. A single move that took far longer than was to be expected counts only in part.
//!
//! A process that writes its memory faster than pages can be sent ([`mosix_pages::dynamics`]) is never copied to the end: what it writes over and over
//! has to be sent while it stands still, and comes on top.

use mosix_link::local::Took;
use mosix_pages::dynamics::Dynamics;
use mosix_wire::control::MemoryMode;

use super::Scheduler;

/// Weight that a move keeps with each further one.
const FADING: f64 = 0.9;
/// Weight of each of the two assumed moves.
const ASSUMED: f64 = 0.25;
/// What a link is taken to carry before the first move: bytes a second.
const LINK_BYTES_PER_S: f64 = 1e8;
/// Who writes less than this part of what the link carries can be copied beforehand: each round is shorter than the one before.
const SHRINKS: f64 = 0.85;
/// A second of copying costs as much as so many seconds of standing still.
const COPYING: f64 = 0.1;
/// Work of the nodes that does not count, in seconds: agents and CRIU take so much on a busy machine, and a process need not wait for that to pay off.
const USUAL_WORK_S: f64 = 1.0;
/// A move that takes so many times what was to be expected is an exception, unless the one before was like it.
const SURPRISE: f64 = 4.0;
const GIB: f64 = (1_u64 << 30) as f64;

/// The moves so far.
#[derive(Debug, Clone)]
pub(crate) struct Costs {
    still: Line,
    work: Line,
    whole: Line,
    link_bytes_per_s: f64,
    memory_mode: MemoryMode,
}

/// A time by memory.
#[derive(Debug, Clone)]
struct Line {
    moves: Sums,
    assumed: Sums,
    /// The last move took so many times what was to be expected.
    surprise: f64,
}

impl Line {
    /// As assumed before the first move: seconds for a small process, and with a GiB.
    fn new(small_s: f64, gib_s: f64) -> Self {
        let assumed = Sums::of(0.0, small_s).plus(&Sums::of(1.0, gib_s)).times(ASSUMED);
        Self { moves: Sums::default(), assumed, surprise: 1.0 }
    }

    fn note(&mut self, memory_bytes: u64, seconds: f64) {
        let expected = self.at(memory_bytes).max(f64::MIN_POSITIVE);
        let times = seconds / expected;
        if times.is_finite() && times >= 0.0 {
            let counted = times.min(self.surprise.max(SURPRISE)) * expected;
            self.moves = self.moves.times(FADING).plus(&Sums::of(memory_bytes as f64 / GIB, counted));
            self.surprise = times;
        }
    }

    fn at(&self, memory_bytes: u64) -> f64 {
        let (fixed_s, s_per_gib) = self.moves.plus(&self.assumed).line();
        fixed_s + s_per_gib * memory_bytes as f64 / GIB
    }
}

/// Weighted sums over moves: x is memory in GiB, y the time in seconds.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    weight: f64,
    x: f64,
    y: f64,
    xx: f64,
    xy: f64,
}

impl Sums {
    fn of(x: f64, y: f64) -> Self {
        Self { weight: 1.0, x, y, xx: x * x, xy: x * y }
    }

    fn plus(&self, other: &Self) -> Self {
        Self {
            weight: self.weight + other.weight,
            x: self.x + other.x,
            y: self.y + other.y,
            xx: self.xx + other.xx,
            xy: self.xy + other.xy,
        }
    }

    fn times(&self, factor: f64) -> Self {
        Self { weight: self.weight * factor, x: self.x * factor, y: self.y * factor, xx: self.xx * factor, xy: self.xy * factor }
    }

    /// Value at 0, and slope; neither below 0.
    fn line(&self) -> (f64, f64) {
        let slope = (self.weight * self.xy - self.x * self.y) / (self.weight * self.xx - self.x * self.x);
        let at_zero = (self.y - slope * self.x) / self.weight;
        if slope < 0.0 {
            (self.y / self.weight, 0.0)
        } else if at_zero < 0.0 {
            (0.0, self.xy / self.xx)
        } else {
            (at_zero, slope)
        }
    }
}

/// A guest has come; `whole_s` is for its whole move.
pub(crate) fn has_come(scheduler: &Scheduler, memory_bytes: u64, whole_s: f64) {
    scheduler.costs.borrow_mut().note_whole(memory_bytes, whole_s);
}

/// A process was moved away.
pub(crate) fn has_left(scheduler: &Scheduler, memory_bytes: u64, took: Took) {
    scheduler.costs.borrow_mut().note(memory_bytes, took);
}

/// The shims handle memory in this way from now on.
pub(crate) fn set_memory_mode(scheduler: &Scheduler, memory_mode: MemoryMode) {
    if scheduler.memory_mode.replace(memory_mode) != memory_mode {
        *scheduler.costs.borrow_mut() = Costs::new(memory_mode);
    }
}

impl Scheduler {
    /// How long the whole move of a guest with so much memory will probably take, in seconds.
    pub fn whole_move_s(&self, memory_bytes: u64) -> f64 {
        self.costs.borrow().whole_s(memory_bytes)
    }
}

impl Costs {
    /// Before the first move, for a node that moves in this way.
    pub(crate) fn new(memory_mode: MemoryMode) -> Self {
        // Measured in the lab.
        let still = match memory_mode {
            MemoryMode::Patched => Line::new(0.03, 0.05),
            MemoryMode::Plain => Line::new(0.04, 0.08),
            MemoryMode::Images => Line::new(0.06, 5.0),
        };
        Self { still, work: Line::new(0.1, 0.1), whole: Line::new(1.0, 12.0), link_bytes_per_s: LINK_BYTES_PER_S, memory_mode }
    }

    /// The whole move of a guest with so much memory, which came here, has taken so long.
    pub(crate) fn note_whole(&mut self, memory_bytes: u64, whole_s: f64) {
        self.whole.note(memory_bytes, whole_s);
    }

    /// How long that will probably take, in seconds.
    pub(crate) fn whole_s(&self, memory_bytes: u64) -> f64 {
        self.whole.at(memory_bytes)
    }

    /// A process with so much memory has been moved.
    pub(crate) fn note(&mut self, memory_bytes: u64, took: Took) {
        self.still.note(memory_bytes, took.still_s);
        self.work.note(memory_bytes, took.work_s);
        if let Some(bytes_per_s) = took.link_bytes_per_s.filter(|speed| speed.is_finite() && *speed > 0.0) {
            self.link_bytes_per_s = FADING * self.link_bytes_per_s + (1.0 - FADING) * bytes_per_s;
        }
    }

    /// How long a process with so much memory will probably stand still, in seconds.
    pub(crate) fn of(&self, memory_bytes: u64, writes: Option<&Dynamics>) -> f64 {
        self.still.at(memory_bytes) + writes.map_or(0.0, |writes| self.rest_s(writes))
    }

    /// The same with what a move costs others: work on slow nodes, the link, and places that are kept at both ends. It also keeps those from leaving who have hardly begun.
    pub(crate) fn whole(&self, memory_bytes: u64, writes: Option<&Dynamics>) -> f64 {
        let work_s = (self.work.at(memory_bytes) - USUAL_WORK_S).max(0.0);
        self.of(memory_bytes, writes) + work_s + COPYING * self.copying_s(memory_bytes)
    }

    /// How long it takes to send a byte, in seconds.
    pub(crate) fn byte_s(&self) -> f64 {
        1.0 / self.link_bytes_per_s
    }

    /// How long it takes to send so much memory.
    pub(crate) fn copying_s(&self, memory_bytes: u64) -> f64 {
        memory_bytes as f64 / self.link_bytes_per_s
    }

    /// Time for what cannot be sent beforehand.
    fn rest_s(&self, writes: &Dynamics) -> f64 {
        let converges = writes.dirty_bytes_per_s < SHRINKS * self.link_bytes_per_s;
        // In the images all of it is sent in the blackout, and the line knows.
        if converges || self.memory_mode == MemoryMode::Images { 0.0 } else { writes.written_bytes / self.link_bytes_per_s }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn near(found: f64, wanted: f64) -> bool {
        (found - wanted).abs() < 0.1 * wanted
    }

    fn still(still_s: f64) -> Took {
        Took { still_s, work_s: 0.1, link_bytes_per_s: None }
    }

    #[test]
    fn what_was_measured_outweighs_what_was_assumed() {
        let mut costs = Costs::new(MemoryMode::Images);
        assert!(near(costs.of(0, None), 0.06) && near(costs.of(1024 * MIB, None), 5.0));
        // A node that is four times as slow.
        for step in 0..200_u64 {
            let mib = [16, 64, 2048][(step % 3) as usize];
            costs.note(mib * MIB, still(0.24 + 20.0 * mib as f64 / 1024.0));
        }
        assert!(near(costs.of(1024 * MIB, None), 20.24), "{}", costs.of(1024 * MIB, None));
    }

    #[test]
    fn moves_of_one_size_tell_little_of_others() {
        let mut costs = Costs::new(MemoryMode::Patched);
        (0..100).for_each(|_| costs.note(8 * MIB, still(0.02)));
        assert!(near(costs.of(8 * MIB, None), 0.02), "{}", costs.of(8 * MIB, None));
        assert!((0.02..0.1).contains(&costs.of(1024 * MIB, None)), "{}", costs.of(1024 * MIB, None));
    }

    #[test]
    fn one_slow_move_is_an_exception_and_two_are_none() {
        let mut costs = Costs::new(MemoryMode::Patched);
        (0..5).for_each(|_| costs.note(8 * MIB, still(0.03)));
        costs.note(8 * MIB, still(30.0));
        assert!(costs.of(8 * MIB, None) < 0.12, "{}", costs.of(8 * MIB, None));
        costs.note(8 * MIB, still(0.03));
        assert!(costs.of(8 * MIB, None) < 0.12, "{}", costs.of(8 * MIB, None));
        (0..3).for_each(|_| costs.note(8 * MIB, still(30.0)));
        assert!(costs.of(8 * MIB, None) > 5.0, "{}", costs.of(8 * MIB, None));
        costs.note(8 * MIB, still(f64::NAN));
        assert!(costs.of(8 * MIB, None).is_finite());
    }

    /// Two moves are enough to tell.
    #[test]
    fn work_counts_where_it_is_unusual() {
        let after_two = |work_s| {
            let mut costs = Costs::new(MemoryMode::Patched);
            (0..2).for_each(|_| costs.note(8 * MIB, Took { work_s, ..still(0.03) }));
            costs.whole(8 * MIB, None)
        };
        assert!(near(after_two(0.4), Costs::new(MemoryMode::Patched).whole(8 * MIB, None)), "{}", after_two(0.4));
        assert!((5.0..20.0).contains(&after_two(20.0)), "{}", after_two(20.0));
    }

    #[test]
    fn a_cost_is_never_negative() {
        let mut costs = Costs::new(MemoryMode::Images);
        (0..50).for_each(|_| costs.note(1024 * MIB, still(0.01)));
        (0..50).for_each(|_| costs.note(0, still(9.0)));
        for memory_bytes in [0, MIB, 1 << 40] {
            assert!(costs.of(memory_bytes, None) >= 0.0 && costs.whole(memory_bytes, None).is_finite());
        }
    }

    #[test]
    fn who_writes_faster_than_the_link_stands_still_for_what_it_writes() {
        let writes = |dirty_bytes_per_s| Dynamics { memory_bytes: 1e9, dirty_bytes_per_s, written_bytes: 4e8, window_s: 0.1, sampled: 512 };
        let mut costs = Costs::new(MemoryMode::Patched);
        let plain = costs.of(1 << 30, None);
        assert_eq!(costs.of(1 << 30, Some(&writes(8e7))), plain);
        assert!(near(costs.of(1 << 30, Some(&writes(9e7))), plain + 4.0));
        // A faster link.
        let took = |link| Took { link_bytes_per_s: Some(link), ..still(plain) };
        (0..100).for_each(|_| costs.note(1 << 30, took(1e9)));
        let plain = costs.of(1 << 30, None);
        assert_eq!(costs.of(1 << 30, Some(&writes(8e8))), plain);
        assert!(near(costs.of(1 << 30, Some(&writes(9e8))), plain + 0.4));
        costs.note(1 << 30, took(f64::NAN));
        assert!(costs.of(0, Some(&writes(9e9))).is_finite());
        let images = Costs::new(MemoryMode::Images);
        assert_eq!(images.of(1 << 30, Some(&writes(9e9))), images.of(1 << 30, None));
    }
}
