//! CPU speed of this node, measured at start-up and again while the node is idle. The best result counts, because other users of the machine or of its host can
//! only make it look slower.

use std::rc::Rc;
use std::time::Duration;

use mosix_probe::topology::Topology;
use mosix_sys::Cpus;
use tokio::task::spawn_blocking;

use super::Scheduler;

/// Pause before the second measurement; each later pause is twice as long. A measurement takes about 50 ms of one CPU.
const FIRST_PAUSE: Duration = Duration::from_secs(30);
const MAX_PAUSE: Duration = Duration::from_secs(3600);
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

/// Repeats the measurement at growing intervals. Does nothing if the speed is configured.
pub async fn run(scheduler: Rc<Scheduler>) {
    if scheduler.node.config.node.speed.is_some() {
        return;
    }
    let mut pause = FIRST_PAUSE;
    loop {
        tokio::time::sleep(pause).await;
        if !is_idle(&scheduler) {
            continue;
        }
        let Ok(measured) = spawn_blocking(Speed::measure).await else { continue };
        let known = scheduler.measured.speed.get();
        let best = known.best(measured);
        if best != known {
            tracing::info!(speed = best.value, before = known.value, "this node is faster than previously measured");
            // Work is computed with the new speed from now on; rescale the accounts so that the difference does not look like new work.
            scheduler.measured.fairness.borrow_mut().scale_work(best.value / known.value);
            scheduler.measured.speed.set(best);
        }
        pause = (pause * 2).min(MAX_PAUSE);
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
    fn the_best_of_several_measurements_counts() {
        let speed = |value, clock| Speed { value, clock };
        let busy = speed(0.27, 1.0);
        assert_eq!(busy.best(speed(0.14, 1.0)), busy);
        assert_eq!(busy.best(speed(1.0, 1.0)), speed(1.0, 1.0));
        assert_eq!(speed(1.0, 1.0).best(speed(0.5, 0.4)), speed(0.5, 0.4), "with a clock that was slowed down");
    }
}
