//! Holds each answer of home until the kernel has dropped all that earlier changes have made stale, and init has delivered the
//! earlier signals and input. Without I/O.
//!
//! The kernel locks the pages that it reads, and cannot drop the contents of their file meanwhile. So each file has a [`Lane`] of its own, and the
//! answer to a read does not wait for the lane that it blocks, nor for signals and input once that lane has stalled.

use std::collections::{BTreeMap, BTreeSet};

use mosix_protocol::order::Gate;

use crate::holder::shared_descriptors::handles;

/// Maximum number of files with waiting reads. Each can block a thread.
const MAX_LOCKED_FILES: usize = 16;
/// Maximum number of waiting reads. The kernel sends only so many at a time, and a lane can be blocked by one that it keeps back.
const MAX_READS: usize = 256;

/// What the kernel must forget.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    /// What a name of this folder leads to.
    Name(u64, Vec<u8>),
    /// Attributes.
    Attributes(u64),
    /// Attributes and contents.
    Contents(u64),
    /// Its old size: the kernel takes none that was asked for before it forgot something else of the file.
    Size(u64),
    /// Contents and size of the served descriptor with this inode number.
    Description(u64, Option<handles::Copy>),
    /// All that is stale in the directories, which an environment serves.
    Trees,
}

/// The tasks of one lane run one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Names and attributes. No answer blocks them for long.
    Metadata,
    File(u64),
    Description(u64),
    Trees,
}

impl Lane {
    fn of(task: &Task) -> Self {
        match task {
            Task::Name(..) | Task::Attributes(_) => Self::Metadata,
            Task::Contents(node) | Task::Size(node) => Self::File(*node),
            Task::Description(inode, _) => Self::Description(*inode),
            Task::Trees => Self::Trees,
        }
    }
}

/// `T` delivers an answer. A *position* counts the calls of [`Self::add`].
pub(crate) struct Barrier<T> {
    position: u64,
    /// Each with the position of its oldest task.
    queued: BTreeMap<Lane, (u64, BTreeSet<Task>)>,
    running: BTreeMap<Lane, u64>,
    stalled: BTreeSet<Lane>,
    /// The oldest first; at most one for each request of the kernel.
    waiting: Vec<Waiter<T>>,
    arrivals: u64,
    /// The last mark that home has announced, and the waiters for marks, by their arrival.
    expected: u64,
    after_marks: Gate<u64>,
}

struct Waiter<T> {
    position: u64,
    blocks: Option<Lane>,
    arrival: u64,
    awaits_mark: bool,
    answer: T,
}

impl<T> Barrier<T> {
    pub(crate) fn new() -> Self {
        let (queued, running, stalled, waiting, after_marks) = Default::default();
        Self { position: 0, queued, running, stalled, waiting, arrivals: 0, expected: 0, after_marks }
    }

    pub(crate) fn add(&mut self, tasks: BTreeSet<Task>) {
        self.position += 1;
        for task in tasks {
            self.queued.entry(Lane::of(&task)).or_insert((self.position, BTreeSet::new())).1.insert(task);
        }
    }

    /// Whether tasks of this lane are queued or running.
    pub(crate) fn has_tasks(&self, lane: Lane) -> bool {
        self.queued.contains_key(&lane) || self.running.contains_key(&lane)
    }

    /// `then` waits for the tasks that have been added.
    pub(crate) fn wait(&mut self, then: T) {
        self.push(None, false, then);
    }

    /// `answer` also waits for the last announced mark. `read` is the file whose pages it fills.
    pub(crate) fn reveal(&mut self, read: Option<Lane>, answer: T) {
        self.push(read, self.lacks_mark(), answer);
    }

    fn push(&mut self, blocks: Option<Lane>, awaits_mark: bool, answer: T) {
        self.arrivals += 1;
        if awaits_mark {
            self.after_marks.hold(self.expected, self.arrivals);
        }
        self.waiting.push(Waiter { position: self.position, blocks, arrival: self.arrivals, awaits_mark, answer });
    }

