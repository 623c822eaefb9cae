//! Cost model for moves, learnt from this node's own moves. From the memory size of a process it predicts the downtime, the work of the nodes, and the total
//! duration.
//!
//! Each prediction is a least-squares line in which recent moves weigh more. The prior keeps a small weight, so that the line is defined even if all moves had
//! the same size. A single outlier is clamped.
//!
//! Pre-copy never converges for a process that dirties memory faster than pages can be sent ([`mosix_pages::dynamics`]). Its writable working set is sent while
//! it is frozen, and adds to the downtime.

use mosix_api::control::MemoryMode;
use mosix_pages::dynamics::Dynamics;
use mosix_protocol::local::Took;

use super::Scheduler;

/// Factor by which the weight of earlier moves decays with each new one.
const DECAY: f64 = 0.9;
/// Weight of each of the two points of the prior.
const PRIOR_WEIGHT: f64 = 0.25;
/// Throughput before the first move, unless the link is slower.
const LINK_BYTES_PER_S: f64 = 1e8;
/// Pre-copy converges (each round is shorter than the previous one) if the dirty rate is below this fraction of the link throughput.
const CONVERGENCE_RATIO: f64 = 0.85;
/// A measurement has seen the whole working set if it has seen each page written this often. Its two looks can show five times at most.
const REWRITES: f64 = 3.0;
/// Cost of one second of copying, in seconds of downtime.
const COPY_WEIGHT: f64 = 0.1;
/// Seconds of node work that are not charged: agents and CRIU need this much on a busy machine, and a process should not have to amortise it.
const USUAL_WORK_S: f64 = 1.0;
/// A measurement is clamped to this multiple of the prediction, unless the previous one was a similar outlier.
const OUTLIER_RATIO: f64 = 4.0;
const GIB: f64 = (1_u64 << 30) as f64;

/// The model, fitted to the moves so far.
#[derive(Debug, Clone)]
pub(crate) struct Costs {
    downtime: Line,
    work: Line,
    whole: Line,
    /// Throughput of the moves so far, which includes reading the memory.
    link_bytes_per_s: f64,
    /// The measured bandwidth of the link.
    bandwidth: f64,
    /// Factor of the priors on this node.
    slowness: f64,
    memory_mode: MemoryMode,
}

/// A duration as a linear function of memory size.
#[derive(Debug, Clone)]
struct Line {
    moves: Sums,
    prior: Sums,
    /// Ratio of the last measurement to its prediction.
    last_ratio: f64,
}

impl Line {
    /// Creates a line from its prior: the seconds for a small process, and for one with 1 GiB.
    fn new(small_s: f64, gib_s: f64) -> Self {
        let prior = Sums::of(0.0, small_s).plus(&Sums::of(1.0, gib_s)).times(PRIOR_WEIGHT);
        Self { moves: Sums::default(), prior, last_ratio: 1.0 }
    }

    fn note(&mut self, memory_bytes: u64, seconds: f64) {
        let expected = self.at(memory_bytes).max(f64::MIN_POSITIVE);
        let times = seconds / expected;
        if times.is_finite() && times >= 0.0 {
            let counted = times.min(self.last_ratio.max(OUTLIER_RATIO)) * expected;
            self.moves = self.moves.times(DECAY).plus(&Sums::of(memory_bytes as f64 / GIB, counted));
            self.last_ratio = times;
        }
    }

