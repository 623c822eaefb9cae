//! Which pages may come later. Pure.

use crate::images::messages::{Mm, Vma};
use crate::images::pagemap::{LAZY, PageMap, Run};
use crate::images::{PAGE_BYTES, verify};

/// Removes CRIU's own marks from a map into which runs with the flag [`LAZY`] alone have been merged.
///
/// # Errors
/// The address of a lazy page in a mapping that cannot do without it, or whose contents a child must not get.
pub fn check_deferred(map: &mut PageMap, mm: &Mm) -> Result<(), u64> {
    const WIPE_ON_FORK: u64 = 1 << libc::MADV_WIPEONFORK;
    map.runs.iter_mut().filter(|run| run.flags != LAZY).for_each(|run| run.flags &= !LAZY);
    let lazy: Vec<Run> = map.runs.iter().filter(|run| run.flags == LAZY).copied().collect();
    let unfit = verify::mappings(mm).filter(|vma| !can_come_later(vma) || vma.madv.unwrap_or(0) & WIPE_ON_FORK != 0);
    unfit.flat_map(|vma| parts(&lazy, vma)).next().map_or(Ok(()), |run| Err(run.start))
}

/// CRIU reads the kernel's own mappings (status bits of vsyscall, vdso, vvar) and rings of asynchronous I/O before the start.
fn can_come_later(vma: &Vma) -> bool {
    const SPECIAL: u32 = 1 << 2 | 1 << 3 | 1 << 12 | 1 << 13;
    verify::plain_anon(vma) && vma.status & SPECIAL == 0
}

/// The parts of the runs (in order) that are in the mapping.
fn parts(runs: &[Run], vma: &Vma) -> Vec<Run> {
    let from = runs.partition_point(|run| run.end() <= vma.start);
    let overlapping = runs.iter().skip(from).take_while(|run| run.start < vma.end);
    overlapping
        .map(|run| {
            let (start, end) = (run.start.max(vma.start), run.end().min(vma.end));
            Run { start, pages: (end - start) / PAGE_BYTES, flags: run.flags }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::pagemap::PRESENT;

    fn vma(first_page: u64, pages: u64, flags: u32) -> Vma {
        // Regular, private anonymous; MAP_PRIVATE | MAP_ANONYMOUS.
        let status = 1 | 1 << 9;
        Vma {
            start: first_page * PAGE_BYTES,
            end: (first_page + pages) * PAGE_BYTES,
            flags: 0x22 | flags,
            status,
            fd: -1,
            ..Vma::default()
        }
    }

    fn run(first_page: u64, pages: u64, flags: u32) -> Run {
        Run { start: first_page * PAGE_BYTES, pages, flags }
    }

    #[test]
    fn deferred_pages_must_be_in_plain_mappings() {
        let wiped = Vma { madv: Some(1 << libc::MADV_WIPEONFORK), ..vma(20, 10, 0) };
        let mm = Mm { vmas: vec![vma(0, 10, 0), vma(10, 10, 0x2000), wiped], ..Mm::default() };
        let check = |runs| {
            let mut map = PageMap { pages_id: 1, runs };
            check_deferred(&mut map, &mm).map(|()| map.runs)
        };
        assert_eq!(check(vec![run(2, 8, LAZY), run(10, 1, PRESENT | LAZY)]), Ok(vec![run(2, 8, LAZY), run(10, 1, PRESENT)]));
        assert_eq!((check(vec![run(2, 9, LAZY)]), check(vec![run(25, 1, LAZY)])), (Err(10 * PAGE_BYTES), Err(25 * PAGE_BYTES)));
    }
}
