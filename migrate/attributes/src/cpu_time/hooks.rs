//! Where the [thunks](super::thunks) go in a process, and the jumps that connect them to its C library.
//!
//! The thunks live in the padding between the end of a library's code and the end of its last page: that is mapped, executable, and within reach of a
//! 32-bit jump. A jump replaces a single instruction, so no stopped thread or signal frame can point into the middle of it. It is not the function's
//! first: uprobes are set there, and removing one writes the file's byte back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;

use mosix_sys::procfs::{MapEntry, text};
use object::read::elf::{ElfFile64, ProgramHeader as _};
use object::{LittleEndian, Object as _, ObjectSymbol as _, ReadCache, ReadRef as _, elf};
use serde::{Deserialize, Serialize};

use super::table::{ACCOUNT_BYTES, Table};
use super::thunks;
use super::usage::Usage;
use crate::file_identity::{self, CALL_WINDOW_BYTES, Call, Sites, generic};
use crate::signal_return;

/// The hooked functions. Others, such as `clock`, call these.
pub(super) const FUNCTIONS: [&str; 3] = ["clock_gettime", "getrusage", "times"];

pub(crate) const LIBC: &str = "/libc.so.6";
pub(crate) const LOADER: &str = "/ld-linux-x86-64.so.2";
/// Larger files by these names are not read.
const MAX_LIBRARY_BYTES: u64 = 64 << 20;
/// The process, its children and 64 threads; each costs time in the blackout.
const MAX_ACCOUNTS: usize = Usage::OF_PROCESS + 64;
const MIN_ACCOUNTS: usize = Usage::OF_PROCESS + 1;
const PAGE_BYTES: u64 = 4096;

const ENDBR64: [u8; 4] = [0xf3, 0x0f, 0x1e, 0xfa];
const JMP: u8 = 0xe9;
/// `mov eax, imm32`, which loads the number of a system call.
const MOV_EAX: u8 = 0xb8;
const SYSCALL: [u8; 2] = [0x0f, 0x05];
/// `cmp rax, -4096`, which tests its result for an error.
const TEST_RESULT: [u8; 6] = [0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff];
/// `mov rax, [rip + rel32]` and `mov rax, [rax + disp32]`, which load the address of the vDSO's function.
const LOAD_TABLE: [u8; 3] = [0x48, 0x8b, 0x05];
const LOAD_ENTRY: [u8; 3] = [0x48, 0x8b, 0x80];
const LOAD_BYTES: usize = 7;
/// Of a function, so much is read.
const PROLOGUE_BYTES: u64 = 24;

/// The places in one process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Hooks {
    /// Address of the thunks.
    pub(super) area: u64,
    area_bytes: usize,
    /// In the order of [`FUNCTIONS`].
    pub(super) functions: [Function; 3],
}

/// The instruction of a function that a jump replaces. It does the same at any address.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Function {
    pub(super) address: u64,
    /// As it is in the library's file.
    pub(super) replaced: Vec<u8>,
}

/// What is written to a process.
pub(super) struct Patch {
    /// The thunks with their exits.
    pub(super) code: Vec<u8>,
    /// One for each function.
    pub(super) jumps: Vec<Vec<u8>>,
}

impl Hooks {
    /// Number of accounts that fit behind the thunks.
    pub(super) fn accounts(&self) -> usize {
        (self.area_bytes.saturating_sub(thunks::BYTES + Table::bytes(0)) / ACCOUNT_BYTES).min(MAX_ACCOUNTS)
    }

    /// `None`: there is too little room, or an address is out of reach.
    pub(super) fn patch(&self) -> Option<Patch> {
        let mut patch = Patch { code: thunks::CODE.to_vec(), jumps: Vec::new() };
        for ((function, entry), exit) in self.functions.iter().zip(thunks::ENTRIES).zip(thunks::EXITS) {
            let at = self.area.checked_add(exit as u64)?;
            let mut bytes = function.replaced.clone();
            let length = bytes.len() as u64;
            bytes.extend(jump(at.checked_add(length)?, function.address.checked_add(length)?)?);
            patch.code[exit..][..thunks::EXIT_BYTES].get_mut(..bytes.len())?.copy_from_slice(&bytes);
            patch.jumps.push(jump(function.address, self.area.checked_add(entry as u64)?)?);
        }
        (self.accounts() >= MIN_ACCOUNTS).then_some(patch)
    }
}

