//! The supervisor's connection to home, through the guest's file server.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;

use mosix_files::memory::{Exchange, MemoryCall};
use mosix_files::protocol::{Answer, Ask, Done, NO_FILE, What, receive, send};

/// Makes calls on home's objects.
#[derive(Debug)]
pub struct Link {
    stream: UnixStream,
    next: u64,
    /// Object and expected value of the unanswered waits, by their IDs. Threads that wait for the same share one.
    waits: BTreeMap<u64, (u16, u32)>,
    woken: BTreeSet<u16>,
}

/// Readable when a wait has ended.
impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Link {
    /// `stream` leads to the file server.
    #[must_use]
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, next: 0, waits: BTreeMap::new(), woken: BTreeSet::new() }
    }

    /// Makes home wait on the futex of an object: see [`Self::take_woken`].
    ///
    /// # Errors
    /// The file server has ended.
    pub fn wait(&mut self, object: u16, expected: u32) -> io::Result<()> {
        if !self.waits.values().any(|wait| *wait == (object, expected)) {
            let id = self.ask(MemoryCall::Wait { object, expected })?;
            self.waits.insert(id, (object, expected));
        }
        Ok(())
    }

    /// Reads the end of a wait.
    ///
    /// # Errors
    /// The file server has ended.
    pub fn receive(&mut self) -> io::Result<()> {
        self.next_answer().map(drop)
    }

    /// The objects whose waits have ended.
    pub fn take_woken(&mut self) -> BTreeSet<u16> {
        std::mem::take(&mut self.woken)
    }

    /// Returns the contents before the exchange. `None`: home has refused it.
    pub(super) fn exchange(&mut self, exchange: Exchange) -> io::Result<Option<u128>> {
        Ok(if let Ok(Done::Cell(old)) = self.call(MemoryCall::Exchange(exchange))? { Some(old) } else { None })
    }

    /// Makes a call, and waits for its result or error number.
    ///
    /// # Errors
    /// The file server has ended.
    pub fn call(&mut self, call: MemoryCall) -> io::Result<Result<Done, i32>> {
        let id = self.ask(call)?;
        loop {
            let answer = self.next_answer()?;
            if answer.id == id {
                return Ok(answer.result);
            }
        }
    }

    fn ask(&mut self, call: MemoryCall) -> io::Result<u64> {
        self.next += 1;
        send(&mut self.stream, &Ask { id: self.next, file: NO_FILE, what: What::Memory(Box::new(call)) })?;
        Ok(self.next)
    }

    fn next_answer(&mut self) -> io::Result<Answer> {
        let answer: Answer = receive(&mut self.stream)?;
        self.woken.extend(self.waits.remove(&answer.id).map(|(object, _)| object));
        Ok(answer)
    }
}
