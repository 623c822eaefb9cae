//! The guest's copies of shared arrays, in their stand-ins (`mosix-shm`).
//!
//! Nothing reports a store by a process at home, so the guest reads from a [snapshot]. That *expires* before anything from home can tell the guest
//! of a later store: the stand-ins are emptied, and the next read faults. A block that has not changed then comes from the node's
//! [`ArrayFile`](crate::node_cache::ArrayFile). For a guest that polls an array, a thread also compares the snapshot with home at intervals.

mod loader;
mod snapshot;

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};

pub(super) use self::loader::Loader;
use self::snapshot::{Block, Blocks};
use super::connection::Home;
use crate::lock;
use crate::memory::{BLOCK_BYTES, MAX_DIGESTS, MemoryCall};
use crate::protocol::{Done, NO_FILE, What};
use crate::trees::protocol::{Attributes, Call, Outcome, Value};

/// The interval between two comparisons is at least this, and so many times the duration of one.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const INTERVAL_FACTOR: u32 = 20;
/// The snapshot expires after so many, so that a guest which has stopped reading costs home nothing.
const MAX_COMPARISONS: usize = 50;
/// Maximum number of remembered attributes.
const MAX_SEEN: usize = 256;

/// What the guest may read.
#[derive(Default)]
pub(super) struct Arrays {
    state: Mutex<State>,
    has_blocks: Condvar,
    /// The latest answers to stat(2).
    seen: Mutex<VecDeque<Attributes>>,
}

#[derive(Default)]
struct State {
    snapshot: Blocks,
    /// Counts the expiries.
    epoch: u64,
    stand_ins: BTreeMap<u16, Arc<File>>,
}

impl State {
    /// Removes blocks from the stand-ins, and so from all mappings.
    fn punch(&self, blocks: impl IntoIterator<Item = Block>) {
        for (object, blocks) in runs(blocks) {
            let Some(file) = self.stand_ins.get(&object) else { continue };
            let (offset, bytes) = (u64::from(blocks.start) * BLOCK_BYTES, blocks.len() as u64 * BLOCK_BYTES);
            if let Err(error) = fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes) {
                // tmpfs refuses this only for sealed files. The guest ends with its file server.
                eprintln!("mosix-agent: the guest is terminated, because its copy of shared memory cannot be dropped: {error}");
                std::process::exit(1);
            }
        }
    }
}

impl Arrays {
    /// Makes the guest's later reads see all stores until now.
    pub(super) fn expire(&self) {
        let mut state = lock(&self.state);
        let snapshot = std::mem::take(&mut state.snapshot);
        state.epoch += 1;
        state.punch(snapshot.into_keys());
    }

    /// Home has answered a question that [`may_reveal_store`]. Attributes that it repeats reveal nothing, and the server keeps asking for those of
    /// an open array.
    pub(super) fn note_answer(&self, answer: &Result<Done, i32>, is_stat: bool) {
        if is_stat && let Ok(Done::Tree(Outcome { result: Ok(Value::Attributes(attributes)), .. })) = answer {
            let mut seen = lock(&self.seen);
            if seen.contains(attributes) {
                return;
            }
            seen.truncate(MAX_SEEN - 1);
            seen.push_front(*attributes);
        }
        self.expire();
    }

    /// Expires each snapshot when it differs from home's arrays. Never returns.
    fn compare_periodically(&self, home: &Home) {
        let mut interval = MIN_INTERVAL;
        loop {
            let filled = self.has_blocks.wait_while(lock(&self.state), |state| state.snapshot.is_empty());
            let epoch = filled.unwrap_or_else(PoisonError::into_inner).epoch;
            for round in 1..=MAX_COMPARISONS {
                std::thread::sleep(interval);
                let snapshot = Some(lock(&self.state)).filter(|state| state.epoch == epoch).map(|state| state.snapshot.clone());
                let (Some(snapshot), begun) = (snapshot, Instant::now()) else { break };
                let is_current = digests(home, snapshot.keys().copied()).is_ok_and(|found| found.iter().eq(snapshot.values()));
                interval = MIN_INTERVAL.max(begun.elapsed() * INTERVAL_FACTOR);
                if !is_current || round == MAX_COMPARISONS {
                    self.expire();
                    break;
                }
            }
            interval = MIN_INTERVAL.max(interval / 2);
        }
    }
}

/// Whether the guest can conclude from the answer to this question that an array has changed. The other answers do not reach it, or only drop
/// caches or end waits, after which it asks again.
pub(super) fn may_reveal_store(what: &What) -> bool {
    match what {
        What::Await { .. } | What::AwaitChange { .. } | What::Check => false,
        What::Tree(_, call) => {
            !matches!(**call, Call::Await(_) | Call::Check(_) | Call::Close(_) | Call::CloseUncached(_) | Call::StoreAll(_))
        }
        What::Memory(call) => matches!(**call, MemoryCall::Exchange(_)),
        _ => true,
    }
}

/// Joins consecutive blocks, up to [`MAX_DIGESTS`].
fn runs(blocks: impl IntoIterator<Item = Block>) -> Vec<(u16, Range<u32>)> {
    let mut runs: Vec<(u16, Range<u32>)> = Vec::new();
    for (object, block) in blocks {
        match runs.last_mut() {
            Some((last, run)) if *last == object && run.end == block && run.end - run.start < MAX_DIGESTS => run.end += 1,
            _ => runs.push((object, block..block + 1)),
        }
    }
    runs
}

/// Makes calls that are answered with bytes, in one round trip.
fn ask_all(home: &Home, calls: impl Iterator<Item = MemoryCall>) -> Result<Vec<Vec<u8>>, i32> {
    let pending: Vec<_> = calls.map(|call| home.begin(NO_FILE, &What::Memory(Box::new(call)))).collect();
    let bytes = |answer| if let Done::Bytes(bytes) = answer { Ok(bytes) } else { Err(libc::EPROTO) };
    pending.into_iter().map(|answer| answer.recv().unwrap_or(Err(libc::EIO)).and_then(bytes)).collect()
}

fn digests(home: &Home, blocks: impl IntoIterator<Item = Block>) -> Result<Vec<u128>, i32> {
    let answers = ask_all(home, runs(blocks).into_iter().map(|(object, blocks)| MemoryCall::Digests { object, blocks }))?;
    Ok(answers.concat().as_chunks().0.iter().copied().map(u128::from_le_bytes).collect())
}
