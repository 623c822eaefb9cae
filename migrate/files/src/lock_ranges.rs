//! The record locks of one owner on one file, as the kernel would keep them. Without I/O.

use crate::protocol::{Lock, Owner};

/// Of one owner on one file.
const MAX_RANGES: usize = 64;
/// The last byte of a lock that reaches to the end of the file, whatever its size.
const END: i64 = i64::MAX;

/// Sorted, without overlaps, and without neighbours of one kind.
#[derive(Debug, Default)]
pub(crate) struct Ranges(Vec<Range>);

#[derive(Debug, Clone, Copy)]
struct Range {
    first: i64,
    last: i64,
    kind: i16,
}

impl Ranges {
    /// Takes, converts or releases a lock. Returns false, and changes nothing, if there would be too many.
    pub(crate) fn set(&mut self, lock: &Lock) -> bool {
        let new = Range { first: lock.start, last: if lock.length == 0 { END } else { lock.start + (lock.length - 1) }, kind: lock.kind };
        let before = self.0.iter().filter(|old| old.first < new.first).map(|old| Range { last: old.last.min(new.first - 1), ..*old });
        let after = self.0.iter().filter(|old| old.last > new.last).map(|old| Range { first: old.first.max(new.last + 1), ..*old });
        let mut all: Vec<Range> = before.chain((i32::from(new.kind) != libc::F_UNLCK).then_some(new)).chain(after).collect();
        all.dedup_by(|next, range| {
            let continues = range.kind == next.kind && range.last + 1 == next.first;
            if continues {
                range.last = next.last;
            }
            continues
        });
        let fits = all.len() <= MAX_RANGES;
        if fits {
            self.0 = all;
        }
        fits
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The calls by which `owner` would take these.
    pub(crate) fn locks(&self, owner: Owner) -> impl Iterator<Item = Lock> {
        let length = |range: &Range| if range.last == END { 0 } else { range.last - range.first + 1 };
        self.0.iter().map(move |range| Lock { owner, kind: range.kind, start: range.first, length: length(range) })
    }

    /// The calls that turn a lock on the whole file into these. None of them can be refused.
    pub(crate) fn reductions_of(&self, cover: &Lock) -> Vec<Lock> {
        let call = |first: i64, last: i64, kind: i16| Lock {
            kind,
            start: first,
            length: if last == END { 0 } else { last - first + 1 },
            ..*cover
        };
        let unlock = |first, last| call(first, last, libc::F_UNLCK as i16);
        let (mut calls, mut next) = (Vec::new(), Some(0));
        for range in &self.0 {
            calls.extend(next.filter(|gap| *gap < range.first).map(|gap| unlock(gap, range.first - 1)));
            calls.extend((range.kind != cover.kind).then(|| call(range.first, range.last, range.kind)));
            next = range.last.checked_add(1);
        }
        calls.extend(next.map(|gap| unlock(gap, END)));
        calls
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsRawFd;

    use proptest::prelude::*;

    use super::*;
    use crate::home::shared_descriptors::calls::execute;
    use crate::protocol::{Owner, What};

    fn lock(kind: i32, start: i64, length: i64) -> Lock {
        Lock { owner: Owner::Description, kind: kind as i16, start, length }
    }

    /// Kind, first and last byte of the locks that the kernel has after these calls.
    fn in_kernel(calls: &[Lock]) -> Vec<[String; 3]> {
        let file: File = tempfile::tempfile().unwrap();
        calls.iter().for_each(|call| drop(execute(&file, &What::Lock(*call)).unwrap()));
        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).unwrap();
        let fields = |line: &str| [4, 7, 8].map(|place| line.split_whitespace().nth(place).unwrap().to_owned());
        let mut locks: Vec<_> = info.lines().filter(|line| line.starts_with("lock:")).map(fields).collect();
        locks.sort();
        locks
    }

    proptest! {
        #[test]
        fn a_reduced_cover_is_what_the_kernel_makes_of_the_calls(
            calls in prop::collection::vec((prop::sample::select(vec![libc::F_RDLCK, libc::F_WRLCK, libc::F_UNLCK]), 0..20_i64, 0..8_i64), 0..12),
            offset in prop::sample::select(vec![0, END - 26]),
        ) {
            let calls: Vec<Lock> = calls.into_iter().map(|(kind, start, length)| lock(kind, offset + start, length)).collect();
            let (mut ranges, cover) = (Ranges::default(), lock(libc::F_WRLCK, 0, 0));
            prop_assert!(calls.iter().all(|call| ranges.set(call)));
            prop_assert_eq!(in_kernel(&[vec![cover], ranges.reductions_of(&cover)].concat()), in_kernel(&calls));
        }
    }

    #[test]
    fn the_number_of_ranges_is_bounded() {
        let mut ranges = Ranges::default();
        assert!((0..MAX_RANGES as i64).all(|place| ranges.set(&lock(libc::F_RDLCK, 4 * place, 3))));
        assert!(!ranges.set(&lock(libc::F_UNLCK, 1, 1)), "it would split one");
        assert_eq!(ranges.0.len(), MAX_RANGES);
        assert!(ranges.set(&lock(libc::F_RDLCK, 3, 1)) && ranges.set(&lock(libc::F_UNLCK, 1, 1)), "two have become one");
    }
}
