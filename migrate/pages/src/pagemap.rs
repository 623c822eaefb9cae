//! `/proc/PID/pagemap`: scanned by the kernel (PAGEMAP_SCAN) or read entry by entry.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use crate::range::{PAGE_BYTES, Range};
use crate::sys::{self, Query, Region, category};

/// Memory scanned in one call: the kernel holds the lock of the mappings meanwhile, and the program (or CRIU's parasite) may want it.
const SLICE_BYTES: u64 = 64 << 20;
/// Minimum size of a range in which unused addresses are skipped.
const SPARSE_BYTES: u64 = 1 << 30;
/// Most regions fetched in one call.
const REGIONS: u64 = 1024;
/// Entries read at once.
const ENTRIES: usize = 4096;
/// Entries that [`Ahead`] reads for a short range.
const AHEAD: usize = 512;

const ENTRY_PRESENT: u64 = 1 << 63;
const ENTRY_SWAPPED: u64 = 1 << 62;
const ENTRY_FILE: u64 = 1 << 61;
const ENTRY_SOFT_DIRTY: u64 = 1 << 55;
/// The frame of a page that is present; 0 for who may not know it.
const ENTRY_FRAME: u64 = (1 << 55) - 1;

/// The page map of the memory that a process has now: open it anew after an `execve`.
#[derive(Debug)]
pub(crate) struct Pagemap {
    file: File,
}

/// One entry of the file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry(u64);

impl Entry {
    /// In memory.
    pub(crate) fn present(self) -> bool {
        self.0 & ENTRY_PRESENT != 0
    }

    /// A page of its own: in memory or swap space, and not a file's.
    pub(crate) fn own(self) -> bool {
        self.0 & (ENTRY_PRESENT | ENTRY_SWAPPED) != 0 && self.0 & ENTRY_FILE == 0
    }

    /// A page of its own in memory, by its frame.
    pub(crate) fn frame(self) -> Option<u64> {
        Some(self.0 & ENTRY_FRAME).filter(|frame| *frame != 0 && self.present() && self.own())
    }

    /// Written since `clear_refs`.
    pub(crate) fn soft_dirty(self) -> bool {
        self.0 & ENTRY_SOFT_DIRTY != 0
    }
}

impl Pagemap {
    /// Opens that of `pid`.
    ///
    /// # Errors
    /// From open(2): the right to trace the process is needed.
    pub(crate) fn open(pid: i32) -> io::Result<Pagemap> {
        Ok(Pagemap { file: File::open(format!("/proc/{pid}/pagemap"))? })
    }

    /// Hands each run of matching pages to `found`, with its categories. Where nothing is mapped, nothing is found. In a large range, page
    /// tables without any page may be left out.
    ///
    /// # Errors
    /// EPERM as [`Query::check`] says; then pages may have been protected without being reported.
    pub(crate) fn scan(&self, range: Range, query: Query, found: &mut dyn FnMut(Range, u64)) -> io::Result<()> {
        // for a short range a short list: the kernel makes one of the same length for each call
        let mut regions = vec![Region::default(); range.pages().clamp(1, REGIONS) as usize];
        for slice in self.used(range, SLICE_BYTES, query.check) {
            let mut rest = slice?;
            while !rest.is_empty() {
                let (count, walked) = sys::pagemap_scan(&self.file, rest, query, &mut regions)?;
                for region in regions.get(..count).unwrap_or_default() {
                    found(Range::new(region.start, region.end), region.categories);
                }
                if walked <= rest.start {
                    return Err(io::Error::other("PAGEMAP_SCAN makes no progress"));
                }
                // After more than 512 regions, the kernel can report where it last emptied its own buffer instead of where it has ended.
                rest.start = walked.max(regions[..count].last().map_or(0, |region| region.end));
            }
        }
        Ok(())
    }

