//! The caches of nscd, which glibc maps at its first lookup. Only nscd can open them, and only home's kernel keeps them current.
//!
//! So each mapping becomes a private copy whose header says that nscd has stopped. At its next lookup glibc unmaps it, and asks nscd again.

use std::io;
use std::ops::Range;
use std::path::Path;

use mosix_protocol::local::MoveError;
use mosix_sys::{Stopped, Threads, procfs, visit};

use crate::own::LIMIT;
use crate::owners::{Owner, Survey};
use crate::patch::Memory;

const DIRECTORIES: [&str; 5] = ["/var/cache/nscd/", "/var/db/nscd/", "/var/lib/nscd/", "/run/nscd/", "/var/run/nscd/"];
/// `nscd_certainly_running` and `timestamp` in glibc's `struct database_pers_head`.
const SIGNS_OF_LIFE: Range<usize> = 12..24;
/// Eight times the default of `max-db-size`.
const MAX_BYTES: u64 = 256 << 20;

/// Whether a mapping is such a cache.
#[must_use]
pub fn is_one(entry: &procfs::MapEntry<'_>) -> bool {
    entry.permissions == "r--s"
        && DIRECTORIES.iter().any(|directory| entry.name.starts_with(directory))
        && entry.addresses().is_some_and(|range| range.end - range.start <= MAX_BYTES)
}

fn mapped(pid: i32) -> Vec<Range<u64>> {
    procfs::maps(&procfs::text(pid, "maps").unwrap_or_default()).filter(is_one).filter_map(|entry| entry.addresses()).collect()
}

/// The processes that can have such mappings.
#[derive(Debug)]
pub(crate) struct NameCaches(Vec<i32>);

impl Owner for NameCaches {
    fn examine(survey: &Survey) -> Self {
        let has_nscd = DIRECTORIES.iter().any(|directory| Path::new(directory).exists());
        Self(survey.processes.iter().map(|process| process.pid).filter(|_| has_nscd).collect())
    }

    fn make_room(&self) -> Vec<(i32, io::Result<()>)> {
        let expire_all =
            |pid| visit(pid, Threads::All, LIMIT, |stopped| Ok(mapped(pid).into_iter().try_for_each(|range| expire(stopped, pid, range))));
        self.0
            .iter()
            .filter(|pid| !mapped(**pid).is_empty())
            .map(|pid| (*pid, expire_all(*pid).map_err(io::Error::other).flatten()))
            .collect()
    }

    fn capture(&self, _dir: &Path) -> io::Result<()> {
        match self.0.iter().find(|pid| !mapped(**pid).is_empty()) {
            Some(pid) => Err(io::Error::other(MoveError::transient(format!("process {pid} has just mapped a cache of nscd; try again")))),
            None => Ok(()),
        }
    }

    fn apply(_processes: &[i32], _dir: &Path) -> Vec<String> {
        Vec::new()
    }
}

/// The copy is complete before it replaces the mapping, in which a thread may be searching.
fn expire(stopped: &mut Stopped, pid: i32, range: Range<u64>) -> io::Result<()> {
    let (memory, bytes) = (Memory::of(pid)?, range.end - range.start);
    let mut call = |number, arguments: &[u64]| stopped.call(number, arguments).map_err(io::Error::other)?;
    let mut contents = memory.read(range.start, bytes as usize)?;
    contents[SIGNS_OF_LIFE].fill(0);
    let copy = call(libc::SYS_mmap, &[0, bytes, libc::PROT_READ as u64, (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64, u64::MAX, 0])?;
    memory.write(copy, &contents)?;
    call(libc::SYS_mremap, &[copy, bytes, bytes, (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64, range.start]).map(drop)
}