    fn at(&self, memory_bytes: u64) -> f64 {
        let (fixed_s, s_per_gib) = self.moves.plus(&self.prior).line();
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

    /// Intercept and slope, both non-negative.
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

/// Records the arrival of a guest whose whole move took `whole_s` seconds.
pub(crate) fn note_arrival(scheduler: &Scheduler, memory_bytes: u64, whole_s: f64) {
    scheduler.costs.borrow_mut().note_whole(memory_bytes, whole_s);
}

/// Records the cost of a move from this node.
pub(crate) fn note_departure(scheduler: &Scheduler, memory_bytes: u64, took: Took) {
    scheduler.costs.borrow_mut().note(memory_bytes, took);
}

/// Sets the memory mode of the shims. A change resets the model.
pub(crate) fn set_memory_mode(scheduler: &Scheduler, memory_mode: MemoryMode) {
    if scheduler.memory_mode.replace(memory_mode) != memory_mode {
        scheduler.costs.replace_with(|old| Costs::slowed(memory_mode, old.slowness).over_link(old.bandwidth));
    }
}

impl Scheduler {
    /// Predicted duration of the whole move of a guest with this much memory, in seconds.
    pub fn whole_move_s(&self, memory_bytes: u64) -> f64 {
        self.costs.borrow().whole_s(memory_bytes)
    }
}

impl Costs {
    /// The prior for a node with this memory mode, whose kernel is so many times slower than usual.
    pub(crate) fn slowed(memory_mode: MemoryMode, slowness: f64) -> Self {
        let line = |small_s: f64, gib_s: f64| Line::new(small_s * slowness, gib_s * slowness);
        // Measured in the lab.
        let downtime = match memory_mode {
            MemoryMode::Patched | MemoryMode::Plain => line(0.03, 0.05),
            MemoryMode::Images => line(0.06, 5.0),
        };
        Self {
            downtime,
            work: line(0.1, 0.1),
            whole: Line::new(1.0, 12.0),
            link_bytes_per_s: LINK_BYTES_PER_S,
            bandwidth: f64::INFINITY,
            slowness,
            memory_mode,
        }
    }

    /// Until a target is chosen, predictions are for the best one.
    pub(crate) fn set_fastest_link(&mut self, bytes_per_s: f64) {
        self.bandwidth = bytes_per_s;
    }

    /// The model for one link.
    pub(crate) fn over_link(&self, bytes_per_s: f64) -> Self {
        Self { bandwidth: bytes_per_s, ..self.clone() }
    }

    fn bytes_per_s(&self) -> f64 {
        self.link_bytes_per_s.min(self.bandwidth)
    }

    /// Records the total duration of an incoming move.
    pub(crate) fn note_whole(&mut self, memory_bytes: u64, whole_s: f64) {
        self.whole.note(memory_bytes, whole_s);
    }

    /// Predicted total duration of a move, in seconds.
    pub(crate) fn whole_s(&self, memory_bytes: u64) -> f64 {
        self.whole.at(memory_bytes)
    }

    /// Records the measurements of an outgoing move.
    pub(crate) fn note(&mut self, memory_bytes: u64, took: Took) {
        self.downtime.note(memory_bytes, took.still_s);
        self.work.note(memory_bytes, took.work_s);
        if let Some(bytes_per_s) = took.link_bytes_per_s.filter(|speed| speed.is_finite() && *speed > 0.0) {
            self.link_bytes_per_s = DECAY * self.link_bytes_per_s + (1.0 - DECAY) * bytes_per_s;
        }
    }

    /// Predicted downtime, in seconds.
    pub(crate) fn of(&self, memory_bytes: u64, writes: Option<&Dynamics>) -> f64 {
        self.downtime.at(memory_bytes) + writes.map_or(0.0, |writes| self.residual_s(writes))
    }

    /// Predicted downtime plus the cost to others: work on slow nodes, use of the link, and capacity reserved at both ends. This also keeps very young
    /// processes from leaving.
    pub(crate) fn whole(&self, memory_bytes: u64, writes: Option<&Dynamics>) -> f64 {
        let work_s = (self.work.at(memory_bytes) - USUAL_WORK_S).max(0.0);
        self.of(memory_bytes, writes) + work_s + COPY_WEIGHT * self.copying_s(memory_bytes)
    }

    /// Seconds to send one byte.
    pub(crate) fn byte_s(&self) -> f64 {
        1.0 / self.bytes_per_s()
    }

    /// Seconds to send this much memory.
    pub(crate) fn copying_s(&self, memory_bytes: u64) -> f64 {
        memory_bytes as f64 / self.bytes_per_s()
    }

    /// Downtime for memory that pre-copy cannot send in advance.
    fn residual_s(&self, writes: &Dynamics) -> f64 {
        let converges = writes.dirty_bytes_per_s < CONVERGENCE_RATIO * self.bytes_per_s();
        // The measurement is brief. If the pages in it were mostly written once, the process is sweeping through more than these.
        let is_sweeping = writes.dirty_bytes_per_s * writes.window_s < REWRITES * writes.written_bytes;
        let written_bytes = if is_sweeping { writes.memory_bytes } else { writes.written_bytes };
        // With `MemoryMode::Images` all memory is sent during the downtime, and the fitted line already includes that.
        if converges || self.memory_mode == MemoryMode::Images { 0.0 } else { written_bytes / self.bytes_per_s() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn near(found: f64, wanted: f64) -> bool {
        (found - wanted).abs() < 0.1 * wanted
    }

    fn downtime(still_s: f64) -> Took {
        Took { still_s, work_s: 0.1, link_bytes_per_s: None }
    }

    #[test]
    fn measurements_outweigh_the_prior() {
        let mut costs = Costs::slowed(MemoryMode::Images, 1.0);
        assert!(near(costs.of(0, None), 0.06) && near(costs.of(1024 * MIB, None), 5.0));
        // A node that is four times as slow.
        for step in 0..200_u64 {
            let mib = [16, 64, 2048][(step % 3) as usize];
            costs.note(mib * MIB, downtime(0.24 + 20.0 * mib as f64 / 1024.0));
        }
        assert!(near(costs.of(1024 * MIB, None), 20.24), "{}", costs.of(1024 * MIB, None));
    }

    #[test]
    fn moves_of_one_size_tell_little_of_others() {
        let mut costs = Costs::slowed(MemoryMode::Patched, 1.0);
        (0..100).for_each(|_| costs.note(8 * MIB, downtime(0.02)));
        assert!(near(costs.of(8 * MIB, None), 0.02), "{}", costs.of(8 * MIB, None));
        assert!((0.02..0.1).contains(&costs.of(1024 * MIB, None)), "{}", costs.of(1024 * MIB, None));
    }

    #[test]
    fn one_slow_move_is_an_outlier_but_repeated_ones_count() {
        let mut costs = Costs::slowed(MemoryMode::Patched, 1.0);
        (0..5).for_each(|_| costs.note(8 * MIB, downtime(0.03)));
        costs.note(8 * MIB, downtime(30.0));
        assert!(costs.of(8 * MIB, None) < 0.12, "{}", costs.of(8 * MIB, None));
        costs.note(8 * MIB, downtime(0.03));
        assert!(costs.of(8 * MIB, None) < 0.12, "{}", costs.of(8 * MIB, None));
        (0..3).for_each(|_| costs.note(8 * MIB, downtime(30.0)));
        assert!(costs.of(8 * MIB, None) > 5.0, "{}", costs.of(8 * MIB, None));
        costs.note(8 * MIB, downtime(f64::NAN));
        assert!(costs.of(8 * MIB, None).is_finite());
    }

    /// Two moves are enough to tell.
    #[test]
    fn work_counts_where_it_is_unusual() {
        let after_two = |work_s| {
            let mut costs = Costs::slowed(MemoryMode::Patched, 1.0);
            (0..2).for_each(|_| costs.note(8 * MIB, Took { work_s, ..downtime(0.03) }));
            costs.whole(8 * MIB, None)
        };
        assert!(near(after_two(0.4), Costs::slowed(MemoryMode::Patched, 1.0).whole(8 * MIB, None)), "{}", after_two(0.4));
        assert!((5.0..20.0).contains(&after_two(20.0)), "{}", after_two(20.0));
    }

    #[test]
    fn a_cost_is_never_negative() {
        let mut costs = Costs::slowed(MemoryMode::Images, 1.0);
        (0..50).for_each(|_| costs.note(1024 * MIB, downtime(0.01)));
        (0..50).for_each(|_| costs.note(0, downtime(9.0)));
        for memory_bytes in [0, MIB, 1 << 40] {
            assert!(costs.of(memory_bytes, None) >= 0.0 && costs.whole(memory_bytes, None).is_finite());
        }
    }

    #[test]
    fn dirty_rate_above_link_throughput_adds_downtime() {
        let writes =
            |dirty_bytes_per_s| Dynamics { memory_bytes: 1e9, dirty_bytes_per_s, written_bytes: 4e8, window_s: 20.0, sampled: 512 };
        let mut costs = Costs::slowed(MemoryMode::Patched, 1.0);
        let plain = costs.of(1 << 30, None);
        assert_eq!(costs.of(1 << 30, Some(&writes(8e7))), plain);
        assert!(near(costs.of(1 << 30, Some(&writes(9e7))), plain + 4.0));
        let sweep = Dynamics { written_bytes: 8e6, window_s: 0.1, ..writes(8e7) };
        assert!(near(costs.over_link(1e7).of(1 << 30, Some(&sweep)), plain + 100.0));
        // A faster link.
        let took = |link| Took { link_bytes_per_s: Some(link), ..downtime(plain) };
        (0..100).for_each(|_| costs.note(1 << 30, took(1e9)));
        let plain = costs.of(1 << 30, None);
        assert_eq!(costs.of(1 << 30, Some(&writes(8e8))), plain);
        assert!(near(costs.of(1 << 30, Some(&writes(9e8))), plain + 0.4));
        costs.note(1 << 30, took(f64::NAN));
        assert!(costs.of(0, Some(&writes(9e9))).is_finite());
        let images = Costs::slowed(MemoryMode::Images, 1.0);
        assert_eq!(images.of(1 << 30, Some(&writes(9e9))), images.of(1 << 30, None));
    }
}
