//! Pages that another node has: which to ask for next, and who gets them when they arrive.
//!
//! A page for which a thread waits is asked for at once, unless it is under way. The rest is asked for as the source has room, beginning
//! behind the last such page. An answer is placed only where the process still misses just these pages, so answers may be late or
//! superfluous.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use mosix_sys::userfaultfd::missing::Piece;

use super::memory::{Memory, Work};

/// Asked for at a fault. Any more would add to its latency.
const FAULT_BYTES: u64 = 32 << 10;
/// Asked for at once in the background; the most that a [`Request`] has.
pub const MAX_REQUEST_BYTES: u64 = 128 << 10;
/// Nothing is asked for in the background while so many requests are open, or wait to be placed.
const MAX_OPEN: usize = 256;

/// Memory of a process of the images, by its addresses there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// Pid in the images.
    pub pid: i32,
    /// First address.
    pub start: u64,
    /// Whole pages.
    pub length_bytes: u64,
}

/// Delivers pages without blocking. Its descriptor is readable while [`Self::take_answers`] has news.
pub trait PageSource: AsFd + Send {
    /// Asks for pages. `is_urgent`: a thread waits for them.
    fn ask(&mut self, request: Request, is_urgent: bool);

    /// Whether another request that is not urgent would make the transfer faster.
    fn has_room(&self) -> bool;

    /// The requests that have been answered, each with exactly its contents.
    ///
    /// # Errors
    /// No more pages will come.
    fn take_answers(&mut self) -> io::Result<Vec<(Request, Vec<u8>)>>;
}

pub(super) struct Remote {
    source: Box<dyn PageSource>,
    /// By pid and address in the images. `start` is where the process had the pages when they were asked for.
    open: BTreeMap<(i32, u64), Piece>,
    /// Answers that could not be placed yet.
    arrived: Vec<(Request, Vec<u8>)>,
    /// Whose turn it is in the background.
    turn: usize,
}

impl AsFd for Remote {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.source.as_fd()
    }
}

impl Remote {
    pub(super) fn new(source: Box<dyn PageSource>) -> Self {
        Self { source, open: BTreeMap::new(), arrived: Vec::new(), turn: 0 }
    }

    /// Gives the answers to all processes that miss them. A child that was forked meanwhile misses what its parent did.
    pub(super) fn place_answers(&mut self, memories: &mut [Memory], work: &mut Work) -> io::Result<()> {
        self.arrived.extend(self.source.take_answers()?);
        for (request, bytes) in std::mem::take(&mut self.arrived) {
            let key = (request.pid, request.start);
            let Some(&piece) = self.open.get(&key) else { continue };
            let mut is_placed = true;
            for memory in memories.iter_mut().filter(|memory| memory.remote_pid() == request.pid) {
                is_placed &= memory.accept(piece, &bytes, work)?;
            }
            if is_placed {
                self.open.remove(&key);
            } else {
                self.arrived.push((request, bytes));
                work.must_retry = true;
            }
        }
        Ok(())
    }

    /// A thread waits for the first page of `piece`. Returns whether that had to be asked for.
    pub(super) fn fault(&mut self, pid: i32, piece: Piece) -> bool {
        self.ask(pid, piece, true).is_some()
    }

    /// Asks for more pages, of each process in turn.
    pub(super) fn prefetch(&mut self, memories: &mut [Memory]) {
        let mut idle = 0;
        while idle < memories.len() && self.open.len() < MAX_OPEN && self.source.has_room() {
            self.turn = (self.turn + 1) % memories.len();
            idle = if self.prefetch_for(&mut memories[self.turn]) { 0 } else { idle + 1 };
        }
    }

    /// Returns false if all that the process misses is under way.
    fn prefetch_for(&mut self, memory: &mut Memory) -> bool {
        let pid = memory.remote_pid();
        for _ in 0..=self.open.len() {
            let Some(piece) = memory.next_missing() else { return false };
            if let Some(length_bytes) = self.ask(pid, piece, false) {
                memory.continue_at(piece.start + length_bytes);
                return true;
            }
            let open_bytes = self.open_at(pid, piece.source).unwrap_or(piece.length_bytes);
            memory.continue_at(piece.start + open_bytes.min(piece.length_bytes));
        }
        false
    }

    /// If the page at this address of the images is under way: the length of the rest of its request.
    fn open_at(&self, pid: i32, source: u64) -> Option<u64> {
        let (_, open) = self.open.range((pid, 0)..=(pid, source)).next_back()?;
        (open.source + open.length_bytes).checked_sub(source).filter(|rest| *rest > 0)
    }

    /// Asks for the beginning of `piece`, and returns the length of that. `None`: it is under way.
    fn ask(&mut self, pid: i32, piece: Piece, is_urgent: bool) -> Option<u64> {
        if self.open_at(pid, piece.source).is_some() {
            return None;
        }
        let most = piece.length_bytes.min(if is_urgent { FAULT_BYTES } else { MAX_REQUEST_BYTES });
        let next_open = self.open.range((pid, piece.source)..(pid, piece.source + most)).next();
        let length_bytes = next_open.map_or(most, |(_, open)| open.source - piece.source);
        self.open.insert((pid, piece.source), Piece { length_bytes, ..piece });
        self.source.ask(Request { pid, start: piece.source, length_bytes }, is_urgent);
        Some(length_bytes)
    }
}
