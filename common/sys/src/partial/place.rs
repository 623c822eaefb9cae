//! Where the [code](super::code) is in a process.
//!
//! It goes into the padding behind the program's own code, which is executable and never unloaded. Writing there needs no system call of the
//! process, so it can be done while another tracer holds it. A program without usable padding gets a page at a fixed address beforehand.

use std::fs::File;

use super::code::{BYTES, CODE};
use crate::procfs::{MapEntry, Stat, text};
use crate::sys::read_memory;
use crate::tracee::{Failure, Injector};

const PAGE_BYTES: u64 = 4096;
/// Address of the page; linkers put programs above it.
pub const OWN_PAGE: u64 = 0x1f_f000;
/// The code always ends with a page.
const OFFSET: u64 = PAGE_BYTES - BYTES as u64;

/// Whether the code is at this address.
pub(super) fn is_at(tid: i32, address: u64) -> bool {
    let mut found = [0; BYTES];
    address % PAGE_BYTES == OFFSET && read_memory(tid, address, &mut found).is_ok() && found == CODE
}

/// Whether this code and that for waits will find a place, or the process has no memory any more.
pub(super) fn has_room(tid: i32) -> bool {
    room_before_code(tid, crate::waits::rest::DISTANCE_BYTES, true).is_some() || Segments::of(tid).is_none()
}

/// Writes the code unless it is there, and returns its address.
pub(super) fn install(tid: i32) -> Option<u64> {
    let padding = Segments::of(tid)?.padding();
    let known = [padding, Some(OWN_PAGE + OFFSET)].into_iter().flatten().find(|address| is_at(tid, *address));
    known.or_else(|| padding.filter(|address| is_usable(tid, *address) && write(tid, *address, &CODE)))
}

/// The addresses at which `bytes` of other code can lie directly before this one.
pub(crate) fn before_code(tid: i32, bytes: u64) -> impl Iterator<Item = u64> {
    padding_before_code(tid, bytes).into_iter().chain([OWN_PAGE + OFFSET - bytes])
}

/// The first of them that can be written.
pub(crate) fn room_before_code(tid: i32, bytes: u64, may_use_padding: bool) -> Option<u64> {
    let padding = padding_before_code(tid, bytes).filter(|address| may_use_padding && is_usable(tid, address + bytes));
    padding.or_else(|| is_at(tid, OWN_PAGE + OFFSET).then_some(OWN_PAGE + OFFSET - bytes))
}

fn padding_before_code(tid: i32, bytes: u64) -> Option<u64> {
    let segments = Segments::of(tid)?;
    Some(segments.padding()? - bytes).filter(|address| *address >= segments.end_of_code)
}

/// Makes a stopped process map the page for the code.
pub(crate) fn map_page(injector: &mut Injector) -> Result<(), Failure> {
    let protection = (libc::PROT_READ | libc::PROT_EXEC) as u64;
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
    let mapped = injector.call(libc::SYS_mmap, &[OWN_PAGE, PAGE_BYTES, protection, flags, u64::MAX, 0])?;
    if mapped.is_ok() && !write(injector.pid, OWN_PAGE + OFFSET, &CODE) {
        // An empty page is of no use; if it stays, it does no harm.
        let _ = injector.call(libc::SYS_munmap, &[OWN_PAGE, PAGE_BYTES])?;
    }
    Ok(())
}

pub(crate) fn write(tid: i32, address: u64, code: &[u8]) -> bool {
    File::options()
        .write(true)
        .open(format!("/proc/{tid}/mem"))
        .and_then(|memory| crate::code_writer::write(tid, &memory, &[(address, code)]))
        .is_ok()
}

fn is_usable(tid: i32, padding: u64) -> bool {
    !is_loader(tid) && is_program_text(tid, padding)
}

/// The padding of the dynamic loader is used for the CPU clocks.
fn is_loader(tid: i32) -> bool {
    std::fs::read_link(format!("/proc/{tid}/exe")).is_ok_and(|program| program.ends_with("ld-linux-x86-64.so.2"))
}

/// A program that unpacks itself has something else where the kernel loaded its code.
fn is_program_text(tid: i32, address: u64) -> bool {
    text(tid, "maps").is_ok_and(|maps| maps.lines().any(|line| ends_code_of_file(line, address + BYTES as u64)))
}

fn ends_code_of_file(line: &str, end: u64) -> bool {
    let is_code = |entry: &MapEntry<'_>| entry.permissions == "r-xp" && entry.inode().is_some();
    MapEntry::parse(line).filter(is_code).and_then(|entry| entry.addresses()).is_some_and(|range| range.end == end)
}

/// Addresses of the program's segments.
#[derive(Debug, Clone, Copy)]
struct Segments {
    end_of_code: u64,
    start_of_last: u64,
}

impl Segments {
    /// From the fields `endcode` and `start_data` of proc_pid_stat(5).
    fn of(tid: i32) -> Option<Self> {
        let stat = Stat::of_thread(tid, tid).ok()?;
        let (end_of_code, start_of_last) = (stat.end_code()?, stat.start_data()?);
        (end_of_code != 0 && start_of_last != 0).then_some(Self { end_of_code, start_of_last })
    }

    /// Address for the code. Behind the last segment is no padding, but uninitialized data.
    fn padding(self) -> Option<u64> {
        let end = self.end_of_code.checked_next_multiple_of(PAGE_BYTES)?;
        (end - self.end_of_code >= BYTES as u64 && self.start_of_last >= end).then(|| end - BYTES as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unused_bytes_are_padding() {
        let padding = |end_of_code, start_of_last| Segments { end_of_code, start_of_last }.padding();
        assert_eq!(padding(0x40_1000 + OFFSET, 0x40_3000), Some(0x40_1000 + OFFSET));
        assert_eq!(padding(0x40_1001 + OFFSET, 0x40_3000), None);
        assert_eq!(padding(0x40_2000, 0x40_3000), None);
        assert_eq!(padding(0x40_1010, 0x40_0000), None, "code and data are one segment");
    }

    #[test]
    fn only_the_end_of_mapped_code_is_written_to() {
        assert!(ends_code_of_file("401000-403000 r-xp 00001000 08:01 77   /usr/bin/a", 0x40_3000));
        assert!(!ends_code_of_file("401000-404000 r-xp 00001000 08:01 77   /usr/bin/a", 0x40_3000));
        assert!(!ends_code_of_file("401000-403000 r-xp 00000000 00:00 0 ", 0x40_3000));
        assert!(!ends_code_of_file("401000-403000 rw-p 00001000 08:01 77   /usr/bin/a", 0x40_3000));
    }
}
