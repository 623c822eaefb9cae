//! The memory of a ledger in a process: a page of [`thunks`] between two writable copies of the [`table`].
//!
//! The process may read one copy while the other is written. The lowest bit of a generation number selects the current one.

use std::io::{self, ErrorKind};

use mosix_sys::procfs::{self, innermost_pid};
use mosix_sys::visit::{Stopped, visit};
use mosix_sys::{Threads, sys};
use serde::{Deserialize, Serialize};

use super::table::{self, Table};
use super::thunks;
use crate::own::LIMIT;
use crate::patch::{Memory, Site, jump, mapping, unexpected};

pub(crate) const FUNCTIONS: [&str; 3] = ["getrusage", "times", "wait4"];

const TABLE_BYTES: u64 = table::BYTES as u64;
const USED_BYTES: u64 = 2 * TABLE_BYTES + thunks::PAGE_BYTES;
/// With a guard page at each end. The kernel would otherwise merge a table with a large mapping, whose pages may arrive after the restore.
const BYTES: u64 = USED_BYTES + 2 * thunks::PAGE_BYTES;

/// The instructions that become jumps.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Sites {
    /// The first ones of `getrusage` and `times`.
    starts: [Site; 2],
    /// Those behind the system calls of `wait4`, in which the process may already be waiting. Empty: it is not understood.
    pub(super) waits: Vec<Site>,
}

impl Sites {
    pub(crate) fn new(starts: [Site; 2], waits: Option<Vec<Site>>) -> Self {
        Self { starts, waits: waits.filter(|waits| waits.len() <= thunks::MAX_WAITS).unwrap_or_default() }
    }

    /// The same in a library that is loaded at `base`.
    pub(crate) fn loaded_at(&self, base: u64) -> Self {
        let loaded = |site: &Site| site.loaded_at(base);
        Self { starts: self.starts.each_ref().map(loaded), waits: self.waits.iter().map(loaded).collect() }
    }

    /// Each with the offset of its entry in the thunks.
    fn all(&self) -> impl Iterator<Item = (&Site, u64)> {
        self.starts.iter().chain(&self.waits).zip((1..).map(|slot| slot * thunks::SLOT_BYTES))
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// The address of the thunks.
    code: u64,
    sites: Sites,
}

impl Ledger {
    pub(super) fn find(pid: i32, sites: &Sites) -> Option<Self> {
        let code = mapping::find_by(pid, &procfs::text(pid, "maps").ok()?, thunks::CODE.first_chunk()?)?;
        Some(Self { code, sites: sites.clone() })
    }

    /// Makes a running process map a ledger, which has no effect before [`Self::connect`].
    pub(super) fn create(pid: i32, sites: &Sites) -> io::Result<Self> {
        visit(pid, Threads::One, LIMIT, |stopped| Ok(Self::map(stopped, pid, sites))).map_err(io::Error::other)?
    }

    /// Stops a running process to connect its ledger, which is created unless it was `found`.
    pub(super) fn install(pid: i32, sites: &Sites, found: Option<Self>) -> io::Result<Self> {
        let work = |stopped: &mut Stopped| {
            let ledger = found.map_or_else(|| Self::map(stopped, pid, sites), Ok);
            Ok(ledger.and_then(|ledger| ledger.connect(pid).map(|()| ledger)))
        };
        visit(pid, Threads::All, LIMIT, work).map_err(io::Error::other)?
    }

    /// Gives a new program the `table` of the program that it has replaced.
    pub(crate) fn inherit(stopped: &mut Stopped, pid: i32, sites: &Sites, table: &Table) -> io::Result<()> {
        if Self::find(pid, sites).is_some() {
            return Ok(());
        }
        let ledger = Self::map(stopped, pid, sites)?;
        ledger.connect(pid)?;
        ledger.update(pid, |new| new.clone_from(table))
    }

    /// Only a connected ledger is ever updated.
    pub(super) fn is_connected(&self, pid: i32) -> io::Result<bool> {
        Ok(self.generation(&Memory::of(pid)?)? > 0)
    }

