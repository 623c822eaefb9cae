//! Holds each answer of home until the kernel has dropped all that earlier changes have made stale. Without I/O.
//!
//! The kernel locks the pages that it reads, and cannot drop the contents of their file meanwhile. So each file has a [`Lane`] of its own, and the
//! answer to a read does not wait for the lane that it blocks.

use std::collections::{BTreeMap, BTreeSet};

use super::names::Task;

/// Maximum number of files with waiting reads. Each can block a thread.
const MAX_LOCKED_FILES: usize = 16;
/// Maximum number of waiting reads. The kernel sends only so many at a time, and a lane can be blocked by one that it keeps back.
const MAX_READS: usize = 256;

/// The tasks of one lane run one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    /// Names and attributes. No answer blocks them for long.
    Metadata,
    File(u64),
}

impl Lane {
    fn of(task: &Task) -> Self {
        match task {
            Task::Name(..) | Task::Attributes(_) => Self::Metadata,
            Task::Contents(node) | Task::Size(node) => Self::File(*node),
        }
    }
}

/// `T` delivers an answer. A *position* counts the calls of [`Self::add`].
pub(super) struct Barrier<T> {
    position: u64,
    /// Each with the position of its oldest task.
    queued: BTreeMap<Lane, (u64, BTreeSet<Task>)>,
    running: BTreeMap<Lane, u64>,
    /// The oldest first; at most one for each request of the kernel.
    waiting: Vec<Waiter<T>>,
}

struct Waiter<T> {
    position: u64,
    blocks: Option<Lane>,
    answer: T,
}

impl<T> Barrier<T> {
    pub(super) fn new() -> Self {
        Self { position: 0, queued: BTreeMap::new(), running: BTreeMap::new(), waiting: Vec::new() }
    }

    pub(super) fn add(&mut self, tasks: BTreeSet<Task>) {
        self.position += 1;
        for task in tasks {
            self.queued.entry(Lane::of(&task)).or_insert((self.position, BTreeSet::new())).1.insert(task);
        }
    }

    /// `answer` waits for the tasks that have been added. `read` is the file whose pages it fills.
    pub(super) fn wait(&mut self, read: Option<u64>, answer: T) {
        self.waiting.push(Waiter { position: self.position, blocks: read.map(Lane::File), answer });
    }

    /// The lane that [`Self::start`] would take. Only one runs at a time, apart from those that are blocked.
    pub(super) fn next_lane(&self) -> Option<Lane> {
        let is_free = |lane: &Lane| self.waiting.iter().all(|waiter| waiter.blocks != Some(*lane));
        let oldest = self.queued.iter().filter(|(lane, _)| !self.running.contains_key(lane)).min_by_key(|(_, (position, _))| position);
        oldest.map(|(lane, _)| *lane).filter(|_| !self.running.keys().any(is_free))
    }

    pub(super) fn start(&mut self) -> Option<(Lane, BTreeSet<Task>)> {
        let (lane, (position, tasks)) = self.queued.remove_entry(&self.next_lane()?)?;
        self.running.insert(lane, position);
        Some((lane, tasks))
    }

    pub(super) fn finish(&mut self, lane: Lane) {
        self.running.remove(&lane);
    }

    /// The answers that may be delivered now.
    pub(super) fn take_ready(&mut self) -> Vec<T> {
        let reads = self.waiting.iter().filter(|waiter| waiter.blocks.is_some()).count();
        let mut ready = if reads > MAX_READS || self.running.len() > MAX_LOCKED_FILES { self.take_reads() } else { Vec::new() };
        while let Some(index) = (0..self.waiting.len()).find(|index| self.is_ready(*index)) {
            ready.push(self.waiting.remove(index).answer);
        }
        ready
    }

    /// Gives up the order of the waiting reads, which frees all lanes.
    pub(super) fn take_reads(&mut self) -> Vec<T> {
        self.waiting.extract_if(.., |waiter| waiter.blocks.is_some()).map(|waiter| waiter.answer).collect()
    }

    /// If the reads of several files may wait for each other, the oldest answer goes first.
    fn is_ready(&self, index: usize) -> bool {
        let (waiter, newer) = (&self.waiting[index], &self.waiting[index + 1..]);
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
