//! Serves the page faults on stand-ins. Only a read of an array is resolved. Otherwise the instruction is emulated, and the thread continues behind it.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use mosix_files::memory::{Exchange, is_post};
use mosix_protocol::shared_memory::{Kind, PAGE_BYTES, StandIn};
use mosix_sys::procfs;
use mosix_sys::userfaultfd::{self, Event};

use super::thread::{self, Registers, cpu_of};
use super::{Link, arrays};
use crate::emulator::{self, Code, Cpu, Run};

/// A fault that cannot be served at present is repeated after this long.
const RETRY_DELAY: Duration = Duration::from_millis(1);
/// Exchanges during one stop of a thread. Signals and other threads have their turn in between.
const MAX_ATTEMPTS: usize = 4;

/// What the supervisor does for an access.
pub trait Surroundings {
    /// Stops a thread, which no dump can take until [`Self::resume`]. `None`: that is impossible now, or it has left its fault.
    fn stop(&mut self, tid: i32) -> Option<Registers>;
    /// Lets that thread go on, with these registers or its own.
    fn resume(&mut self, registers: Option<Registers>);
    /// Whether home has all that the guest had written to pipes, sockets and its terminal when this thread first asked. Waits only briefly.
    fn has_output_arrived(&mut self, tid: i32) -> bool;
    /// Whether the thread waits to go home.
    fn is_recalled(&self, tid: i32) -> bool;
    /// Brings the guest home, because the thread's access to the object with this name cannot be emulated. It sleeps in its fault meanwhile.
    fn recall(&mut self, tid: i32, name: &str);
}

/// The address spaces of a guest that have stand-ins.
#[derive(Debug, Default)]
pub struct Faults {
    spaces: Vec<Space>,
    /// The last known contents of cells, by object and offset.
    cells: HashMap<(u16, u32), u128>,
    /// When the deferred faults are repeated.
    due: Option<Instant>,
}

#[derive(Debug)]
struct Space {
    uffd: OwnedFd,
    /// The pages that have faulted, by address.
    pages: BTreeMap<u64, Page>,
    /// Pages on which threads sleep until [`Faults::due`].
    deferred: Vec<u64>,
    /// The last thread that was found at an instruction which is not emulated, with its address. It may just have entered a signal handler.
    suspect: Option<(i32, u64)>,
}

#[derive(Debug, Clone)]
pub(super) struct Page {
    pub(super) object: u16,
    pub(super) offset: u64,
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The addresses of its mapping.
    pub(super) mapping: Range<u64>,
}

/// What became of a fault.
enum Outcome {
    /// The thread runs, or has ended. If the access is still to be made, it faults again.
    Released,
    /// The thread must wait a moment, and nothing has released it.
    Deferred,
    /// The instruction at this address is not emulated.
    Unsupported(u64),
}

impl Faults {
    /// Adds an address space by the result of [`super::arm`].
    pub fn add(&mut self, uffd: OwnedFd) {
        // Nothing reports an exit or execve(2), so this bounds the number of address spaces.
        self.spaces.retain(|space| !userfaultfd::has_ended(space.uffd.as_fd()));
        self.spaces.push(Space { uffd, pages: BTreeMap::new(), deferred: Vec::new(), suspect: None });
    }

    /// Descriptors that become readable when [`Self::serve`] has work.
    pub fn interests(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.spaces.iter().map(|space| space.uffd.as_fd())
    }

    /// When [`Self::serve`] must be called at the latest.
    #[must_use]
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Serves one event of each address space that `is_ready`, by its place in [`Self::interests`].
    ///
    /// # Errors
    /// Faults cannot be served any more, so the guest must end.
    pub fn serve(&mut self, is_ready: &[bool], link: &mut Link, surroundings: &mut impl Surroundings) -> io::Result<()> {
        if self.due.take_if(|due| *due <= Instant::now()).is_some() {
            for space in &mut self.spaces {
                space.deferred.drain(..).for_each(|page| drop(userfaultfd::wake(space.uffd.as_fd(), page, PAGE_BYTES)));
            }
        }
        let mut children = Vec::new();
        for (space, _) in self.spaces.iter_mut().zip(is_ready).filter(|(_, is_ready)| **is_ready) {
            match userfaultfd::next_event(space.uffd.as_fd())? {
                Some(Event::Fault { page, thread, is_write }) => {
                    let mut access = Accessor { cells: &mut self.cells, link, surroundings };
                    if !space.serve(thread, page, is_write, &mut access)? {
                        space.deferred.push(page);
                        self.due.get_or_insert(Instant::now() + RETRY_DELAY);
                    }
                }
                Some(Event::Fork(uffd)) => children.push(uffd),
                Some(Event::Changed(_)) => space.pages.clear(),
                None => {}
            }
        }
        children.into_iter().for_each(|uffd| self.add(uffd));
        Ok(())
    }
}

