//! What a process has gained by leaving home. The prediction assumes that it does as much work again as it has done, so the event is
//! recorded then, or earlier if the process exits or comes home.

use std::collections::BTreeMap;
use std::time::Instant;

use mosix_policy::{Candidate, Move, Rule, time_per_work};

use crate::Scheduler;

/// Reports come once a second, so a shorter measurement is coarse.
const MIN_MEASURED_S: f64 = 3.0;

/// By PID, until the event.
pub(crate) type Gains = BTreeMap<i32, Gain>;

#[derive(Debug)]
pub(crate) struct Gain {
    predicted_s: f64,
    cpus: u16,
    /// Work until the event.
    left_s: f64,
    /// The work that home has noted for the move. It is older than the arrival, and so no start for a measurement.
    noted_s: f64,
    /// The holder's last report of its work.
    last: Option<(f64, Instant)>,
    /// The time that the reported work has taken, including the downtime, and what it would have taken at home.
    took_s: f64,
    at_home_s: f64,
}

impl Gain {
    /// `None` unless the move is for speed.
    pub(crate) fn predicted(candidate: &Candidate, action: &Move) -> Option<Self> {
        let (predicted_s, cpus, left_s) = (action.predicted_gain_s, candidate.cpus, candidate.cpu_age_s);
        (action.rule == Rule::Balance && predicted_s > 0.0).then_some(Self {
            predicted_s,
            cpus,
            left_s,
            noted_s: 0.0,
            last: None,
            took_s: 0.0,
            at_home_s: 0.0,
        })
    }

    /// The process has left.
    pub(crate) fn begin(self, scheduler: &Scheduler, pid: i32, downtime_s: f64) {
        if let Some(process) = scheduler.migrator.processes().get(&pid) {
            scheduler.results.borrow_mut().gains.insert(pid, Self { took_s: downtime_s, noted_s: process.work_s, ..self });
        }
    }

    fn note(&mut self, work_s: f64, time_per_work_at_home: f64, now: Instant) {
        if self.last.map_or(self.noted_s, |(last_s, _)| last_s) == work_s {
            return;
        }
        // The work decreases when a child exits.
        if let Some((last_s, at)) = self.last.replace((work_s, now)).filter(|(last_s, _)| *last_s < work_s) {
            let done_s = (work_s - last_s) / f64::from(self.cpus);
            self.left_s -= done_s;
            self.took_s += (now - at).as_secs_f64();
            self.at_home_s += done_s * time_per_work_at_home;
        }
    }

    fn in_words(&self) -> String {
        let Self { predicted_s, took_s, at_home_s, .. } = self;
        if *at_home_s == 0.0 {
            return format!("its move was to gain {predicted_s:.1} s, but it was away too briefly for a measurement");
        }
        let verb = if at_home_s < took_s { "lost" } else { "gained" };
        format!(
            "its move has {verb} {:.1} s ({took_s:.1} s away for {at_home_s:.1} s at home); a gain of {predicted_s:.1} s was predicted",
            (at_home_s - took_s).abs()
        )
    }
}

/// Handles a shim's report about a process of this home.
pub(crate) fn heard(scheduler: &Scheduler, pid: i32) {
    let gains = &mut scheduler.results.borrow_mut().gains;
    let Some(gain) = gains.get_mut(&pid) else { return };
    let work_s = scheduler.migrator.processes().get(&pid).filter(|it| it.moving || it.node != scheduler.node.id()).map(|it| it.work_s);
    if let Some(work_s) = work_s {
        gain.note(work_s, time_per_work(&scheduler.figures().with_more(gain.cpus, 0), 0.0), Instant::now());
    }
    if work_s.is_none() || gain.left_s <= 0.0 && gain.took_s >= MIN_MEASURED_S {
        scheduler.recorder.decided("gain", Some(pid), None, &gain.in_words());
        gains.remove(&pid);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_gain_follows_the_load_of_home_and_includes_the_downtime() {
        let (mut gain, now) =
            (Gain { predicted_s: 8.0, cpus: 1, left_s: 4.0, noted_s: 0.0, last: None, took_s: 0.5, at_home_s: 0.0 }, Instant::now());
        for (work_s, at_home, s) in [(4.0, 3.0, 0), (4.0, 3.0, 1), (6.0, 3.0, 2), (8.0, 1.0, 4)] {
            gain.note(work_s, at_home, now + Duration::from_secs(s));
        }
        assert_eq!(gain.in_words(), "its move has gained 3.5 s (4.5 s away for 8.0 s at home); a gain of 8.0 s was predicted");
    }
}
