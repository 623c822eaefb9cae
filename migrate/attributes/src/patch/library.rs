//! Finds the instructions to patch in the file of a library.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;

use iced_x86::Register;
use object::read::elf::{ElfFile64, ProgramHeader as _};
use object::{LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _, ReadCache, ReadRef as _, elf};

use super::cancellable;
use super::decode::{Function, Site};
use crate::{cpu_time, resource_usage};

pub(crate) const LIBC: &str = "/libc.so.6";
pub(crate) const LOADER: &str = "/ld-linux-x86-64.so.2";
/// Larger files by these names are not read.
const MAX_LIBRARY_BYTES: u64 = 64 << 20;
const PAGE_BYTES: u64 = 4096;
/// Maximum length of the decoded start of a function.
const WINDOW_BYTES: u64 = 48;

/// Addresses are relative to the start of the library. The loader has only padding.
pub(super) struct Library {
    /// From the end of the code to the end of its last page.
    pub(super) padding: Range<u64>,
    pub(super) clocks: Option<[Site; 3]>,
    pub(super) usage: Option<resource_usage::Sites>,
}

impl Library {
    pub(super) fn read(path: &str) -> Option<Self> {
        let file = File::open(path).ok().filter(|file| file.metadata().is_ok_and(|found| found.len() <= MAX_LIBRARY_BYTES))?;
        let data = ReadCache::new(file);
        let library = ElfFile64::<LittleEndian, _>::parse(&data).ok()?;
        let is_code = |header: &&elf::ProgramHeader64<_>| {
            header.p_type(LittleEndian) == elf::PT_LOAD && header.p_flags(LittleEndian) & elf::PF_X != 0
        };
        let code = library.elf_program_headers().iter().find(is_code)?;
        let (start, offset) = (code.p_vaddr(LittleEndian), code.p_offset(LittleEndian));
        let end = start.checked_add(code.p_memsz(LittleEndian)).filter(|end| *end <= MAX_LIBRARY_BYTES)?;
        let symbols = symbols(&library, start..end)?;
        let bytes = |address: u64, length| data.read_bytes_at(offset.checked_add(address.checked_sub(start)?)?, length).ok();
        let decode = |name: &str, window: u64| {
            let (address, size) = *symbols.get(name)?;
            Some(Function::decode(address, bytes(address, size.min(window))?))
        };
        let function = |name: &str| decode(name, WINDOW_BYTES);
        let usage = || {
            let [usage, times, wait] = resource_usage::FUNCTIONS.map(|name| decode(name, PAGE_BYTES));
            let wait = wait?;
            let waits = if wait.system_call().is_some() {
                wait.system_calls().map(|call| call.test).collect()
            } else {
                let from = |address: u64| bytes(address - address % PAGE_BYTES, 2 * PAGE_BYTES)?.get((address % PAGE_BYTES) as usize..);
                cancellable::end_of(wait.address, Register::R10, from).map(|site| vec![site])
            };
            Some(resource_usage::Sites::new([usage?.start()?, times?.start()?], waits))
        };
        let clocks = || {
            let [clock, usage, times] = cpu_time::FUNCTIONS.map(function);
            Some([clock?.vdso_load()?, usage?.after_first_call()?, times?.after_first_call()?])
        };
        Some(Self { padding: end.next_multiple_of(16)..end.next_multiple_of(PAGE_BYTES), clocks: clocks(), usage: usage() })
    }
}

/// Address and size of each function that a patch needs.
fn symbols<'a>(library: &ElfFile64<'a, LittleEndian, &'a ReadCache<File>>, code: Range<u64>) -> Option<BTreeMap<&'static str, (u64, u64)>> {
    let wanted = [cpu_time::FUNCTIONS, resource_usage::FUNCTIONS].concat();
    let wanted: BTreeMap<&[u8], &str> = wanted.into_iter().map(|name| (name.as_bytes(), name)).collect();
    // Reading names one by one would take a system call for each.
    let names = library.section_by_name(".dynstr")?.data().ok()?;
    let found = library.dynamic_symbols().filter(|symbol| code.contains(&symbol.address())).filter_map(|symbol| {
        let name = names.get(symbol.elf_symbol().st_name.get(LittleEndian) as usize..)?;
        Some((*wanted.get(&name[..memchr::memchr(0, name)?])?, (symbol.address(), symbol.size())))
    });
    Some(found.collect())
}

#[cfg(test)]
mod tests {
    #[test]
    fn another_kind_of_file_is_no_library() {
        assert!(super::Library::read("/proc/self/status").is_none());
    }
}
