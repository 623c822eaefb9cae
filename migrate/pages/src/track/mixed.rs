//! Tracking by write protection where it pays, and by contents everywhere else: the default where the kernel has no soft-dirty bits.
//!
//! In the blackout write protection takes 2 ms a GiB, comparing contents 250 ms. But with all memory protected `pvm-bench soak` lost one process in 80 moves by the
//! hazard below (program `shuffle`), and none with contents.
//!
//! # Which memory is protected
//!
//! Reading and comparing some [`LEFT_BYTES`] fits a short blackout. So as long as a process has no more memory than that, it never
//! sees a userfaultfd. Of a larger one the largest stretches are protected, one after the other until no more than that is left;
//! a *stretch* is private anonymous memory without a gap. None below [`LEAST_BYTES`] is protected, so a process with very many
//! small stretches is followed by contents, and has a longer blackout.
//!
//! # The hazard of write protection, and what is done about it
//!
//! The kernel merges a new mapping with its neighbour only if both are registered with the same userfaultfd or none. An mremap(2)
//! over a registered mapping and a new one beside it sees two mappings where the program knows of one, and fails with EFAULT.
//! From Linux 6.17 on it may even have moved the lower of the two when it fails (`MREMAP_FIXED` of equal length, and the lower one is not
//! registered): a program that goes on as if nothing had been moved ends by SIGSEGV.
//!
//! [`Neighbours`] looks every [`neighbours::EVERY`] whether something new stands in or beside protected memory, and registers it, too.
//! If the program has not touched it yet, both merge, and nothing is different from what it was without us. If it has, the kernel keeps both
//! apart for good; but an mremap over both then fails before it has moved anything, as it always did before 6.17 for mappings that differ.
//!
//! What is left: a program of more than [`LEFT_BYTES`] that maps memory directly beside a large stretch of its own and moves both by *one*
//! mremap while it is followed. It gets EFAULT where it would have got none; within a millisecond after the mmap, and with MREMAP_FIXED on 6.17, a
//! half move. malloc and its like do no such thing: each of their blocks is one mapping from its birth, and they cope with an mremap that
//! fails. For whoever does it, `moving.track = "content"` is there.
//!
//! # Why not before Linux 6.13
//!
//! A page that is moved by mremap keeps its protection there, though its new mapping is not registered. Registered by [`Neighbours`]
//! before a round sees it, it would count as unchanged where it never was before.

use std::io;

use super::neighbours::{self, Neighbours};
use super::plain::Content;
use super::protect::{self, WriteProtect};
use super::{Area, Backing, Found, Kind, Take, Tracker};
use crate::range::{Range, RangeSet};

/// So much may be left to contents: 10 to 15 ms of reading and hashing, beside CRIU's own work.
const LEFT_BYTES: u64 = 32 << 20;
/// Stretches with less in memory are never protected.
const LEAST_BYTES: u64 = 4 << 20;

/// Tracks one process.
#[derive(Debug)]
pub(super) struct Mixed {
    pid: i32,
    take: Option<Take>,
    content: Content,
    protection: Protection,
    /// What is protected, in order.
    protected: Vec<Range>,
}

#[derive(Debug)]
enum Protection {
    /// Nothing had to be protected so far.
    None,
    /// It did not work: contents will do.
    Refused,
    /// The neighbours end before the userfaultfd is closed.
    On(Neighbours, WriteProtect),
}

/// Private anonymous memory without a gap, or one area of another kind.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stretch {
    range: Range,
    areas: Vec<Area>,
    /// Bytes with contents.
    used_bytes: u64,
}

pub(super) fn is_supported() -> bool {
    protect::is_supported() && neighbours::is_supported() && protect::ends_with_mremap()
}

impl Mixed {
    pub(super) fn start(pid: i32, take: Option<Take>) -> io::Result<Mixed> {
        if !is_supported() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel lacks the userfaultfd features of Linux 6.13"));
        }
        Ok(Mixed { pid, take, content: Content::start(pid)?, protection: Protection::None, protected: Vec::new() })
    }

    /// Turns protection on, if it is not yet. `false`: it does not work.
    fn protect(&mut self) -> bool {
        if matches!(self.protection, Protection::None) {
            let on = || {
                let tracker = WriteProtect::start(self.pid, self.take)?;
                Ok(Protection::On(Neighbours::start(self.pid, tracker.uffd())?, tracker))
            };
            self.protection = on().unwrap_or_else(|error: io::Error| {
                tracing::debug!(pid = self.pid, %error, "no write protection: all changes are found by contents");
                Protection::Refused
            });
        }
        matches!(self.protection, Protection::On(..))
    }

    fn is_protected(&self, range: Range) -> bool {
        let behind = self.protected.partition_point(|one| one.end <= range.start);
        self.protected.get(behind).is_some_and(|one| one.overlap(range).is_some())
    }
}

impl Tracker for Mixed {
    fn kind(&self) -> Kind {
        Kind::Mixed
    }

