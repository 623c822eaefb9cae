//! Which changed pages of a frozen process are left for it to fetch later. Pure.

use crate::range::{Range, RangeSet};
use crate::vma::{Class, Vma};
use crate::wire::Run;

/// Nothing below this address is deferred: the original may become a stub, which has its code there.
pub const LOWEST_DEFERRED: u64 = 2 << 20;
/// A mapping with fewer changes is sent in the freeze. Small ones are mostly stacks and heaps, which the process needs at once.
const MIN_BYTES: u64 = 256 << 10;
/// Each range costs the restore some microseconds. Beyond this number, the unchanged pages in the smallest gaps are deferred, too.
const MAX_RANGES: usize = 1024;

/// Whether a userfaultfd can supply the pages of a mapping, also to children.
fn is_deferrable(vma: &Vma) -> bool {
    let is_plain = vma.class() == Class::Anonymous && !vma.exec && !vma.flags.unwrap_or_default().wipe_on_fork;
    is_plain && vma.range.start >= LOWEST_DEFERRED && vma.range.bytes() >= MIN_BYTES
}

/// The mappings whose pages can be deferred, without the pages that children inherit.
pub(super) fn deferrable(vmas: &[Vma], inherited: &RangeSet) -> RangeSet {
    vmas.iter().filter(|vma| is_deferrable(vma)).flat_map(|vma| inherited.outside(vma.range)).collect()
}

/// The addresses to defer. `changed` is in order.
pub(super) fn choose(vmas: &[Vma], inherited: &RangeSet, changed: &[Run]) -> RangeSet {
    let within = |vma: &Vma| -> Vec<Range> {
        let first = changed.partition_point(|run| run.range.end <= vma.range.start);
        changed[first..].iter().map_while(|run| run.range.overlap(vma.range)).collect()
    };
    let is_much = |ranges: &Vec<Range>| ranges.iter().map(|range| range.bytes()).sum::<u64>() >= MIN_BYTES;
    let mappings: Vec<Vec<Range>> = vmas.iter().filter(|vma| is_deferrable(vma)).map(within).filter(is_much).collect();
    let mut gaps: Vec<u64> = mappings.iter().flat_map(|ranges| ranges.windows(2).map(|pair| pair[1].start - pair[0].end)).collect();
    let closed_gap = gaps.len().checked_sub(MAX_RANGES).map_or(0, |surplus| *gaps.select_nth_unstable(surplus).1);
    let joined = mappings.iter().flat_map(|ranges| ranges.chunk_by(|one, next| next.start - one.end <= closed_gap));
    joined.flat_map(|ranges| inherited.outside(Range::new(ranges[0].start, ranges[ranges.len() - 1].end))).collect()
}

/// Splits runs into the parts inside and outside of `set`.
pub(super) fn split(runs: &[Run], set: &RangeSet) -> (Vec<Run>, Vec<Run>) {
    let (mut inside, mut outside) = (Vec::new(), Vec::new());
    for run in runs {
        for (range, value) in set.pieces(run.range) {
            if value.is_some() { &mut inside } else { &mut outside }.push(Run { range, ..*run });
        }
    }
    (inside, outside)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::range::PAGE_BYTES;
    use crate::window::Dest;

    const MIB: u64 = 1 << 20;

    fn vmas(smaps: &str) -> Vec<Vma> {
        crate::vma::parse(smaps.as_bytes()).unwrap()
    }

    fn run(start: u64, end: u64) -> Run {
        Run { range: Range::new(start, end), dest: Dest::Store }
    }

    #[test]
    fn only_plain_mappings_with_many_changes_are_deferred() {
        let vmas = vmas(
            "100000-200000 rw-p 0 00:00 0 \n400000-500000 rw-p 0 08:01 7 /x\n500000-600000 rwxp 0 00:00 0 \n\
             600000-700000 rw-p 0 00:00 0 \nVmFlags: rd wr wf\n700000-800000 rw-p 0 00:00 0 \nVmFlags: rd wr lo\n\
             800000-a00000 rw-p 0 00:00 0 \nb00000-c00000 rw-p 0 00:00 0 \n",
        );
        let changed = [run(MIB, 2 * MIB), run(4 * MIB, 10 * MIB), run(11 * MIB, 11 * MIB + PAGE_BYTES)];
        let inherited = RangeSet::from_iter([Range::new(9 * MIB, 10 * MIB)]);
        assert_eq!(choose(&vmas, &inherited, &changed), RangeSet::from_iter([Range::new(8 * MIB, 9 * MIB)]));
    }

    #[test]
    fn scattered_changes_become_few_ranges_and_large_gaps_stay() {
        let vmas = vmas("10000000-90000000 rw-p 0 00:00 0 \n");
        let cluster = |start: u64| (0..5000).map(move |page| start + 3 * page * PAGE_BYTES).map(|at| run(at, at + PAGE_BYTES));
        let changed: Vec<Run> = cluster(0x1000_0000).chain(cluster(0x8000_0000)).collect();
        let chosen = choose(&vmas, &RangeSet::default(), &changed);
        assert_eq!((chosen.len(), split(&changed, &chosen).1), (2, Vec::new()));
        let few = choose(&vmas, &RangeSet::default(), &changed[..100]);
        assert_eq!(few.bytes(), 100 * PAGE_BYTES);
    }
}
