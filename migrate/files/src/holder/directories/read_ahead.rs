//! Predicts the next files of a guest that reads a directory's files in order. Without I/O.
//!
//! `grep -r` and `tar` follow the order of readdir(3). A shell pattern is sorted, and often selects one extension.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::sync::Arc;

use crate::trees::protocol::Named;

/// Maximum number of directories that are followed at a time.
const MAX_SCANS: usize = 16;
/// So many opens must have matched a pattern before it is trusted. The window then doubles with each further one.
const MIN_MATCHES: u32 = 2;
/// Maximum number of predicted files.
const MAX_WINDOW: u32 = 32;
/// Maximum number of names that are examined for one prediction.
const MAX_DISTANCE: usize = 256;
/// The number of opens without predictions for each file that was fetched in vain.
const PAUSE: u32 = 16;

#[derive(Debug, Clone, Copy)]
struct Pattern {
    is_sorted: bool,
    has_one_extension: bool,
}

/// Of equally good ones the last is used.
const PATTERNS: [Pattern; 4] = [
    Pattern { is_sorted: true, has_one_extension: false },
    Pattern { is_sorted: false, has_one_extension: false },
    Pattern { is_sorted: true, has_one_extension: true },
    Pattern { is_sorted: false, has_one_extension: true },
];

#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The most recently used first.
    scans: VecDeque<Scan>,
    /// The number of opens that get no prediction.
    paused: u32,
}

#[derive(Debug)]
struct Scan {
    directory: u64,
    listing: Arc<Vec<Named>>,
    /// Indices of `listing`, by name.
    sorted: OnceCell<Vec<usize>>,
    /// The name that was opened last.
    last: Vec<u8>,
    /// For each pattern, the number of consecutive opens that have matched it.
    matches: [u32; PATTERNS.len()],
}

impl ReadAhead {
    /// The guest opens a file whose contents it lacks. Returns the names to fetch; an earlier call may have returned some of them.
    pub(super) fn predict(&mut self, directory: u64, name: &[u8], listing: Option<Arc<Vec<Named>>>) -> Vec<Vec<u8>> {
        let known = self.scans.iter().position(|scan| scan.directory == directory).and_then(|index| self.scans.remove(index));
        let scan = match (known, listing) {
            (Some(scan), listing) => scan.advance(name, listing),
            (None, Some(listing)) => Scan::new(directory, listing, name, self.scans.front()),
            (None, None) => return Vec::new(),
        };
        self.paused = self.paused.saturating_sub(1);
        let names = if self.paused == 0 { scan.window() } else { Vec::new() };
        self.scans.push_front(scan);
        self.scans.truncate(MAX_SCANS);
        names
    }

    /// A predicted file could not be kept: it is unreadable or has a writer, or home is short of descriptors.
    pub(super) fn pause(&mut self) {
        self.paused += PAUSE;
    }
}

impl Scan {
    /// A guest that has read the `previous` directory to its end probably walks a tree.
    fn new(directory: u64, listing: Arc<Vec<Named>>, name: &[u8], previous: Option<&Self>) -> Self {
        let mut scan = Self { directory, listing, sorted: OnceCell::new(), last: name.to_vec(), matches: [0; _] };
        for (index, pattern) in PATTERNS.into_iter().enumerate() {
            if let Some(previous) = previous.filter(|previous| previous.matches[index] >= MIN_MATCHES)
                && previous.successors(pattern).next().is_none()
                && scan.files_from(0, pattern).next() == Some(name)
            {
                scan.matches[index] = previous.matches[index].min(MAX_WINDOW.ilog2());
            }
        }
        scan
    }

    /// The old listing stays in use while a change of the directory leaves no current one.
    fn advance(mut self, name: &[u8], listing: Option<Arc<Vec<Named>>>) -> Self {
        if let Some(listing) = listing.filter(|listing| !Arc::ptr_eq(listing, &self.listing)) {
            (self.listing, self.sorted) = (listing, OnceCell::new());
        }
        for (index, pattern) in PATTERNS.into_iter().enumerate() {
            self.matches[index] = if self.successors(pattern).next() == Some(name) { self.matches[index] + 1 } else { 0 };
        }
        Self { last: name.to_vec(), ..self }
    }

