//! On a CPU with more features than home's, each CPUID instruction of a guest is replaced by `int 0x80`. Its seccomp filter stops that like a call
//! of a 32-bit program, and its tracer gives [home's answer](super::HomeCpu::answer).
//!
//! A trap or a fault would be a signal, for which the kernel unblocks it and resets its handler. Not every CPU can make CPUID fault, either.
//!
//! The breakpoints stay in the images. The source [`store`]s the sites, and the destination puts there what it needs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mosix_sys::procfs::{self, MapEntry, innermost_pid};
use mosix_sys::{guest_tracer, partial, seccomp, sys};
use object::elf::ELFMAG;
use serde::{Deserialize, Serialize};

use super::code::{Cache, Code};
use super::sites::{BREAKPOINT, CPUID, Sites};
use crate::patch::Memory;
use crate::side_file::SideFile;

static KNOWN: Cache<Sites> = Cache::new();
/// The first bytes of the anonymous code that [patches](crate::patch) map.
const OURS: [u8; 6] = *b"mosix ";

#[derive(Debug, Serialize, Deserialize)]
struct Carried {
    /// The sites of each mapped file, by the address of the mapping.
    files: BTreeMap<u64, Sites>,
    /// CRIU installs the process's own seccomp filter only after [`restore`].
    has_filter: bool,
}

impl SideFile for Carried {
    const NAME: &str = "cpuid-sites";
    const SUBJECT: &str = "the CPUID instructions";
}

/// A private mapping of a file.
struct Mapping {
    code: Code,
    addresses: Range<u64>,
    offset: u64,
    is_executable: bool,
}

impl Mapping {
    /// glibc's libraries choose by what its loader has found.
    fn all(pid: i32) -> io::Result<Vec<Self>> {
        let maps = procfs::text(pid, "maps")?;
        let mapping = |entry: MapEntry<'_>| {
            let is_executable = entry.is_executable();
            Some(Self { code: Code::of(pid, &entry), addresses: entry.addresses()?, offset: entry.offset()?, is_executable })
        };
        let all = procfs::maps(&maps).filter(is_private_file).filter_map(mapping);
        Ok(all.filter(|mapping| mapping.code.is_loader() || !mapping.code.is_glibc()).collect())
    }

    /// Code that has breakpoints may have lost `PROT_EXEC` for a while, so then any part of a program or library counts.
    fn relevant(pid: i32, has_breakpoints: bool) -> io::Result<Vec<Self>> {
        static IS_ELF: Cache<bool> = Cache::new();
        let read = |file: &File| {
            let mut magic = [0; ELFMAG.len()];
            file.read_at(&mut magic, 0).map(|_| magic == ELFMAG)
        };
        let is_relevant = |it: &Self| it.is_executable || has_breakpoints && IS_ELF.get(&it.code, read).unwrap_or(true);
        Ok(Self::all(pid)?.into_iter().filter(is_relevant).collect())
    }

    /// There are none in a device, or in a mapping that has gone meanwhile.
    fn sites(&self) -> io::Result<Sites> {
        KNOWN.get(&self.code, Sites::read).or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::InvalidInput => Ok(Sites::default()),
            _ => Err(io::Error::other(format!("cannot search {} for CPUID: {error}", self.code.name()))),
        })
    }

    fn addresses_of<'a>(&'a self, sites: &'a Sites) -> impl Iterator<Item = u64> + 'a {
        let all = sites.offsets.iter().filter_map(|offset| self.addresses.start.checked_add(offset.checked_sub(self.offset)?));
        all.filter(|address| self.addresses.contains(address))
    }

    /// Why breakpoints cannot hide features from it.
    fn obstacle(&self, sites: &Sites, can_stop: bool) -> Option<io::Error> {
        let why = match () {
            () if sites.is_doubtful => "they cannot be found with certainty",
            () if !can_stop && !sites.offsets.is_empty() && !self.code.is_runtime() => "the process has a seccomp filter or no tracer",
            () => return None,
        };
        let name = self.code.name();
        Some(io::Error::other(format!("the CPUID instructions of {name} would find features that home lacks, because {why}")))
    }
}

fn is_private_file(entry: &MapEntry<'_>) -> bool {
    entry.inode().is_some() && !entry.is_shared()
}

/// Whether a guest's process gets breakpoints. A filter of its own might let them fail, or kill the process for them.
#[must_use]
pub fn can_stop(pid: i32) -> bool {
    seccomp::own_filters(pid) == 0 && guest_tracer::is_beside(pid)
}

