//! Turns the marks of all jobs into one sequence for the [barrier](crate::holder::order::barrier). Without I/O.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use crate::environment::JobId;
use crate::holder::order::invalidator::MARK_TIMEOUT;

#[derive(Default)]
pub(super) struct Marks {
    /// The last mark that each job has reached.
    jobs: BTreeMap<JobId, u64>,
    /// The oldest first. None stays for longer than [`MARK_TIMEOUT`], so that a job which hangs delays its siblings only once.
    awaited: VecDeque<Awaited>,
    last: u64,
}

struct Awaited {
    position: u64,
    job: JobId,
    mark: u64,
    since: Instant,
}

impl Marks {
    pub(super) fn add(&mut self, job: JobId) {
        self.jobs.insert(job, 0);
    }

    pub(super) fn remove(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }

    /// Home has announced a mark. Returns the position for which later answers wait.
    pub(super) fn expect(&mut self, job: JobId, mark: u64, now: Instant) -> u64 {
        self.last += 1;
        self.awaited.push_back(Awaited { position: self.last, job, mark, since: now });
        self.last
    }

    pub(super) fn reach(&mut self, job: JobId, mark: u64) {
        self.jobs.entry(job).and_modify(|reached| *reached = mark);
    }

    /// The position up to which no mark is awaited.
    pub(super) fn passed(&mut self, now: Instant) -> u64 {
        let is_missing = |one: &Awaited| self.jobs.get(&one.job).is_some_and(|reached| *reached < one.mark);
        self.awaited.retain(|one| is_missing(one) && now < one.since + MARK_TIMEOUT);
        self.awaited.front().map_or(self.last, |oldest| oldest.position - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOBS: [JobId; 2] = [JobId(1), JobId(2)];

    fn with_a_mark_for_each(now: Instant) -> Marks {
        let mut marks = Marks::default();
        JOBS.into_iter().for_each(|job| marks.add(job));
        assert_eq!(JOBS.map(|job| marks.expect(job, 7, now)), [1, 2]);
        marks
    }

    #[test]
    fn an_answer_waits_for_the_earlier_marks_of_all_jobs() {
        let now = Instant::now();
        let mut marks = with_a_mark_for_each(now);
        marks.reach(JOBS[1], 8);
        marks.reach(JOBS[0], 6);
        assert_eq!(marks.passed(now), 0);
        marks.reach(JOBS[0], 7);
        assert_eq!(marks.passed(now), 2);
        assert_eq!((marks.expect(JOBS[1], 8, now), marks.passed(now)), (3, 3), "a mark can overtake its announcement");
    }

    #[test]
    fn no_answer_waits_for_a_job_that_has_left_or_hangs() {
        let now = Instant::now();
        let mut marks = with_a_mark_for_each(now);
        marks.remove(JOBS[0]);
        assert_eq!((marks.passed(now), marks.passed(now + MARK_TIMEOUT)), (1, 2));
    }
}
