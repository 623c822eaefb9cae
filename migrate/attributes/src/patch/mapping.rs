//! The patcher's own mapping in a process. It lies within reach of a 32-bit jump from the C library.

use std::io;
use std::ops::Range;

use mosix_sys::visit::{Stopped, visit};
use mosix_sys::{Threads, procfs, sys};

use super::Memory;
use crate::own::LIMIT;

/// The first bytes, by which later moves find the mapping.
const HEADER: &[u8; 16] = b"mosix patches 1\0";
const BYTES: u64 = 8192;
/// Half the reach of a jump.
const MAX_DISTANCE: u64 = 1 << 30;

/// The place of the patch for the CPU clocks. Processes keep it across upgrades.
pub(super) const CLOCKS: Range<u64> = HEADER.len() as u64..3072;

/// The address of the mapping, if the process has one.
pub(super) fn find(pid: i32, maps: &str) -> Option<u64> {
    find_by(pid, maps, HEADER)
}

/// The address of the anonymous code that begins with `header`.
pub(crate) fn find_by(pid: i32, maps: &str, header: &[u8; 16]) -> Option<u64> {
    let code = procfs::maps(maps).filter(|entry| entry.permissions == "r-xp" && entry.name.is_empty());
    code.filter_map(|entry| Some(entry.addresses()?.start)).find(|address| {
        let mut found = [0; HEADER.len()];
        sys::read_memory(pid, *address, &mut found).is_ok() && found == *header
    })
}

/// The first free address behind the loader. The mapping before it is never generated code, with which the kernel would merge ours. A
/// process that has moved before it loaded the C library has that elsewhere, and then the search begins there.
pub(super) fn free_address(maps: &str, libc: u64, loader: Option<u64>) -> Option<u64> {
    free_range(maps, loader.filter(|loader| loader.abs_diff(libc) < MAX_DISTANCE).unwrap_or(libc), BYTES)
}

/// The first gap of this size behind the address `from`.
pub(crate) fn free_range(maps: &str, from: u64, bytes: u64) -> Option<u64> {
    let used = procfs::maps(maps).filter_map(|entry| entry.addresses()).filter(|range| range.start >= from);
    let used: Vec<Range<u64>> = used.collect();
    used.windows(2).find(|pair| pair[0].end + bytes <= pair[1].start).map(|pair| pair[0].end)
}

/// Makes a running process create the mapping.
pub(crate) fn create(pid: i32, address: u64) -> io::Result<()> {
    visit(pid, Threads::One, LIMIT, |stopped| Ok(create_in(stopped, pid, address))).map_err(io::Error::other)?
}

/// The same during a visit.
pub(crate) fn create_in(stopped: &mut Stopped, pid: i32, address: u64) -> io::Result<()> {
    let protection = (libc::PROT_READ | libc::PROT_EXEC) as u64;
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
    let mapped = stopped.call(libc::SYS_mmap, &[address, BYTES, protection, flags, u64::MAX, 0]).map_err(io::Error::other)?;
    mapped.map_err(io::Error::other).and_then(|_| Memory::of(pid)?.write(address, HEADER))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_mapping_takes_the_first_sufficient_gap_behind_the_loader() {
        let maps =
            ["1000-2000", "10000-12000", "13000-14000", "20000-21000"].map(|range| format!("{range} r--p 00000000 00:00 0\n")).concat();
        assert_eq!(
            [0x10000, 0x20000, 1 << 40].map(|loader| super::free_address(&maps, 0x1000, Some(loader))),
            [Some(0x14000), None, Some(0x2000)]
        );
    }
}
