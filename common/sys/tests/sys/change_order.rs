//! A model of threads that call mremap(2) and munmap(2) at once, and of the order in which a userfaultfd reports that (`mm/mremap.c`).

use std::collections::VecDeque;
use std::ops::Range;

use mosix_sys::userfaultfd::changes::{Change, Changes};
use mosix_sys::userfaultfd::missing::{Missing, Piece};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

const SCHEDULES: u64 = 1000;
const TOP: u64 = 100_000;
/// The least length of a new block.
const LENGTH: u64 = 500;

#[derive(Default)]
struct Thread {
    blocks: Vec<Range<u64>>,
    /// The events of its present call. Each is queued after the one before has been read.
    events: VecDeque<Change>,
    is_queued: bool,
    /// It has touched new memory, and waits until the account is current.
    has_faulted: bool,
}

struct Process {
    random: ChaCha8Rng,
    threads: Vec<Thread>,
    /// Where the missing pages really are.
    missing: Missing,
    /// The next address for `MREMAP_FIXED`.
    reserved: u64,
}

impl Process {
    fn new(seed: u64, threads: usize) -> Self {
        let threads = std::iter::repeat_with(Thread::default).take(threads).collect();
        let mut process = Self { random: ChaCha8Rng::seed_from_u64(seed), threads, missing: Missing::default(), reserved: 2 * TOP };
        for owner in (0..process.threads.len()).cycle().take(8) {
            let length_bytes = LENGTH + process.step();
            let start = process.highest_gap(length_bytes);
            process.threads[owner].blocks.push(start..start + length_bytes);
            process.missing.insert(Piece { start, length_bytes, source: start });
        }
        process
    }

    /// A difference of lengths. Half of the processes use round numbers, so that blocks often fit a gap exactly.
    fn step(&mut self) -> u64 {
        if self.random.get_seed()[0].is_multiple_of(2) {
            self.random.random_range(1..=4) * LENGTH / 4
        } else {
            self.random.random_range(1..LENGTH)
        }
    }

    fn blocks(&self) -> impl Iterator<Item = &Range<u64>> {
        self.threads.iter().flat_map(|thread| &thread.blocks)
    }

    fn is_free(&self, range: Range<u64>) -> bool {
        range.end <= TOP && self.blocks().all(|block| block.end <= range.start || range.end <= block.start)
    }

    fn highest_gap(&self, length: u64) -> u64 {
        self.blocks().map(|block| block.start).chain([TOP]).filter(|end| self.is_free(end - length..*end)).max().expect("a gap") - length
    }

    fn call(&mut self, thread: usize, touches: bool) {
        let (index, step) = (self.random.random_range(0..self.threads[thread].blocks.len()), self.step());
        let old = self.threads[thread].blocks[index].clone();
        let length = old.end - old.start;
        let (to, new_length) = match self.random.random_range(0..8) {
            0 => (old.start, 0),
            1 => (old.start, length.saturating_sub(step)),
            2 if step < length => {
                self.reserved += length - step;
                (self.reserved - (length - step), length - step)
            }
            _ if self.is_free(old.end..old.end + step) => (old.start, length + step),
            _ => (self.highest_gap(length + step), length + step),
        };
        let (kept, thread) = (old.start..old.start + length.min(new_length), &mut self.threads[thread]);
        if kept.end < old.end {
            self.missing.take(kept.end, old.end);
            thread.events.push_back(Change::Unmapped(kept.end..old.end));
        }
        if to != old.start {
            self.missing.moved(kept.start, to, kept.end - kept.start);
            thread.events.push_front(Change::Moved { from: kept.clone(), to });
            thread.events.push_back(Change::Unmapped(kept));
        }
        thread.has_faulted = touches && new_length > length;
        thread.blocks[index] = to..to + new_length;
        thread.blocks.retain(|block| !block.is_empty());
    }

    fn is_quiet(&self) -> bool {
        self.threads.iter().all(|thread| thread.events.is_empty())
    }
}

/// Runs a random schedule. `touches`: threads use the memory by which a block has grown.
fn run(seed: u64, threads: usize, touches: bool) {
    let mut process = Process::new(seed, threads);
    let (mut account, mut changes) = (process.missing.clone(), Changes::default());
    process.blocks().for_each(|block| changes.add_mapping(block.clone()));
    let (mut queue, mut log, mut calls) = (VecDeque::<usize>::new(), Vec::new(), 0);
    while calls < 30 || !process.is_quiet() {
        let turn = process.random.random_range(0..=threads);
        if let Some(thread) = process.threads.get_mut(turn) {
            if !thread.events.is_empty() {
                if !thread.is_queued && process.random.random_ratio(1, if turn == 0 { 6 } else { 1 }) {
                    thread.is_queued = true;
                    queue.push_back(turn);
                }
            } else if calls < 30 && !thread.has_faulted {
                calls += 1;
                if !thread.blocks.is_empty() {
                    process.call(turn, touches);
                }
            }
        } else if let Some(sender) = queue.pop_front() {
            let event = process.threads[sender].events.pop_front().expect("its event");
            process.threads[sender].is_queued = false;
            log.push(format!("thread {sender}: {event:?}"));
            changes.note(event, &mut account);
        } else if process.is_quiet() {
            changes.settle(&mut account, &|part| Some(process.blocks().any(|block| block.start <= part.start && part.end <= block.end)));
            let source = |pages: &Missing, address| pages.at(address).map(|piece| piece.source);
            for address in account.iter().chain(process.missing.iter()).flat_map(|piece| [piece.start, piece.end()]) {
                assert_eq!(source(&account, address), source(&process.missing, address), "seed {seed}, at {address}, after {log:#?}");
            }
            process.threads.iter_mut().for_each(|thread| thread.has_faulted = false);
            log.clear();
        }
    }
}

#[test]
fn the_account_follows_one_thread() {
    (0..SCHEDULES).for_each(|seed| run(seed, 1, false));
}

#[test]
fn the_account_follows_threads_whose_events_overtake_each_other() {
    (0..SCHEDULES).for_each(|seed| [2, 4].into_iter().for_each(|threads| run(seed, threads, true)));
}