    fn map(stopped: &mut Stopped, pid: i32, sites: &Sites) -> io::Result<Self> {
        let (memory, maps) = (Memory::of(pid)?, procfs::text(pid, "maps")?);
        // The process may have started another program since it was examined.
        if !sites.all().all(|(site, _)| memory.read(site.address, site.replaced.len()).is_ok_and(|found| found == site.replaced)) {
            return Err(unexpected());
        }
        let start = mapping::free_range(&maps, sites.starts[0].address, BYTES).ok_or_else(unexpected)?;
        let ledger = Self { code: start + thunks::PAGE_BYTES + TABLE_BYTES, sites: sites.clone() };
        let code = ledger.thunks().ok_or_else(unexpected)?;
        let parts = [
            (start, BYTES, libc::PROT_NONE, libc::MAP_FIXED_NOREPLACE),
            (ledger.code - TABLE_BYTES, USED_BYTES, libc::PROT_READ | libc::PROT_WRITE, libc::MAP_FIXED),
            (ledger.code, thunks::PAGE_BYTES, libc::PROT_READ | libc::PROT_EXEC, libc::MAP_FIXED),
        ];
        for (address, length, protection, flags) in parts {
            let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | flags;
            stopped.call(libc::SYS_mmap, &[address, length, protection as u64, flags as u64, u64::MAX, 0]).map_err(io::Error::other)??;
        }
        memory.write(ledger.code, &code).map(|()| ledger)
    }

    /// The code with its exits. `None`: it is out of the library's reach.
    fn thunks(&self) -> Option<Vec<u8>> {
        let mut code = thunks::CODE.to_vec();
        for (site, entry) in self.sites.all() {
            let exit = entry + thunks::EXIT;
            let bytes = site.resume(self.code + exit)?;
            code.get_mut(exit as usize..(entry + thunks::SLOT_BYTES) as usize)?.get_mut(..bytes.len())?.copy_from_slice(&bytes);
        }
        Some(code)
    }

    /// Writes the jumps. No thread may run.
    pub(super) fn connect(&self, pid: i32) -> io::Result<()> {
        let jump =
            |(site, entry): (&Site, u64)| Some((site.address, site.replaced.clone(), jump(site.address, self.code.checked_add(entry)?)?));
        let jumps: Vec<_> = self.sites.all().map(jump).collect::<Option<_>>().ok_or_else(unexpected)?;
        Memory::of(pid)?.patch(self.code, &[], jumps)
    }

    /// Also checks that `memory` has the ledger.
    fn generation(&self, memory: &Memory) -> io::Result<u64> {
        let found = memory.read(self.code, thunks::GENERATION + size_of::<u64>())?;
        let number = found.strip_prefix(&thunks::CODE[..thunks::GENERATION]).and_then(|rest| rest.try_into().ok());
        number.map(u64::from_le_bytes).ok_or_else(unexpected)
    }

    /// The addresses of the current table and of the next one.
    fn copies(&self, generation: u64) -> [u64; 2] {
        let mut copies = [self.code.wrapping_sub(TABLE_BYTES), self.code + thunks::PAGE_BYTES];
        copies.rotate_left(generation as usize % 2);
        copies
    }

    /// Reads a table that has just been updated, without waiting for its unused pages.
    pub(super) fn fresh_table(&self, pid: i32) -> io::Result<Table> {
        let memory = Memory::of(pid)?;
        Ok(Table::parse(&memory.read_present(self.copies(self.generation(&memory)?)[0], table::BYTES)?, pid))
    }

    /// Changes the table. The process may run.
    pub(super) fn update(&self, pid: i32, change: impl FnOnce(&mut Table)) -> io::Result<()> {
        let (memory, owner) = (Memory::of(pid)?, innermost_pid(pid).ok_or(ErrorKind::NotFound)?);
        let generation = self.generation(&memory)?;
        let copies = self.copies(generation);
        // Unlike `/proc/PID/mem`, these calls wait for a page that the memory server has yet to deliver.
        let mut bytes = vec![0; table::BYTES];
        sys::read_memory(pid, copies[0], &mut bytes)?;
        let mut table = Table::parse(&bytes, owner);
        change(&mut table);
        sys::write_memory(pid, copies[1], &table.to_bytes(owner))?;
        memory.write(self.code + thunks::GENERATION as u64, &generation.wrapping_add(1).to_le_bytes())
    }
}
