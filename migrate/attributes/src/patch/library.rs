//! Finds the instructions to patch in the file of a library.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;

use iced_x86::Register;
use object::read::elf::{ElfFile64, ProgramHeader as _};
use object::{LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _, ReadCache, ReadRef as _, elf};

use super::cancellable;
use super::decode::{Function, Site};
use crate::file_identity::{self, Call, generic};
use crate::kernel_paths::{self, PathSite};
use crate::{cpu_time, file_system_status, resource_usage, signal_return};

pub(crate) const LIBC: &str = "/libc.so.6";
pub(crate) const LOADER: &str = "/ld-linux-x86-64.so.2";
/// Larger files by these names are not read.
const MAX_LIBRARY_BYTES: u64 = 64 << 20;
const PAGE_BYTES: u64 = 4096;
/// Maximum length of the decoded start of a function. Another value could change the calls in the `stat` patch of running processes.
const WINDOW_BYTES: u64 = 48;

/// Addresses are relative to the start of the library. The loader has only padding.
pub(super) struct Library {
    /// From the end of the code to the end of its last page.
    pub(super) padding: Range<u64>,
    pub(super) clocks: Option<[Site; 3]>,
    pub(super) stat_calls: BTreeSet<Call>,
    pub(super) generic_call: Option<u64>,
    pub(super) trampoline: Option<u64>,
    pub(super) paths: Option<BTreeSet<PathSite>>,
    pub(super) statfs: Option<[Site; 2]>,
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
        let trampoline = || {
            let from = symbols.get(signal_return::NEXT_FUNCTION)?.0.checked_sub(signal_return::WINDOW_BYTES)?;
            signal_return::find(from, bytes(from, signal_return::WINDOW_BYTES)?)
        };
        let stat_calls = file_identity::FUNCTIONS.into_iter().filter_map(|name| function(name)?.system_call());
        let [statfs, fstatfs] = file_system_status::FUNCTIONS.map(|name| function(name)?.after_first_call());
        Some(Self {
            padding: end.next_multiple_of(16)..end.next_multiple_of(PAGE_BYTES),
            clocks: clocks(),
            stat_calls: stat_calls.filter_map(|call| Call::new(call.address, call.number)).collect(),
            generic_call: function(generic::FUNCTION).and_then(|function| function.find(&generic::INSTRUCTIONS)),
            trampoline: trampoline(),
            paths: path_sites(function),
            statfs: statfs.zip(fstatfs).map(Into::into),
            usage: usage(),
        })
    }
}

/// Address and size of each function that a patch needs.
fn symbols<'a>(library: &ElfFile64<'a, LittleEndian, &'a ReadCache<File>>, code: Range<u64>) -> Option<BTreeMap<&'static str, (u64, u64)>> {
    let before = kernel_paths::CHECKED_BEFORE.map(|(name, ..)| name);
    let single = [generic::FUNCTION, signal_return::NEXT_FUNCTION];
    let wanted = [
        &cpu_time::FUNCTIONS[..],
        &file_identity::FUNCTIONS,
        &kernel_paths::CHECKED_AFTER,
        &resource_usage::FUNCTIONS,
        &file_system_status::FUNCTIONS,
        &before,
        &single,
    ]
    .concat();
    let wanted: BTreeMap<&[u8], &str> = wanted.into_iter().map(|name| (name.as_bytes(), name)).collect();
    // Reading names one by one would take a system call for each.
    let names = library.section_by_name(".dynstr")?.data().ok()?;
    let found = library.dynamic_symbols().filter(|symbol| code.contains(&symbol.address())).filter_map(|symbol| {
        let name = names.get(symbol.elf_symbol().st_name.get(LittleEndian) as usize..)?;
        Some((*wanted.get(&name[..memchr::memchr(0, name)?])?, (symbol.address(), symbol.size())))
    });
    Some(found.collect())
}

/// `None` unless all necessary functions can be patched.
fn path_sites<'a>(function: impl Fn(&str) -> Option<Function<'a>>) -> Option<BTreeSet<PathSite>> {
    let after = |name| function(name)?.system_call().and_then(|call| PathSite::after(call.test?, call.address, call.number));
    let before = kernel_paths::CHECKED_BEFORE.map(|(name, path, kind)| Some(PathSite::before(function(name)?.prologue(path)?, path, kind)));
    // Most functions of the `stat` family only call another one.
    let of_stat = file_identity::FUNCTIONS.map(after).into_iter().filter(Option::is_some);
    before.into_iter().chain(kernel_paths::CHECKED_AFTER.map(after)).chain(of_stat).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn another_kind_of_file_is_no_library() {
        assert!(super::Library::read("/proc/self/status").is_none());
    }
}
