//! CPU speed of this node, measured at start-up and again while the node is idle. The best of the last results counts: other users of the
//! machine or of its host can only make it look slower, but a virtual machine may also get another share of its host.

use std::rc::Rc;
use std::time::{Duration, Instant};

use mosix_probe::topology::Topology;
use mosix_sys::Cpus;
use tokio::task::spawn_blocking;

use super::Scheduler;

/// A measurement takes about 50 ms of one CPU. The pause before the next one is this share of the daemon's age, within the bounds below:
/// a new node is often measured while it and its neighbours are still being set up.
const PAUSES_PER_AGE: u32 = 32;
const MIN_PAUSE: Duration = Duration::from_secs(10);
const MAX_PAUSE: Duration = Duration::from_secs(3600);
/// The speed falls only if this many results in a row are lower, and by more than one step of their rounding.
const KEPT_RESULTS: usize = 3;
const CLEARLY_LOWER: f64 = 0.88;
/// Load below which the node counts as idle.
const IDLE_LOAD: f64 = 0.1;

/// A CPU speed, with the clock limit at which it applies.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Speed {
    /// Work per CPU second.
    pub(crate) value: f64,
    /// The CPUs' clock limit at that time, as a fraction of their maximum frequency.
    pub(crate) clock: f64,
}

impl Speed {
    /// Measures now.
    pub(crate) fn measure() -> Self {
        let allowed = Cpus::of(0).unwrap_or_default();
        // This fails if none of the fastest CPUs is allowed, and any other then does.
        let _ = Topology::read().fastest().filter(|cpu| allowed.has(*cpu)).collect::<Cpus>().assign(0);
        let speed = mosix_probe::speed::measure();
        let _ = allowed.assign(0);
        Self::known(speed)
    }

    /// A configured or previously measured speed.
    pub(crate) fn known(value: f64) -> Self {
        Self { value, clock: mosix_probe::speed::clock() }
    }

    /// The faster of two results, normalised to the same clock.
    fn best(self, other: Self) -> Self {
        if other.value / other.clock > self.value / self.clock { other } else { self }
    }
}

/// The results that were clearly below the known speed, since the last one that was not.
#[derive(Debug, Default)]
struct Doubts(Vec<Speed>);

impl Doubts {
    /// The speed after a further measurement.
    fn judge(&mut self, known: Speed, measured: Speed) -> Speed {
        if measured.value / measured.clock > CLEARLY_LOWER * known.value / known.clock {
            self.0.clear();
            return known.best(measured);
        }
        self.0.push(measured);
        if self.0.len() < KEPT_RESULTS { known } else { self.0.drain(..).fold(measured, Speed::best) }
    }
}

/// Repeats the measurement at growing intervals. Does nothing if the speed is configured.
pub async fn run(scheduler: Rc<Scheduler>) {
    if scheduler.node.config.node.speed.is_some() {
        return;
    }
    let (started, mut doubts, mut is_due) = (Instant::now(), Doubts::default(), false);
    loop {
        let usual = (started.elapsed() / PAUSES_PER_AGE).clamp(MIN_PAUSE, MAX_PAUSE);
        tokio::time::sleep(if is_due || !doubts.0.is_empty() { MIN_PAUSE } else { usual }).await;
        is_due = !is_idle(&scheduler);
        if is_due {
            continue;
        }
        let Ok(measured) = spawn_blocking(Speed::measure).await else { continue };
        let known = scheduler.measured.speed.get();
        let best = doubts.judge(known, measured);
        if best != known {
            tracing::info!(speed = best.value, before = known.value, "the speed of this node has changed");
            // Work is computed with the new speed from now on; rescale the accounts so that the difference does not look like new work.
            scheduler.measured.fairness.borrow_mut().scale_work(best.value / known.value);
            scheduler.measured.speed.set(best);
        }
    }
}

fn is_idle(scheduler: &Scheduler) -> bool {
    let ledger = scheduler.ledger.borrow();
    ledger.committed() == 0 && ledger.outgoing() == 0 && scheduler.measured.sample.borrow().load < IDLE_LOAD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_speed_rises_at_once_and_falls_only_after_several_results() {
        let (mut doubts, mut known) = (Doubts::default(), Speed { value: 0.5, clock: 1.0 });
        let after = [1.0, 0.3, 0.3, 0.92, 0.92, 0.92, 0.3, 0.35, 0.25].map(|value| {
            known = doubts.judge(known, Speed { value, clock: 1.0 });
            known.value
        });
        assert_eq!(after, [1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 0.35]);
    }

    #[test]
    fn the_best_of_several_measurements_counts() {
        let speed = |value, clock| Speed { value, clock };
        let busy = speed(0.27, 1.0);
        assert_eq!(busy.best(speed(0.14, 1.0)), busy);
        assert_eq!(busy.best(speed(1.0, 1.0)), speed(1.0, 1.0));
        assert_eq!(speed(1.0, 1.0).best(speed(0.5, 0.4)), speed(0.5, 0.4), "with a clock that was slowed down");
    }
}