    fn round(&mut self, areas: &[Area]) -> io::Result<Vec<Range>> {
        let (mut protected, mut others): (Vec<Stretch>, Vec<Stretch>) =
            stretches(areas).into_iter().partition(|stretch| self.is_protected(stretch.range));
        let mut found = self.content.round(&areas_of(&others))?;
        for stretch in &mut others {
            let first = found.partition_point(|range| range.end <= stretch.range.start);
            let inside = found.iter().skip(first).take_while(|range| range.start < stretch.range.end);
            stretch.used_bytes = inside.map(|range| range.bytes()).sum();
        }
        let chosen = choose(&others);
        if !chosen.is_empty() && self.protect() {
            found.retain(|range| !chosen.iter().any(|stretch| stretch.range.contains(*range)));
            protected.extend(chosen);
            protected.sort_by_key(|stretch| stretch.range);
        }
        self.protected = protected.iter().map(|stretch| stretch.range).collect();
        if let Protection::On(neighbours, tracker) = &mut self.protection {
            neighbours.watch(&self.protected);
            found.extend(tracker.round(&areas_of(&protected))?);
        }
        Ok(found)
    }

    fn last(&mut self, areas: &[Area], sent: &RangeSet) -> io::Result<Vec<Found>> {
        let (protected, others): (Vec<Area>, Vec<Area>) = areas.iter().partition(|area| self.is_protected(area.range));
        let mut found = self.content.last(&others, sent)?;
        if let Protection::On(neighbours, tracker) = &mut self.protection {
            neighbours.watch(&[]);
            found.extend(tracker.last(&protected, sent)?);
        }
        Ok(found)
    }

    fn exact(&self) -> &[Range] {
        &self.protected
    }

    fn is_blind(&self) -> bool {
        matches!(&self.protection, Protection::On(_, tracker) if tracker.is_blind())
    }
}

fn areas_of(stretches: &[Stretch]) -> Vec<Area> {
    stretches.iter().flat_map(|stretch| stretch.areas.iter().copied()).collect()
}

/// Puts areas, which must be in order, together.
fn stretches(areas: &[Area]) -> Vec<Stretch> {
    let mut all: Vec<Stretch> = Vec::new();
    for area in areas {
        let can_join = |last: &Stretch| {
            last.range.end == area.range.start
                && [last.areas.last(), Some(area)].iter().flatten().all(|area| area.backing == Backing::Nothing)
        };
        match all.last_mut().filter(|last| can_join(last)) {
            Some(last) => {
                last.range.end = area.range.end;
                last.areas.push(*area);
            }
            None => all.push(Stretch { range: area.range, areas: vec![*area], used_bytes: 0 }),
        }
    }
    all
}

/// Of what is not protected, the largest stretches, until little enough is left.
fn choose(others: &[Stretch]) -> Vec<Stretch> {
    let mut left: u64 = others.iter().map(|stretch| stretch.used_bytes).sum();
    let is_fit = |stretch: &&Stretch| {
        stretch.used_bytes >= LEAST_BYTES && stretch.areas.first().is_some_and(|area| area.backing == Backing::Nothing)
    };
    let mut fit: Vec<&Stretch> = others.iter().filter(is_fit).collect();
    fit.sort_by_key(|stretch| std::cmp::Reverse(stretch.used_bytes));
    let wanted = |stretch: &&Stretch| {
        let too_much = left > LEFT_BYTES;
        left -= stretch.used_bytes;
        too_much
    };
    fit.into_iter().take_while(wanted).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn area(start_mib: u64, end_mib: u64, backing: Backing) -> Area {
        Area { range: Range::new(start_mib * MIB, end_mib * MIB), backing, whole: false }
    }

    fn used(start_mib: u64, used_mib: u64, backing: Backing) -> Stretch {
        let area = area(start_mib, start_mib + 100, backing);
        Stretch { range: area.range, areas: vec![area], used_bytes: used_mib * MIB }
    }

    fn chosen(others: &[Stretch]) -> Vec<u64> {
        choose(others).iter().map(|stretch| stretch.range.start / MIB).collect()
    }

    #[test]
    fn anonymous_neighbours_are_one_stretch() {
        use Backing::{File, Nothing};
        let areas = [area(1, 2, Nothing), area(2, 3, Nothing), area(3, 4, File), area(4, 5, Nothing), area(6, 7, Nothing)];
        let ranges: Vec<_> = stretches(&areas).iter().map(|stretch| (stretch.range.start / MIB, stretch.range.end / MIB)).collect();
        assert_eq!(ranges, [(1, 3), (3, 4), (4, 5), (6, 7)]);
        assert_eq!(areas_of(&stretches(&areas)), areas);
    }

    #[test]
    fn small_processes_are_never_protected_and_of_large_ones_the_largest_parts() {
        let nothing = |start, mib| used(start, mib, Backing::Nothing);
        assert!(chosen(&[nothing(0, 20), nothing(200, 12)]).is_empty());
        assert_eq!(chosen(&[nothing(0, 20), nothing(200, 13)]), [0]);
        assert_eq!(chosen(&[nothing(0, 10), nothing(200, 1000), nothing(400, 30)]), [200, 400]);
        assert_eq!(chosen(&[nothing(0, 3), nothing(200, 1000), used(400, 90, Backing::File)]), [200], "files and small ones never");
        let many: Vec<Stretch> = (0..100).map(|number| nothing(number * 200, 3)).collect();
        assert!(chosen(&many).is_empty());
    }
}
