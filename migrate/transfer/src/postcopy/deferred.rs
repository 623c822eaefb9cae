//! The list of a process's deferred pages. It travels with the images, in the format of a page map.

use std::path::{Path, PathBuf};

use anyhow::Result;
use mosix_criu::images::pagemap::{LAZY, PageMap, Run};
use mosix_criu::images::thread_words::{self, ThreadWords};
use mosix_pages::range::RangeSet;

/// The kernel follows a robust list for at most so many entries (`ROBUST_LIST_LIMIT`).
const MAX_ROBUST_ENTRIES: usize = 2048;
/// Size of `struct rseq`.
const RSEQ_BYTES: u64 = 32;

fn path(dir: &Path, pid: i32) -> PathBuf {
    dir.join(format!("deferred-{pid}.img"))
}

pub(crate) fn write(dir: &Path, pid: i32, pages: &RangeSet) -> Result<()> {
    let runs = pages.iter().map(|(range, ())| Run { start: range.start, pages: range.pages(), flags: LAZY }).collect();
    Ok(PageMap { pages_id: 0, runs }.write(&path(dir, pid))?)
}

pub(crate) fn exists(dir: &Path, pid: i32) -> bool {
    path(dir, pid).exists()
}

/// Empty if nothing is deferred.
pub(crate) fn read(dir: &Path, pid: i32) -> Result<Vec<Run>> {
    if !exists(dir, pid) {
        return Ok(Vec::new());
    }
    Ok(PageMap::read(&path(dir, pid))?.runs.into_iter().map(|run| Run { flags: LAZY, ..run }).collect())
}

/// The addresses that must not be deferred, because the kernel does not wait for their pages: those that it accesses when a thread exits, as the
/// threads of the original do when it becomes a stub, and a futex with priority inheritance that a thread is about to use. `own_pid` is the PID in the images of the frozen process `pid`.
pub(crate) fn urgent_addresses(dir: &Path, pid: i32, own_pid: i32) -> Result<Vec<u64>> {
    let word = |address: u64| {
        let mut bytes = [0; 8];
        (mosix_sys::sys::read_memory(pid, address, &mut bytes).ok()? == bytes.len()).then(|| u64::from_ne_bytes(bytes))
    };
    let of_thread = |ThreadWords { clear_tid, robust_list, rseq, registers }| {
        [clear_tid, rseq, rseq.wrapping_add(RSEQ_BYTES - 1)].into_iter().chain(registers).chain(robust_addresses(robust_list, &word))
    };
    Ok(thread_words::of_process(dir, own_pid)?.into_iter().flat_map(of_thread).collect())
}

/// The addresses in a `struct robust_list_head`, of its entries, and of their futexes.
fn robust_addresses(head: u64, word: &dyn Fn(u64) -> Option<u64>) -> Vec<u64> {
    let fields = [0, 8, 16].map(|offset| head.wrapping_add(offset));
    let Some(futex_offset) = word(fields[1]) else { return Vec::new() };
    // The lowest bit marks a mutex with priority inheritance.
    let entry_at = |address: u64| word(address).map(|entry| entry & !1).filter(|entry| ![0, head].contains(entry));
    let entries = std::iter::successors(entry_at(head), |entry| entry_at(*entry)).take(MAX_ROBUST_ENTRIES).chain(entry_at(fields[2]));
    entries.flat_map(|entry| [entry, entry.wrapping_add(futex_offset)]).chain(fields).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn a_robust_list_is_followed_to_its_head_or_its_limit() {
        let addresses = |second: u64| {
            let memory = HashMap::from([(1000, 2001), (1008, (-32_i64).cast_unsigned()), (1016, 4000), (2000, 3000), (3000, second)]);
            robust_addresses(1000, &|address| memory.get(&address).copied())
        };
        assert_eq!(addresses(1000), [2000, 1968, 3000, 2968, 4000, 3968, 1000, 1008, 1016]);
        assert_eq!(addresses(2000).len(), 2 * (MAX_ROBUST_ENTRIES + 1) + 3, "a circle without the head");
        assert!(robust_addresses(0, &|_| None).is_empty());
    }
}
