//! The memory of one process that runs while pages of it are missing.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use mosix_sys::userfaultfd::missing::Piece;
use mosix_sys::userfaultfd::{self, Account, Event, Placed};

use super::Report;
use super::remote::Remote;
use crate::images::PAGE_BYTES;

/// What all processes share.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) report: Report,
    /// CRIU has said that all is restored: what has no mapping now has gone, and is not just yet to come.
    pub(super) restored: bool,
    /// The kernel has refused a page for now, and will not tell when that ends.
    pub(super) must_retry: bool,
}

impl Work {
    pub(super) fn new() -> Self {
        Self { report: Report::default(), restored: false, must_retry: false }
    }
}

/// How a step went.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Done,
    /// Events must be read first, or the page must arrive.
    Later,
}

/// One process.
#[derive(Debug)]
pub(super) struct Memory {
    uffd: OwnedFd,
    /// The other node knows the process, or the ancestor that was restored, by this pid.
    remote_pid: i32,
    account: Account,
    /// Addresses of pages that threads wait for, and since when.
    faults: BTreeMap<u64, Instant>,
    /// Where the background copy goes on.
    cursor: u64,
    ended: bool,
}

impl Memory {
    pub(super) fn new(uffd: OwnedFd, remote_pid: i32, account: Account) -> Self {
        Self { uffd, remote_pid, account, faults: BTreeMap::new(), cursor: 0, ended: false }
    }

    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.uffd.as_fd()
    }

    pub(super) fn into_descriptor(self) -> OwnedFd {
        self.uffd
    }

    /// Whether nothing is missing and nobody waits.
    pub(super) fn is_complete(&self) -> bool {
        self.account.missing.is_empty() && self.faults.is_empty()
    }

    /// Whether the process has ended, or runs another program.
    pub(super) fn has_ended(&self) -> bool {
        self.ended
    }

    pub(super) fn remote_pid(&self) -> i32 {
        self.remote_pid
    }

    /// What the background copy is to do next.
    pub(super) fn next_missing(&self) -> Option<Piece> {
        self.account.missing.next(self.cursor)
    }

    pub(super) fn continue_at(&mut self, address: u64) {
        self.cursor = address;
    }

    /// Reads all events, and only notes the faults. Adds children that were forked; they miss what this process missed at that moment.
    pub(super) fn read_events(&mut self, work: &mut Work, children: &mut Vec<Self>) -> io::Result<()> {
        while let Some(event) = self.account.next_event(self.uffd.as_fd())? {
            match event {
                Event::Fault { page, .. } => {
                    work.report.faults += 1;
                    self.faults.entry(page).or_insert_with(Instant::now);
                }
                Event::Fork(uffd) => {
                    work.report.forks += 1;
                    children.push(Self { cursor: self.cursor, ..Self::new(uffd, self.remote_pid, self.account.clone()) });
                }
                Event::Changed(_) => {}
            }
        }
        self.account.settle(self.uffd.as_fd());
        work.must_retry |= !self.account.is_current();
        Ok(())
    }

    /// Supplies the pages that threads wait for, or asks `remote` for them.
    pub(super) fn serve_faults(&mut self, work: &mut Work, remote: &mut Remote) -> io::Result<()> {
        if !self.account.is_current() {
            return Ok(());
        }
        for (page, since) in std::mem::take(&mut self.faults) {
            let step = match self.account.missing.at(page) {
                Some(piece) => {
                    if remote.fault(self.remote_pid, piece) {
                        self.cursor = page;
                    }
                    Step::Later
                }
                None => self.place_zeros(page, work)?,
            };
            match step {
                Step::Done => work.report.longest_fault = work.report.longest_fault.max(since.elapsed()),
                Step::Later => drop(self.faults.insert(page, since)),
            }
        }
        Ok(())
    }

    /// Places those of the pages `fetched`, whose contents are `bytes`, that the process still misses at the same addresses. Returns false if
    /// that must be repeated.
    pub(super) fn accept(&mut self, fetched: Piece, bytes: &[u8], work: &mut Work) -> io::Result<bool> {
        let mut next = fetched.start;
        while let Some(piece) = self.account.missing.first_within(next, fetched.end()) {
            let offset = piece.start - fetched.start;
            if piece.source != fetched.source + offset {
                next = piece.end();
                continue;
            }
            let part = bytes.get(offset as usize..(offset + piece.length_bytes) as usize).ok_or(io::ErrorKind::UnexpectedEof)?;
            self.place(piece.start, part, work)?;
            if self.account.missing.at(piece.start).is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Places as much of the start of `bytes` as can be placed at once.
    fn place(&mut self, start: u64, bytes: &[u8], work: &mut Work) -> io::Result<()> {
        match self.account.place(self.uffd.as_fd(), start, bytes, !work.restored)? {
            Placed::Bytes(done) => work.report.copied_pages += done / PAGE_BYTES,
            Placed::Changing => work.must_retry = true,
            Placed::Nowhere if work.restored => work.report.vanished_pages += 1,
            Placed::There | Placed::Nowhere => {}
            Placed::Ended => self.end(),
        }
        Ok(())
    }

    /// A page that never was: a hole.
    fn place_zeros(&mut self, page: u64, work: &mut Work) -> io::Result<Step> {
        match userfaultfd::zero(self.uffd.as_fd(), page, PAGE_BYTES)? {
            Placed::Bytes(_) => work.report.zero_pages += 1,
            // Another thread asked for it, too; or it is not ours any more.
            Placed::There | Placed::Nowhere => userfaultfd::wake(self.uffd.as_fd(), page, PAGE_BYTES)?,
            Placed::Changing => {
                work.must_retry = true;
                return Ok(Step::Later);
            }
            Placed::Ended => self.end(),
        }
        Ok(Step::Done)
    }

    fn end(&mut self) {
        self.ended = true;
        self.account.missing.clear();
        self.faults.clear();
    }
}