impl Function {
    /// From the first bytes of function number `index` of [`FUNCTIONS`] at `address`; `None` unless they are those that its thunk expects.
    fn at(index: usize, address: u64, code: &[u8]) -> Option<Self> {
        let body = code.strip_prefix(&ENDBR64).unwrap_or(code);
        let (rest, length) = if FUNCTIONS[index] == "clock_gettime" {
            (body.strip_prefix(&LOAD_TABLE).and(body.get(LOAD_BYTES..)).filter(|rest| rest.starts_with(&LOAD_ENTRY))?, LOAD_BYTES)
        } else {
            let [MOV_EAX, _, _, _, _, rest @ ..] = body else { return None };
            (rest.strip_prefix(&SYSCALL).filter(|rest| rest.starts_with(&TEST_RESULT))?, TEST_RESULT.len())
        };
        Some(Self { address: address + (code.len() - rest.len()) as u64, replaced: rest.get(..length)?.to_vec() })
    }
}

/// `jmp rel32`; `None` if the target is out of reach.
pub(crate) fn jump(from: u64, to: u64) -> Option<Vec<u8>> {
    Some([[JMP].as_slice(), &relative(from.checked_add(5)?, to)?].concat())
}

fn relative(from: u64, to: u64) -> Option<[u8; 4]> {
    i32::try_from(to.checked_signed_diff(from)?).ok().map(i32::to_le_bytes)
}

/// What matters of a library, with addresses relative to its start.
#[derive(Clone)]
struct Library {
    padding: Range<u64>,
    /// Only the C library has them.
    functions: Option<[Function; 3]>,
    stat_calls: BTreeSet<Call>,
    generic_call: Option<u64>,
    trampoline: Option<u64>,
}

impl Library {
    fn read(path: &str) -> Option<Self> {
        let file = File::open(path).ok().filter(|file| file.metadata().is_ok_and(|found| found.len() <= MAX_LIBRARY_BYTES))?;
        let data = ReadCache::new(file);
        let library = ElfFile64::<LittleEndian, _>::parse(&data).ok()?;
        let is_code = |header: &&elf::ProgramHeader64<_>| {
            header.p_type(LittleEndian) == elf::PT_LOAD && header.p_flags(LittleEndian) & elf::PF_X != 0
        };
        let code = library.elf_program_headers().iter().find(is_code)?;
        let (start, offset) = (code.p_vaddr(LittleEndian), code.p_offset(LittleEndian));
        let end = start.checked_add(code.p_memsz(LittleEndian)).filter(|end| *end <= MAX_LIBRARY_BYTES)?;
        let symbols = library.dynamic_symbols().filter(|symbol| (start..end).contains(&symbol.address()));
        let mut found = [const { None }; FUNCTIONS.len()];
        let (mut stat_calls, mut generic_call, mut trampoline) = (BTreeSet::new(), None, None);
        // Reading names one by one would take a system call for each.
        let names = library.section_by_name(".dynstr").and_then(|section| object::ObjectSection::data(&section).ok())?;
        for symbol in symbols {
            let name = names.get(symbol.elf_symbol().st_name.get(LittleEndian) as usize..)?;
            let is_named = |wanted: &&str| name.strip_prefix(wanted.as_bytes()).is_some_and(|rest| rest.first() == Some(&0));
            if let Some(index) = FUNCTIONS.iter().position(is_named) {
                let bytes = data.read_bytes_at(offset.checked_add(symbol.address() - start)?, PROLOGUE_BYTES).ok()?;
                found[index] = Function::at(index, symbol.address(), bytes);
            } else if file_identity::FUNCTIONS.iter().chain([&generic::FUNCTION]).any(is_named) {
                let bytes = data.read_bytes_at(offset.checked_add(symbol.address() - start)?, symbol.size().min(CALL_WINDOW_BYTES)).ok()?;
                stat_calls.extend(Call::find(symbol.address(), bytes));
                generic_call = generic_call.or_else(|| generic::find(symbol.address(), bytes));
            } else if is_named(&signal_return::NEXT_FUNCTION) {
                let from = symbol.address().saturating_sub(signal_return::WINDOW_BYTES).max(start);
                let bytes = data.read_bytes_at(offset.checked_add(from - start)?, signal_return::WINDOW_BYTES).ok()?;
                trampoline = signal_return::find(from, bytes);
            }
        }
        let functions = found.into_iter().collect::<Option<Vec<_>>>().and_then(|all| all.try_into().ok());
        Some(Self { padding: end.next_multiple_of(16)..end.next_multiple_of(PAGE_BYTES), functions, stat_calls, generic_call, trampoline })
    }
}

/// Libraries that have been read, by device and inode: the processes of a group mostly share them.
#[derive(Default)]
pub(crate) struct Libraries(BTreeMap<(u64, u64), Option<Library>>);

impl Libraries {
    /// `None`: the process has ended, or has no C library that can be hooked.
    pub(super) fn hooks_of(&mut self, pid: i32) -> Option<Hooks> {
        self.hooks_in(pid, &text(pid, "maps").ok()?)
    }

