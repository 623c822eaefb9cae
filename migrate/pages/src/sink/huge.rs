//! Gives a process its huge pages back after a post-copy, which delivers small ones. `khugepaged` would take minutes for each GiB.

use super::workers;
use crate::range::{HUGE_BYTES, Range};
use crate::sys;

/// Makes huge pages where the process may have them. Best effort; it blocks, and the process runs meanwhile.
pub fn restore_huge_pages(pid: i32) {
    let smaps = mosix_sys::procfs::text(pid, "smaps").unwrap_or_default();
    for mapping in full_mappings(&smaps).into_iter().take_while(|_| workers::have_time()) {
        let blocks = Range::new(mapping.start.next_multiple_of(HUGE_BYTES), mapping.end / HUGE_BYTES * HUGE_BYTES);
        // One at a time, so that a block that is refused does not end the rest.
        blocks.chunks(HUGE_BYTES).for_each(|block| drop(sys::collapse(pid, block)));
    }
}

/// The mappings that may have huge pages, and have nearly all their pages to themselves. Others would grow.
fn full_mappings(smaps: &str) -> Vec<Range> {
    let (mut found, mut range, mut own_bytes) = (Vec::new(), Range::new(0, 0), 0);
    for mut words in smaps.lines().map(str::split_ascii_whitespace) {
        match (words.next().unwrap_or_default(), words.next().and_then(|word| word.parse::<u64>().ok())) {
            ("Private_Dirty:", Some(kib)) => own_bytes = kib << 10,
            ("THPeligible:", Some(1)) if own_bytes >= range.bytes() / 8 * 7 => found.push(range),
            (first, _) => {
                let address = |text| u64::from_str_radix(text, 16).ok();
                range = first.split_once('-').and_then(|(start, end)| Some(Range::new(address(start)?, address(end)?))).unwrap_or(range);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_full_mappings_that_may_have_huge_pages_are_collapsed() {
        let entry = |range, kib, eligible| format!("{range} rw-p 0 00:00 0\nPrivate_Dirty: {kib} kB\nTHPeligible: {eligible}\n");
        let smaps = [entry("400000-800000", 4000, 1), entry("800000-c00000", 2048, 1), entry("c00000-1000000", 4096, 0)].concat();
        assert_eq!(full_mappings(&smaps), [Range::new(0x40_0000, 0x80_0000)]);
    }
}