    /// Later answers follow the signals and input up to this mark.
    pub(crate) fn expect_mark(&mut self, mark: u64) {
        self.expected = mark;
    }

    pub(crate) fn lacks_mark(&self) -> bool {
        !self.after_marks.has_reached(self.expected)
    }

    /// Init has delivered all up to this mark. `None`: no answer is to wait any longer for those that have been announced.
    pub(crate) fn reach_mark(&mut self, mark: Option<u64>) {
        self.after_marks.reach(mark.unwrap_or(self.expected));
        while let Some(arrival) = self.after_marks.release() {
            self.waiting.iter_mut().filter(|waiter| waiter.arrival == arrival).for_each(|waiter| waiter.awaits_mark = false);
        }
    }

    /// The marks of the next job count from 1 again.
    pub(crate) fn reset_marks(&mut self) {
        self.reach_mark(None);
        (self.expected, self.after_marks) = Default::default();
    }

    /// The lane that [`Self::start`] would take. Only one runs at a time, apart from those that are blocked.
    pub(crate) fn next_lane(&self) -> Option<Lane> {
        let is_free = |lane: &Lane| self.waiting.iter().all(|waiter| waiter.blocks != Some(*lane));
        let oldest = self.queued.iter().filter(|(lane, _)| !self.running.contains_key(lane)).min_by_key(|(_, (position, _))| position);
        oldest.map(|(lane, _)| *lane).filter(|_| !self.running.keys().any(is_free))
    }

    pub(crate) fn start(&mut self) -> Option<(Lane, BTreeSet<Task>)> {
        let (lane, (position, tasks)) = self.queued.remove_entry(&self.next_lane()?)?;
        self.running.insert(lane, position);
        Some((lane, tasks))
    }

    /// A running lane seems to be blocked by a read. The signals and input for which that waits may be waiting for the lane.
    pub(crate) fn stall(&mut self, lane: Lane) {
        self.stalled.insert(lane);
    }

    pub(crate) fn finish(&mut self, lane: Lane) {
        self.running.remove(&lane);
        self.stalled.remove(&lane);
    }

    /// The answers that may be delivered now.
    pub(crate) fn take_ready(&mut self) -> Vec<T> {
        let reads = self.waiting.iter().filter(|waiter| waiter.blocks.is_some()).count();
        let mut ready = if reads > MAX_READS || self.running.len() > MAX_LOCKED_FILES { self.take_reads() } else { Vec::new() };
        while let Some(index) = (0..self.waiting.len()).find(|index| self.is_ready(*index)) {
            ready.push(self.waiting.remove(index).answer);
        }
        ready
    }

    /// Gives up the order of the waiting reads, which frees all lanes.
    pub(crate) fn take_reads(&mut self) -> Vec<T> {
        self.waiting.extract_if(.., |waiter| waiter.blocks.is_some()).map(|waiter| waiter.answer).collect()
    }

    /// If the reads of several files may wait for each other, the oldest answer goes first.
    fn is_ready(&self, index: usize) -> bool {
        let (waiter, newer) = (&self.waiting[index], &self.waiting[index + 1..]);
        if waiter.awaits_mark && !waiter.blocks.is_some_and(|own| self.stalled.contains(&own)) {
            return false;
        }
        let other_reads = || newer.iter().filter(|other| other.blocks.is_some() && other.blocks != waiter.blocks);
        let is_awaited = || other_reads().any(|other| self.awaited_by(other).any(|lane| waiter.blocks == Some(lane)));
        let is_cycle = |lane| waiter.blocks.is_some() && other_reads().any(|other| other.blocks == Some(lane)) && is_awaited();
        self.awaited_by(waiter).all(|lane| waiter.blocks == Some(lane) || is_cycle(lane))
    }

    fn awaited_by(&self, waiter: &Waiter<T>) -> impl Iterator<Item = Lane> {
        let queued = self.queued.iter().map(|(lane, (position, _))| (lane, position));
        queued.chain(&self.running).filter(|(_, position)| **position <= waiter.position).map(|(lane, _)| *lane)
    }
}

#[cfg(test)]
mod tests;
