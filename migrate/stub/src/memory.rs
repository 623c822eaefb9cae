//! Which memory of a body goes when it becomes a stub, and which stays.
//!
//! Arguments and environment stay where they are: `ps`, `pgrep -f` and others read them there, through `/proc/PID`. So does what the
//! kernel maps into each process. Everything else goes, and with it the bulk of `munmap` calls: neighbours go in one.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use mosix_sys::procfs::{self, Stat};

use crate::stub_image;

const PAGE: u64 = 4096;

/// Most bytes that stay of the arguments, and of the environment: they count as the stub's memory.
const TEXT_BYTES: u64 = 64 << 10;

/// Memory that stays when processes become stubs, by pid.
pub type KeptMemory = BTreeMap<i32, Vec<Range<u64>>>;

/// What is to be done with the memory of a process.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Clearance {
    /// Neighbouring mappings, or parts of them, with nothing between them that stays.
    pub(crate) stretches: Vec<Vec<Range<u64>>>,
    /// Contexts of asynchronous I/O (`io_setup`): they would outlive their memory.
    pub(crate) aio: Vec<u64>,
    /// Holds the instruction through which the process makes its calls, so it goes last.
    pub(crate) last: Option<Range<u64>>,
}

impl Clearance {
    /// Plans it for a process that makes its calls through the instruction at `gate`, and keeps the memory `kept`.
    ///
    /// # Errors
    /// From reading `/proc/PID`.
    pub(crate) fn of(pid: i32, gate: u64, kept: &[Range<u64>]) -> io::Result<Self> {
        let stat = Stat::of_thread(pid, pid)?;
        let maps = procfs::text(pid, "maps")?;
        Ok(Self::plan(&maps, &[&texts(&stat), kept].concat(), gate))
    }

    fn plan(maps: &str, texts: &[Range<u64>], gate: u64) -> Self {
        let all: Vec<(Range<u64>, &str)> = procfs::maps(maps).filter_map(|entry| Some((entry.addresses()?, entry.name))).collect();
        let mut kept: Vec<Range<u64>> = texts.iter().map(pages).collect();
        kept.extend(all.iter().filter(|(_, name)| is_the_kernels(name)).map(|(range, _)| range.clone()));
        let is_kept = |address: u64| kept.iter().any(|range| range.contains(&address));
        let page = (!is_kept(gate)).then(|| pages(&(gate..gate + 1)));
        kept.extend(page.clone());
        // Where the code of a stub comes to lie it is replaced.
        let last = page.filter(|page| *page != stub_image::PLACE);
        kept.sort_by_key(|range| range.start);
        let mut clearance = Self { aio: Vec::new(), stretches: Vec::new(), last };
        for (range, name) in all {
            if name.starts_with("/[aio]") {
                clearance.aio.push(range.start);
            }
            for piece in without(range, &kept) {
                match clearance.stretches.last_mut() {
                    Some(stretch) if stretch.last().is_some_and(|before| !lies_between(&kept, before.end, piece.start)) => {
                        stretch.push(piece)
                    }
                    _ => clearance.stretches.push(vec![piece]),
                }
            }
        }
        clearance
    }
}

fn lies_between(kept: &[Range<u64>], from: u64, to: u64) -> bool {
    kept.iter().any(|range| range.start >= from && range.start < to)
}

/// The parts of `range` that are not in any of `kept`, which are in order.
fn without(range: Range<u64>, kept: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut left = Vec::new();
    let mut from = range.start;
    for hole in kept.iter().filter(|hole| hole.start < range.end && hole.end > range.start) {
        if hole.start > from {
            left.push(from..hole.start);
        }
        from = from.max(hole.end);
    }
    if from < range.end {
        left.push(from..range.end);
    }
    left
}

/// `[vdso]`, `[vvar]` and the like.
fn is_the_kernels(name: &str) -> bool {
    ["[vdso]", "[vvar", "[vsyscall]"].iter().any(|start| name.starts_with(start))
}

fn pages(range: &Range<u64>) -> Range<u64> {
    range.start / PAGE * PAGE..range.end.div_ceil(PAGE) * PAGE
}

/// Where arguments and environment are, as far as they stay.
fn texts(stat: &Stat) -> Vec<Range<u64>> {
    let texts = [stat.arguments(), stat.environment()]
        .into_iter()
        .flatten()
        .map(|text| text.start..text.end.min(text.start.saturating_add(TEXT_BYTES)));
    texts.filter(|text| text.start > 0 && text.start < text.end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAPS: &str = "400000-401000 r-xp 00000000 08:01 77 /bin/a program with spaces\n\
        500000-502000 rw-p 00000000 00:00 0 [heap]\n\
        7f0000-7f3000 r-xp 00000000 08:01 78 /lib/libc.so\n\
        7f8000-7f9000 rw-s 00000000 00:0f 79 /[aio] (deleted)\n\
        800000-810000 rw-p 00000000 00:00 0 [stack]\n\
        820000-821000 r--p 00000000 00:00 0 [vvar]\n\
        821000-822000 r-xp 00000000 00:00 0 [vdso]\n\
        ffffffffff600000-ffffffffff601000 --xp 00000000 00:00 0 [vsyscall]\n";

    #[test]
    fn deputy_keeps_texts_and_what_is_the_kernels() {
        let texts = [0x80_e123..0x80_e200, 0x80_e200..0x80_f001];
        let all = Clearance::plan(MAPS, &texts, 0x82_1500);
        let below = vec![0x40_0000..0x40_1000, 0x50_0000..0x50_2000, 0x7f_0000..0x7f_3000, 0x7f_8000..0x7f_9000, 0x80_0000..0x80_e000];
        assert_eq!(all, Clearance { stretches: vec![below], aio: vec![0x7f_8000], last: None });
    }

    #[test]
    fn deputy_keeps_the_page_of_its_calls_to_the_end() {
        let all = Clearance::plan(MAPS, &[], 0x7f_1234);
        assert_eq!(all.last, Some(0x7f_1000..0x7f_2000));
        assert_eq!(all.stretches[0], [0x40_0000..0x40_1000, 0x50_0000..0x50_2000, 0x7f_0000..0x7f_1000]);
        assert_eq!(all.stretches[1], [0x7f_2000..0x7f_3000, 0x7f_8000..0x7f_9000, 0x80_0000..0x81_0000]);
        let of_a_stub = Clearance::plan("100000-101000 r-xp 0 0:0 0 \n", &[], stub_image::SYSCALL);
        assert_eq!(of_a_stub, Clearance::default());
    }

    #[test]
    fn deputy_keeps_a_bounded_part_of_long_texts() {
        let fields = |texts: &str| Stat::parse(format!("1 (a) b) S {}{texts} 0", "1 ".repeat(44))).unwrap();
        assert_eq!(texts(&fields("4096 5000 5000 900000")), [4096..5000, 5000..5000 + TEXT_BYTES]);
        assert!(texts(&fields("0 0 7 7")).is_empty() && texts(&Stat::parse("1 (a) S").unwrap()).is_empty());
        let own = Stat::read("self").unwrap();
        assert_eq!(texts(&own).len(), 2);
    }
}
