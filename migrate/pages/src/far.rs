//! Processes with *far* pages, which a pager has taken out of their memory. The kernel's page map does not list those.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use crate::pagemap::Pagemap;
use crate::range::{Range, RangeMap, RangeSet};
use crate::sys::{Query, category};

/// The pager's view of one process. The pager may bring pages back meanwhile, but must take none out.
pub trait FarPages: Send + Sync + std::fmt::Debug {
    /// The far pages, each range with a version. A page with the same address and version has the same contents.
    ///
    /// # Errors
    /// The pager does not answer.
    fn list(&self) -> io::Result<RangeMap<u64>>;

    /// Reads far and resident pages into the start of `buffer`, without bringing any back. Returns the number of bytes.
    ///
    /// # Errors
    /// Not all pages can be read.
    fn read(&self, pieces: &[Range], buffer: &mut [u8]) -> io::Result<usize>;
}

/// The processes of a group that have far pages, by PID.
pub type FarProcesses = BTreeMap<i32, Arc<dyn FarPages>>;

/// Finds the pages that a pager could take out.
#[derive(Debug)]
pub struct Resident(Pagemap);

impl Resident {
    /// For the address space that `pid` has now.
    ///
    /// # Errors
    /// From open(2).
    pub fn of(pid: i32) -> io::Result<Self> {
        Pagemap::open(pid).map(Self)
    }

    /// The pages of a range that are in memory.
    ///
    /// # Errors
    /// From the kernel.
    pub fn within(&self, range: Range) -> io::Result<RangeSet> {
        let mut found = RangeSet::default();
        self.0.scan(range, Query { any_of: category::PRESENT, ..Query::default() }, &mut |run, _| found.add(run))?;
        Ok(found)
    }
}