/// Writes `new` at those of the `addresses` that have `old`. Reading first also keeps the tracer, which writes, from waiting for a file server.
fn replace(pid: i32, addresses: &[u64], old: [u8; 2], new: [u8; 2]) -> io::Result<()> {
    let (memory, mut pieces) = (Memory::of(pid)?, Vec::new());
    for address in addresses {
        pieces.extend((memory.read(*address, old.len())? == old).then_some((*address, &new[..])));
    }
    memory.write_pieces(&pieces)
}

/// Sets as many as it can even after an obstacle, in case the recall fails.
fn set_in(pid: i32, can_stop: bool, mappings: impl IntoIterator<Item = Mapping>) -> io::Result<()> {
    let (mut addresses, mut obstacle) = (Vec::new(), None);
    for mapping in mappings.into_iter().filter(|mapping| mapping.is_executable) {
        let sites = mapping.sites()?;
        obstacle = obstacle.or_else(|| mapping.obstacle(&sites, can_stop));
        addresses.extend(mapping.addresses_of(&sites).filter(|_| can_stop));
    }
    replace(pid, &addresses, CPUID, BREAKPOINT).and(obstacle.map_or(Ok(()), Err))
}

/// Sets them in a program that has not run.
///
/// # Errors
/// The program must not run on this node.
pub fn set_in_program(pid: i32) -> io::Result<()> {
    set_in(pid, can_stop(pid), Mapping::all(pid)?)
}

/// Sets them in the code that a process has just mapped at `address`.
///
/// # Errors
/// The code must not run on this node.
pub fn set_in_mapping(pid: i32, address: u64) -> io::Result<()> {
    set_in(pid, can_stop(pid), Mapping::all(pid)?.into_iter().filter(|mapping| mapping.addresses.contains(&address)))
}

/// Whether a process has executable memory for code that it generates. Such code gets no breakpoints.
#[must_use]
pub fn has_generated_code(pid: i32) -> bool {
    let maps = procfs::text(pid, "maps").unwrap_or_default();
    let is_ours = |addresses: Range<u64>| {
        let mut header = [0; OURS.len()];
        addresses.start == partial::OWN_PAGE || sys::read_memory(pid, addresses.start, &mut header).is_ok() && header == OURS
    };
    let mut others = procfs::maps(&maps).filter(|entry| entry.is_executable() && !is_private_file(entry));
    others.any(|entry| !["[vdso]", "[vsyscall]", "[uprobes]"].contains(&entry.name) && !entry.addresses().is_some_and(is_ours))
}

/// Searches the files of running processes, so that [`store`] need not.
pub(crate) fn examine(processes: &[i32], are_present: bool) {
    processes.iter().flat_map(|pid| Mapping::relevant(*pid, are_present).unwrap_or_default()).for_each(|mapping| drop(mapping.sites()));
}

/// Records the sites of stopped processes that have breakpoints, or will get them.
pub(crate) fn store(processes: &[i32], [are_present, are_wanted]: [bool; 2], dir: &Path) -> io::Result<()> {
    let mut all = BTreeMap::new();
    for (pid, number) in processes.iter().filter_map(|pid| Some((*pid, innermost_pid(*pid)?))) {
        let (has_filter, mut files) = (seccomp::own_filters(pid) > 0, BTreeMap::new());
        for mapping in Mapping::relevant(pid, are_present)? {
            let sites = mapping.sites()?;
            mapping.obstacle(&sites, !has_filter).filter(|_| are_wanted && mapping.is_executable).map_or(Ok(()), Err)?;
            files.insert(mapping.addresses.start, sites);
        }
        all.insert(number, Carried { files, has_filter });
    }
    Carried::store(&all, dir)
}

/// Gives restored processes their breakpoints if those `are_wanted`, and otherwise their own instructions.
pub(crate) fn restore(processes: &[i32], are_wanted: bool, dir: &Path) -> io::Result<()> {
    let mut failures = Carried::apply(processes, dir, |pid, Carried { files, has_filter }| {
        let mappings = Mapping::all(pid)?;
        // The kernel may have merged mappings.
        let find = |it: &Mapping| files.range(it.addresses.clone()).next().map(|(_, sites)| sites);
        let known = mappings.iter().filter_map(|mapping| Some((mapping, find(mapping)?)));
        if !are_wanted {
            let addresses: Vec<u64> = known.flat_map(|(mapping, sites)| mapping.addresses_of(sites)).collect();
            return replace(pid, &addresses, BREAKPOINT, CPUID);
        }
        known.for_each(|(mapping, sites)| KNOWN.put(&mapping.code, sites.clone()));
        set_in(pid, !has_filter && guest_tracer::is_beside(pid), mappings)
    });
    failures.pop().map_or(Ok(()), |why| Err(io::Error::other(why)))
}

/// Whether this kernel stops a breakpoint. One without `ia32_emulation` raises `SIGSEGV` instead.
#[must_use]
pub fn are_supported() -> bool {
    crate::sys::has_32_bit_calls()
}