    /// Cuts a range into pieces of at most `bytes`, a multiple of what a page table covers. Of a large range, pieces without any page are left
    /// out: the kernel passes over missing page tables at once. `check` is as in [`Query`].
    fn used(&self, range: Range, bytes: u64, check: bool) -> impl Iterator<Item = io::Result<Range>> {
        let mut rest = range;
        let mut next = move || -> io::Result<Option<Range>> {
            if range.bytes() >= SPARSE_BYTES {
                let Some(first) = self.first_page(rest, check)? else { return Ok(None) };
                let start = first / bytes * bytes;
                let piece = Range::new(start, start + bytes).overlap(rest);
                rest.start = start + bytes;
                return Ok(piece);
            }
            Ok(rest.chunks(bytes).next().inspect(|piece| rest.start = piece.end))
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// Address of the first page that is in memory or swap space.
    fn first_page(&self, range: Range, check: bool) -> io::Result<Option<u64>> {
        if range.is_empty() {
            return Ok(None);
        }
        let query = Query { any_of: category::PRESENT | category::SWAPPED, check, max_pages: 1, ..Query::default() };
        let mut first = [Region::default()];
        let (count, _) = sys::pagemap_scan(&self.file, range, query, &mut first)?;
        Ok((count > 0).then_some(first[0].start))
    }

    /// Reads entry by entry.
    ///
    /// # Errors
    /// From pread(2); a short read.
    pub(crate) fn entries(&self, range: Range, each: &mut dyn FnMut(u64, Entry)) -> io::Result<()> {
        let mut buffer = vec![0u8; ENTRIES.min(range.pages() as usize) * 8];
        for chunk in range.chunks(ENTRIES as u64 * PAGE_BYTES) {
            let bytes = buffer.get_mut(..chunk.pages() as usize * 8).ok_or(io::ErrorKind::InvalidInput)?;
            self.file.read_exact_at(bytes, chunk.start / PAGE_BYTES * 8)?;
            let (words, _) = bytes.as_chunks::<8>();
            for (index, word) in words.iter().enumerate() {
                each(chunk.start + index as u64 * PAGE_BYTES, Entry(u64::from_ne_bytes(*word)));
            }
        }
        Ok(())
    }

    /// The pages that another process has in the same frames at the same addresses.
    ///
    /// # Errors
    /// As [`Pagemap::entries`].
    pub(crate) fn in_common(&self, other: &Pagemap, range: Range, found: &mut dyn FnMut(Range)) -> io::Result<()> {
        for chunk in range.chunks(ENTRIES as u64 * PAGE_BYTES) {
            let mut frames = Vec::with_capacity(chunk.pages() as usize);
            other.entries(chunk, &mut |_, entry| frames.push(entry.frame()))?;
            let mut theirs = frames.into_iter();
            let mut run: Option<Range> = None;
            self.entries(chunk, &mut |address, entry| {
                if theirs.next().flatten().is_some_and(|frame| entry.frame() == Some(frame)) {
                    run = Some(Range::new(run.map_or(address, |run| run.start), address + PAGE_BYTES));
                } else if let Some(run) = run.take() {
                    found(run);
                }
            })?;
            run.into_iter().for_each(&mut *found);
        }
        Ok(())
    }

    /// The entry of one page.
    ///
    /// # Errors
    /// From pread(2).
    pub(crate) fn entry(&self, address: u64) -> io::Result<Entry> {
        let mut word = [0u8; 8];
        self.file.read_exact_at(&mut word, address / PAGE_BYTES * 8)?;
        Ok(Entry(u64::from_ne_bytes(word)))
    }

    /// For many ranges one after the other, in order of address.
    pub(crate) fn ahead(&self) -> Ahead<'_> {
        Ahead { pagemap: self, first: 0, count: 0, bytes: Vec::new() }
    }
}

/// Reads the entries of neighbouring ranges at once: there may be thousands of a page each.
#[derive(Debug)]
pub(crate) struct Ahead<'a> {
    pagemap: &'a Pagemap,
    /// Number of the first page whose entry is in `bytes`, and of how many pages there are entries.
    first: u64,
    count: usize,
    bytes: Vec<u8>,
}

impl Ahead<'_> {
    /// All pages of its own, whether changed or not.
    ///
    /// # Errors
    /// As [`Pagemap::entries`].
    pub(crate) fn own_pages(&mut self, range: Range, shared: bool, each: &mut dyn FnMut(u64, Entry)) -> io::Result<()> {
        let pagemap = self.pagemap;
        for chunk in pagemap.used(range, ENTRIES as u64 * PAGE_BYTES, false) {
            let chunk = chunk?;
            for (index, word) in self.words(chunk)?.iter().enumerate() {
                let entry = Entry(u64::from_ne_bytes(*word));
                if entry.own() || (shared && entry.present()) {
                    each(chunk.start + index as u64 * PAGE_BYTES, entry);
                }
            }
        }
        Ok(())
    }

    fn words(&mut self, chunk: Range) -> io::Result<&[[u8; 8]]> {
        let (first, count) = (chunk.start / PAGE_BYTES, chunk.pages() as usize);
        if first < self.first || first + count as u64 > self.first + self.count as u64 {
            self.bytes.resize(count.max(AHEAD) * 8, 0);
            (self.first, self.count) = (first, self.pagemap.file.read_at(&mut self.bytes, first * 8)? / 8);
        }
        let (words, _) = self.bytes.as_chunks::<8>();
        let known = words.get(..self.count).unwrap_or_default();
        let from = (first - self.first) as usize;
        known.get(from..from + count).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

/// The kernel can tell guard pages from swapped ones (6.15).
pub(crate) fn knows_guards() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let query = Query { mask: category::GUARD, wanted: category::GUARD, ..Query::default() };
        let own = Pagemap::open(std::process::id() as i32);
        own.and_then(|own| own.scan(Range::new(PAGE_BYTES, 2 * PAGE_BYTES), query, &mut |_, _| {})).is_ok()
    })
}

/// Finds pages with contents of their own. `file`: the mapping has a file behind it, whose unchanged pages are not wanted.
pub(crate) fn populated(file: bool) -> Query {
    let mut not = category::ZERO;
    if file {
        not |= category::FILE; // costs a look at every struct page: 4 to 10 times the time
    }
    if knows_guards() {
        not |= category::GUARD;
    }
    Query { inverted: not, mask: not, any_of: category::PRESENT | category::SWAPPED, ..Query::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_of_many_regions_reports_each_once() {
        let mut memory = vec![0_u8; 64 << 20];
        memory.iter_mut().step_by(2 * PAGE_BYTES as usize).take(1800).for_each(|byte| *byte = 1);
        let start = std::hint::black_box(&memory).as_ptr() as u64 / PAGE_BYTES * PAGE_BYTES;
        let (pagemap, mut found) = (Pagemap::open(std::process::id().cast_signed()).unwrap(), Vec::new());
        let query = Query { any_of: category::PRESENT, ..Query::default() };
        pagemap.scan(Range::new(start, start + (32 << 20)), query, &mut |range, _| found.push(range)).unwrap();
        assert!(!found.is_empty() && found.is_sorted_by(|one, next| one.end <= next.start));
    }
}