    /// The other instructions to patch in its C library, and the padding that the thunks of CPU clocks leave free.
    pub(crate) fn sites_of(&mut self, pid: i32) -> Option<(Sites, Vec<Range<u64>>)> {
        let maps = text(pid, "maps").ok()?;
        let libc = self.mapped(pid, &maps, LIBC)?;
        let calls = libc.1.stat_calls.iter().map(|call| call.loaded_at(libc.0)).collect();
        let [generic, trampoline] = [libc.1.generic_call, libc.1.trampoline].map(|offset| Some(libc.0 + offset?));
        let sites = Sites { calls, generic, trampoline };
        let clocks = self.hooks_in(pid, &maps);
        let free = |(base, library): (u64, Library)| {
            let start = base + library.padding.start;
            let taken =
                clocks.as_ref().filter(|hooks| hooks.area == start).map_or(0, |hooks| thunks::BYTES + Table::bytes(hooks.accounts()));
            start + taken as u64..base + library.padding.end
        };
        Some((sites, [Some(libc), self.mapped(pid, &maps, LOADER)].into_iter().flatten().map(free).collect()))
    }

    fn hooks_in(&mut self, pid: i32, maps: &str) -> Option<Hooks> {
        let libc = self.mapped(pid, maps, LIBC)?;
        let functions = libc.1.functions.clone()?.map(|function| Function { address: libc.0 + function.address, ..function });
        let in_padding = |(base, library): (u64, Library)| {
            let area_bytes = library.padding.end.saturating_sub(library.padding.start) as usize;
            Hooks { area: base + library.padding.start, area_bytes, functions: functions.clone() }
        };
        // The choice depends on the files and their places only, so it is the same on every node.
        let choices = [Some(libc), self.mapped(pid, maps, LOADER)].into_iter().flatten().map(in_padding);
        choices.filter(|hooks| hooks.patch().is_some()).max_by_key(|hooks| hooks.area_bytes)
    }

    /// The library with this name, and the address at which it is loaded.
    fn mapped(&mut self, pid: i32, maps: &str, name: &str) -> Option<(u64, Library)> {
        let mappings: Vec<_> = maps.lines().filter(|line| line.ends_with(name)).filter_map(MapEntry::parse).collect();
        // The loader puts the code right behind the headers. A program may also map the file as data.
        let headers = mappings.windows(2).rfind(|pair| pair[0].offset() == Some(0) && pair[1].permissions == "r-xp")?[0];
        let library = self.0.entry((headers.device()?, headers.inode()?)).or_insert_with(|| Library::read(&headers.link(pid)));
        Some((headers.addresses()?.start, library.clone()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hooks(area: u64) -> Hooks {
        let load = Function::at(0, 0x1000, &[0x48, 0x8b, 0x05, 0x10, 0, 0, 0, 0x48, 0x8b, 0x80, 0xe0, 2, 0, 0, 0x90]).unwrap();
        let call = Function::at(1, 0x2000, &[&ENDBR64[..], &[MOV_EAX, 98, 0, 0, 0], &SYSCALL, &TEST_RESULT].concat()).unwrap();
        Hooks { area, area_bytes: 1024, functions: [load, call.clone(), call] }
    }

    #[test]
    fn exits_do_what_the_replaced_instructions_did() {
        let patch = hooks(0x3000).patch().unwrap();
        // Continues at 0x100e, behind both loads.
        assert_eq!(patch.code[..12], [0x48, 0x8b, 0x80, 0xe0, 2, 0, 0, JMP, 0x02, 0xe0, 0xff, 0xff]);
        // Continues at 0x2011, behind the test.
        assert_eq!(patch.code[16..27], [0x48, 0x3d, 0x00, 0xf0, 0xff, 0xff, JMP, 0xf6, 0xef, 0xff, 0xff]);
        assert_eq!(patch.jumps[0], [JMP, 0x34, 0x20, 0, 0]);
    }

    #[test]
    fn nothing_is_patched_that_is_not_understood() {
        for index in 0..FUNCTIONS.len() {
            assert!(Function::at(index, 0, &[0x55, 0x48, 0x89, 0xe5, 0x53, 0x90, 0x90]).is_none(), "another prologue");
            assert!(Function::at(index, 0, &LOAD_TABLE).is_none(), "cut off");
        }
        assert!(hooks(1 << 40).patch().is_none(), "out of reach");
        assert!(Hooks { area_bytes: thunks::BYTES, ..hooks(0x3000) }.patch().is_none(), "no room for credits");
        assert!(Library::read("/proc/self/status").is_none());
    }
}
