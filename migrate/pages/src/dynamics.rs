//! How fast a running process changes its memory, and how much of it: what a move of it will have to send twice.
//!
//! # How it works
//!
//! A sample of at most [`MAX_PAGES`] pages, drawn at random from the writable mappings, is read and hashed, three times within
//! [`WINDOW`]. The part of them that differed in either look is the *written working set*. The part that differs after [`SHORT`] gives the dirty rate;
//! if these are too few to tell, the working set divided by the window does, for then hardly any page was written twice. How many of the addresses drawn had a page tells how much memory there is. Contents are compared, so a page that is written and
//! holds what it held before counts as unchanged: it need not be sent again either.
//!
//! # What it costs, and how that is bounded
//!
//! The process is not stopped and not made to do anything; it sees no fault and no descriptor. We read at most [`MAX_DRAWS`] entries of its page
//! map, three times [`MAX_PAGES`] pages (6 MiB), and the list of its mappings, of which more than [`MAX_MAPS_BYTES`] of text are refused.
//! So the price does not depend on the size of the process.
//!
//! Write protection ([`crate::track`]) would tell the exact number of pages. But it stops the process for a system call of ours, takes a fault for
//! each page that it writes, walks all page tables, and has a hazard of its own; and the figure is for a prediction. It cost 15 times the CPU time, and half the
//! speed of a program that writes all the time. A sample of 512 is off by 2 %
//! of the memory (one standard deviation, at worst). `examples/dynamics.rs` measures both.
//!
//! # What it does not see
//!
//! Memory of which hardly any is in use (below 1 address in 128) gives too small a sample: [`DynamicsError::Sparse`]. Pages that are only read
//! are no part of the written working set. Pages in swap space are not looked at, for that would bring them back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::time::{Duration, Instant};

use thiserror::Error;

use crate::pagemap::Pagemap;
use crate::range::{PAGE_BYTES, Range};
use crate::sys;
use crate::vma::{self, Class};
use crate::wire::page_hash;

/// Pages looked at.
pub const MAX_PAGES: usize = 512;
/// Addresses drawn to find them.
pub const MAX_DRAWS: usize = 4096;
/// Length of the list of mappings: some 5,000 of them.
pub const MAX_MAPS_BYTES: u64 = 512 << 10;
/// A sample below this tells nothing, unless it is all of the memory.
const LEAST_PAGES: usize = 32;
/// Fewer changed pages say little of a rate.
const LEAST_CHANGED: usize = 8;
/// From the first look to the second.
pub const SHORT: Duration = Duration::from_millis(20);
/// From the first look to the third.
pub const WINDOW: Duration = Duration::from_millis(100);

/// What was found.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Dynamics {
    /// Memory in writable mappings that is in use, in bytes: an estimate, exact for small processes.
    pub memory_bytes: f64,
    /// Memory that changed in a short time, in bytes a second. A page that changed twice in it counts once. One page of a full sample is
    /// `memory_bytes / 512 / window_s` of it: 20 MiB/s for a process with 1 GiB.
    pub dirty_bytes_per_s: f64,
    /// Memory that changed at all within [`Dynamics::window_s`], in bytes.
    pub written_bytes: f64,
    /// Time between the first and the last look, in seconds.
    pub window_s: f64,
    /// Pages looked at.
    pub sampled: usize,
}