impl Space {
    /// Returns false if the fault must be repeated.
    fn serve(&mut self, tid: i32, address: u64, is_write: bool, access: &mut Accessor<'_, impl Surroundings>) -> io::Result<bool> {
        if access.surroundings.is_recalled(tid) {
            return Ok(true);
        }
        let Some(page) = self.pages.get(&address).cloned().or_else(|| page_at(tid, address)) else { return Ok(false) };
        // Another array can take the addresses of one.
        if page.kind != Kind::Array {
            self.pages.entry(address).or_insert_with(|| page.clone());
        } else if !is_write {
            let copied = arrays::map_copy(self.uffd.as_fd(), address, &page, access.link)?;
            if copied != Err(libc::EBUSY) {
                copied.unwrap_or_else(|_| access.surroundings.recall(tid, &page.name));
                return Ok(true);
            }
        }
        let suspect = self.suspect.take_if(|(suspect, _)| *suspect == tid);
        match access.emulate(tid, address, &page)? {
            Outcome::Released => {}
            Outcome::Deferred => return Ok(false),
            Outcome::Unsupported(rip) if suspect == Some((tid, rip)) => access.surroundings.recall(tid, &page.name),
            // Two such threads must not displace each other for ever.
            Outcome::Unsupported(rip) if self.suspect.is_none() => self.suspect = Some((tid, rip)),
            Outcome::Unsupported(_) => access.surroundings.recall(tid, &page.name),
        }
        Ok(true)
    }
}

fn page_at(tid: i32, address: u64) -> Option<Page> {
    let maps = procfs::text(tid, "maps").ok()?;
    let entry = procfs::maps(&maps).find(|entry| entry.addresses().is_some_and(|range| range.contains(&address)))?;
    let StandIn { number, name, kind } = StandIn::at(entry.name)?;
    let mapping = entry.addresses()?;
    Some(Page { object: number, offset: entry.offset()? + address - mapping.start, kind, name: name.to_owned(), mapping })
}

/// Makes accesses at home.
struct Accessor<'a, S> {
    cells: &'a mut HashMap<(u16, u32), u128>,
    link: &'a mut Link,
    surroundings: &'a mut S,
}

impl<S: Surroundings> Accessor<'_, S> {
    fn emulate(&mut self, tid: i32, address: u64, page: &Page) -> io::Result<Outcome> {
        let Some(mut registers) = self.surroundings.stop(tid) else { return Ok(Outcome::Deferred) };
        let outcome = self.advance(tid, &mut registers, address, page)?;
        self.surroundings.resume(outcome.is_none().then_some(registers));
        Ok(outcome.unwrap_or(Outcome::Released))
    }

    /// Makes the access of a stopped thread. `None`: its `registers` are those behind the instruction.
    fn advance(&mut self, tid: i32, registers: &mut Registers, address: u64, page: &Page) -> io::Result<Option<Outcome>> {
        let (mut cpu, (start, bytes)) = (cpu_of(registers.general), thread::code(tid, registers.general.rip));
        let code = Code { start, bytes: &bytes };
        let Some(access) = emulator::access(&cpu, code).filter(|access| (address..address + PAGE_BYTES).contains(&access.cell)) else {
            return Ok(Some(Outcome::Unsupported(cpu.rip)));
        };
        cpu.vector = access.vector.map_or(0, |number| registers.vector(number));
        let place = (page.object, (page.offset + access.cell - address) as u32);
        let run = match self.run_at_home(tid, &cpu, |contents| emulator::run(&cpu, code, access.cell, contents), place, page.kind)? {
            Ok(run) => run,
            Err(outcome) => return Ok(Some(outcome)),
        };
        if let Some(number) = access.vector.filter(|_| run.cpu.vector != cpu.vector) {
            registers.set_vector(number, run.cpu.vector);
        }
        registers.set_general(&run.cpu);
        Ok(None)
    }

    /// Repeats `run` until home confirms the contents that it has assumed.
    fn run_at_home(
        &mut self,
        tid: i32,
        cpu: &Cpu,
        run: impl Fn(u128) -> Option<Run>,
        (object, offset): (u16, u32),
        kind: Kind,
    ) -> io::Result<Result<Run, Outcome>> {
        // An array has too many cells to remember.
        let known = if kind == Kind::Array { &mut 0 } else { self.cells.entry((object, offset)).or_default() };
        // Among plain data a locked instruction belongs to a mutex, which needs futexes.
        let run = |contents| run(contents).filter(|run| kind == Kind::Semaphore || !run.is_atomic);
        let mut is_current = false;
        for _ in 0..MAX_ATTEMPTS {
            let Some(run) = run(*known) else { return Ok(Err(Outcome::Unsupported(cpu.rip))) };
            if is_current && run.written == 0 {
                return Ok(Ok(run));
            }
            let releases = run.written != 0 && (kind != Kind::Semaphore || is_post(*known, run.contents));
            if releases && !self.surroundings.has_output_arrived(tid) {
                return Ok(Err(Outcome::Released));
            }
            let Run { read, written, contents: new, .. } = run;
            // The guest may have cached an array as a file, too.
            let acquires = !releases || kind == Kind::Array;
            let exchange = Exchange { object, offset, read, expected: *known, written, new, acquires };
            let Some(old) = self.link.exchange(exchange)? else { return Ok(Err(Outcome::Unsupported(cpu.rip))) };
            let applied = exchange.apply(old);
            (*known, is_current) = (applied.unwrap_or(old), exchange.acquires);
            if applied.is_some() {
                return Ok(Ok(run));
            }
        }
        Ok(Err(Outcome::Released))
    }
}