    /// A full window is refilled when half of it is used, so that its requests travel together.
    fn window(&self) -> Vec<Vec<u8>> {
        let Some((pattern, matches)) = PATTERNS.into_iter().zip(self.matches).max_by_key(|(_, matches)| *matches) else {
            return Vec::new();
        };
        let size = 2_u32.saturating_pow(matches);
        if matches < MIN_MATCHES || size > MAX_WINDOW && !matches.is_multiple_of(MAX_WINDOW / 2) {
            return Vec::new();
        }
        self.successors(pattern).take(size.min(MAX_WINDOW) as usize).map(<[u8]>::to_vec).collect()
    }

    fn successors(&self, pattern: Pattern) -> impl Iterator<Item = &[u8]> {
        let rank = self.sorted().binary_search_by_key(&&self.last, |index| &self.listing[*index].name);
        let next = rank.map_or(self.listing.len(), |rank| 1 + if pattern.is_sorted { rank } else { self.sorted()[rank] });
        self.files_from(next, pattern)
    }

    fn files_from(&self, start: usize, pattern: Pattern) -> impl Iterator<Item = &[u8]> {
        (start..self.listing.len().min(start + MAX_DISTANCE))
            .map(move |position| &self.listing[if pattern.is_sorted { self.sorted()[position] } else { position }])
            .filter(|named| named.attributes.mode & libc::S_IFMT == libc::S_IFREG)
            .map(|named| named.name.as_slice())
            .filter(move |name| !pattern.has_one_extension || extension(name) == extension(&self.last))
    }

    fn sorted(&self) -> &[usize] {
        self.sorted.get_or_init(|| {
            let mut indices: Vec<usize> = (0..self.listing.len()).collect();
            indices.sort_unstable_by_key(|index| &self.listing[*index].name);
            indices
        })
    }
}

fn extension(name: &[u8]) -> Option<&[u8]> {
    name.iter().rposition(|byte| *byte == b'.').map(|dot| &name[dot..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trees::protocol::Attributes;

    /// The prediction after the last of these opens.
    fn predict(ahead: &mut ReadAhead, directory: u64, opens: &str) -> String {
        let attributes = Attributes { mode: libc::S_IFREG, ..Attributes::default() };
        let names = "e.c a.o c.c a.c d.o b.c d.c b.o".split(' ').map(|name| Named { name: name.into(), next: 0, attributes });
        let listing = Arc::new(names.collect::<Vec<_>>());
        let last = opens.split(' ').fold(Vec::new(), |_, name| ahead.predict(directory, name.as_bytes(), Some(listing.clone())));
        String::from_utf8(last.join(&b' ')).unwrap()
    }

    #[test]
    fn three_opens_in_one_order_predict_the_next() {
        let cases = [
            ("e.c a.o", ""),
            ("e.c a.o c.c", "a.c d.o b.c d.c"),
            ("e.c c.c a.c", "b.c d.c"),
            ("a.c a.o b.c", "b.o c.c d.c d.o"),
            ("a.c b.c c.c", "d.c e.c"),
            ("a.c b.c c.c a.o", ""),
            ("a.c b.c new.c", ""),
        ];
        cases.into_iter().for_each(|(opens, next)| assert_eq!(predict(&mut ReadAhead::default(), 1, opens), next, "after {opens}"));
    }

    #[test]
    fn only_a_complete_scan_continues_in_the_next_directory() {
        for (opens, next) in [("a.c b.c c.c", ""), ("c.c d.c e.c", "b.c c.c d.c e.c")] {
            let mut ahead = ReadAhead::default();
            predict(&mut ahead, 1, opens);
            assert_eq!(predict(&mut ahead, 2, "a.c"), next);
        }
    }
}