/// Why there is no figure. The process is as before in any case.
#[derive(Debug, Error)]
pub enum DynamicsError {
    /// The kernel said no, or the process has ended.
    #[error(transparent)]
    Os(#[from] io::Error),
    /// It has too many mappings to look at.
    #[error("its list of mappings is longer than {} KiB", MAX_MAPS_BYTES >> 10)]
    ManyMappings,
    /// Too few pages were found.
    #[error("only {found} of {drawn} addresses have a page: too few for an estimate")]
    Sparse {
        /// Pages.
        found: usize,
        /// Addresses.
        drawn: usize,
    },
}

/// Looks at a process for [`WINDOW`], most of it asleep. `seed`: any number, another one each time.
///
/// # Errors
/// As [`DynamicsError`] says. The right to trace the process is needed.
pub fn measure(pid: i32, seed: u64) -> Result<Dynamics, DynamicsError> {
    let ranges = writable(pid)?;
    let draw = draw(&Pagemap::open(pid)?, &ranges, seed)?;
    let mut buffer = vec![0; MAX_PAGES * PAGE_BYTES as usize];
    let started = Instant::now();
    let first = look(pid, draw.pages, &mut buffer)?;
    std::thread::sleep(SHORT);
    let short_s = started.elapsed().as_secs_f64();
    let second = look(pid, first.keys().copied().collect(), &mut buffer)?;
    std::thread::sleep(WINDOW.saturating_sub(started.elapsed()));
    let window_s = started.elapsed().as_secs_f64();
    let third = look(pid, second.keys().copied().collect(), &mut buffer)?;
    let (mut soon, mut ever) = (0, 0);
    // Pages that vanished meanwhile are left out.
    for (page, hash) in &third {
        let (early, middle) = (first.get(page), second.get(page));
        soon += usize::from(early != middle);
        ever += usize::from(early != middle || middle != Some(hash));
    }
    Ok(estimate(draw.memory_bytes, third.len(), Changed { soon, ever }, short_s, window_s))
}

/// Hashes of the pages that can be read, by their addresses. At most [`MAX_PAGES`], in order.
fn look(pid: i32, pages: Vec<u64>, buffer: &mut [u8]) -> io::Result<BTreeMap<u64, u128>> {
    let mut hashes = BTreeMap::new();
    let mut rest = pages.as_slice();
    while !rest.is_empty() {
        let pieces: Vec<Range> = rest.iter().map(|page| Range::new(*page, page + PAGE_BYTES)).collect();
        let done = match sys::read_memory(pid, &pieces, buffer) {
            Ok(bytes) => bytes / PAGE_BYTES as usize,
            // The first of them cannot be read.
            Err(error) if error.raw_os_error() == Some(libc::EFAULT) => 0,
            Err(error) => return Err(error),
        };
        let contents = buffer.chunks_exact(PAGE_BYTES as usize).map(page_hash);
        hashes.extend(rest.iter().copied().zip(contents).take(done));
        // Behind them is one that has gone.
        rest = rest.get(done + 1..).unwrap_or_default();
    }
    Ok(hashes)
}

/// How many of the pages differed.
#[derive(Debug, Clone, Copy)]
struct Changed {
    /// At the second look.
    soon: usize,
    /// At the second or the third.
    ever: usize,
}

fn estimate(memory_bytes: f64, sampled: usize, changed: Changed, short_s: f64, window_s: f64) -> Dynamics {
    let bytes = |pages: usize| memory_bytes * pages as f64 / sampled.max(1) as f64;
    // If most changes show at the second look already, the same few pages are written again and again.
    let is_hot_set = 5 * changed.soon >= 3 * changed.ever;
    let (pages, time_s) = if changed.soon >= LEAST_CHANGED || is_hot_set { (changed.soon, short_s) } else { (changed.ever, window_s) };
    Dynamics { memory_bytes, dirty_bytes_per_s: bytes(pages) / time_s.max(1e-3), written_bytes: bytes(changed.ever), window_s, sampled }
}

/// Mappings whose pages the program can change and a move has to carry.
fn writable(pid: i32) -> Result<Vec<Range>, DynamicsError> {
    let mut text = Vec::new();
    File::open(format!("/proc/{pid}/maps"))?.take(MAX_MAPS_BYTES).read_to_end(&mut text)?;
    if text.len() as u64 == MAX_MAPS_BYTES {
        return Err(DynamicsError::ManyMappings);
    }
    let ours = |class| matches!(class, Class::Anonymous | Class::Private | Class::SharedMemory);
    let all = vma::parse(&text)?.into_iter();
    Ok(all.filter(|vma| vma.write && ours(vma.class())).map(|vma| vma.range).collect())
}

/// Addresses with a page.
#[derive(Debug)]
struct Draw {
    pages: Vec<u64>,
    memory_bytes: f64,
}

/// Draws addresses until enough have a page. All of them if there are not more.
fn draw(pagemap: &Pagemap, ranges: &[Range], seed: u64) -> Result<Draw, DynamicsError> {
    let total: u64 = ranges.iter().map(|range| range.pages()).sum();
    let mut numbers = Numbers(seed);
    let is_all = total <= MAX_PAGES as u64;
    let mut drawn = BTreeSet::new();
    let mut pages = Vec::new();
    let mut draws = 0;
    while pages.len() < MAX_PAGES && (draws as u64) < total && draws < MAX_DRAWS {
        let number = if is_all { draws as u64 } else { numbers.below(total) };
        draws += 1;
        if !drawn.insert(number) {
            continue;
        }
        let Some(address) = address_of(ranges, number) else { break };
        if pagemap.entry(address)?.present() {
            pages.push(address);
        }
    }
    if pages.len() < LEAST_PAGES && !is_all {
        return Err(DynamicsError::Sparse { found: pages.len(), drawn: drawn.len() });
    }
    let part = pages.len() as f64 / drawn.len().max(1) as f64;
    pages.sort_unstable();
    Ok(Draw { pages, memory_bytes: part * (total * PAGE_BYTES) as f64 })
}

/// Of all pages of the ranges in a row that with this number.
fn address_of(ranges: &[Range], mut number: u64) -> Option<u64> {
    for range in ranges {
        if number < range.pages() {
            return Some(range.start + number * PAGE_BYTES);
        }
        number -= range.pages();
    }
    None
}

/// Numbers that are random enough (SplitMix64).
struct Numbers(u64);

impl Numbers {
    /// From 0 up to, not including, `end`.
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((u128::from(word ^ (word >> 31)) * u128::from(end)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_the_sample_are_parts_of_the_memory() {
        let found = estimate(1000.0, 50, Changed { soon: 10, ever: 20 }, 0.02, 0.1);
        assert_eq!((found.dirty_bytes_per_s, found.written_bytes), (10_000.0, 400.0));
        let few = estimate(1000.0, 50, Changed { soon: 7, ever: 20 }, 0.02, 0.1);
        assert_eq!((few.dirty_bytes_per_s, few.written_bytes), (4000.0, 400.0));
        let hot = estimate(1000.0, 50, Changed { soon: 2, ever: 2 }, 0.02, 0.1);
        assert_eq!((hot.dirty_bytes_per_s, hot.written_bytes), (2000.0, 40.0));
        let nothing = estimate(0.0, 0, Changed { soon: 0, ever: 0 }, 0.0, 0.0);
        assert_eq!((nothing.dirty_bytes_per_s, nothing.written_bytes), (0.0, 0.0));
    }

    #[test]
    fn pages_are_counted_through_all_ranges() {
        let ranges = [Range::new(0x1000, 0x3000), Range::new(0x8000, 0x9000)];
        let addresses: Vec<_> = (0..4).map(|number| address_of(&ranges, number)).collect();
        assert_eq!(addresses, [Some(0x1000), Some(0x2000), Some(0x8000), None]);
    }

    #[test]
    fn numbers_cover_their_range_evenly() {
        let mut numbers = Numbers(7);
        let mut counts = [0; 8];
        (0..8000).for_each(|_| counts[numbers.below(8) as usize] += 1);
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
    }

    #[test]
    fn no_process_is_no_figure() {
        assert!(matches!(measure(i32::MAX, 0), Err(DynamicsError::Os(_))));
    }
}
