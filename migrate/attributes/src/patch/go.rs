//! Go programs make their system calls without a C library. Their linker drops unused functions, and names the others even in a stripped program.

use std::fs::File;

use memchr::memmem;
use object::read::elf::ElfFile64;
use object::{LittleEndian, Object as _, ObjectSection as _, ReadCache};

/// The functions of the packages `syscall` and `golang.org/x/sys/unix` that return CPU times.
const READERS: [&str; 5] = ["syscall.Getrusage\0", "syscall.Times\0", "unix.Getrusage\0", "unix.Times\0", "unix.ClockGettime\0"];
/// A larger table of functions is not read.
const MAX_TABLE_BYTES: u64 = 64 << 20;

/// Whether the program may read its CPU time. `None`: it is not written in Go.
pub(super) fn reads_cpu_time(pid: i32) -> Option<bool> {
    let data = ReadCache::new(File::open(format!("/proc/{pid}/exe")).ok()?);
    let program = ElfFile64::<LittleEndian, _>::parse(&data).ok()?;
    program.section_by_name(".go.buildinfo")?;
    let table = [".gopclntab", ".data.rel.ro.gopclntab", ".data.rel.ro"].into_iter().find_map(|name| program.section_by_name(name));
    let names = table.filter(|table| table.size() <= MAX_TABLE_BYTES).and_then(|table| table.data().ok());
    Some(names.is_none_or(|names| READERS.iter().any(|name| memmem::find(names, name.as_bytes()).is_some())))
}
