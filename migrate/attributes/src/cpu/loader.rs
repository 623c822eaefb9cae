//! What glibc's loader has recorded about the CPU in a process: its `struct cpu_features`.
//!
//! The list of features is public since glibc 2.33 (`<sys/platform/x86.h>`). The other fields are found by the code that reads them.

use std::arch::x86_64::{__cpuid, __cpuid_count};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::LazyLock;

use iced_x86::{Code as Opcode, Decoder, DecoderOptions, Instruction, Mnemonic, Register};
use mosix_model::Features;
use mosix_model::baseline::OF_GLIBC;
use mosix_sys::procfs;
use object::read::elf::ElfFile64;
use object::{LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _, ReadCache};

use super::code::{Cache, Code};
use crate::patch::{LOADER, Memory, unexpected};

/// The leaves and subleaves of CPUID in the order of the list.
pub(super) const LEAVES: [(u32, u32); 4] = [(1, 0), (7, 0), (0x8000_0001, 0), (0xd, 1)];
/// The offset of the list. An entry has the four registers as the CPU has returned them, and then their active bits.
const LIST: u64 = 20;
const ENTRY_BYTES: u64 = 32;
/// The distance from `preferred`, which follows the list, to `xsave_state_size`.
const PREFERRED_TO_SIZE: u64 = 12;
/// `AVX_Fast_Unaligned_Load` in `preferred`.
const PREFERS_AVX: u32 = 1 << 9;
const MAX_CODE_BYTES: u64 = 4 << 20;

/// The features of this CPU that can be hidden after the loader has started. By then it has chosen its variant of XSAVE.
pub(super) static HIDEABLE: LazyLock<Features> = LazyLock::new(|| {
    let read = |(leaf, subleaf): (u32, u32)| (__cpuid(leaf & 1 << 31).eax >= leaf).then(|| __cpuid_count(leaf, subleaf));
    let all = LEAVES.map(|leaf| read(leaf).map_or([0; 4], |found| [found.eax, found.ebx, found.ecx, found.edx]));
    let present = OF_GLIBC.into_iter().filter(|(_, leaf, register, bit)| all[*leaf][*register] >> bit & 1 == 1);
    Features::of_flags(present.map(|(flag, ..)| flag).filter(|flag| !flag.starts_with("xsave")))
});

/// Addresses relative to the start of the file.
#[derive(Clone)]
struct Layout {
    features: Option<u64>,
    state_sizes: BTreeSet<u64>,
}

impl Layout {
    fn read(file: &File) -> Option<Self> {
        let data = ReadCache::new(file);
        let loader = ElfFile64::<LittleEndian, _>::parse(&data).ok()?;
        let text = loader.section_by_name(".text").filter(|text| text.size() <= MAX_CODE_BYTES && text.address() <= MAX_CODE_BYTES)?;
        let all: Vec<Instruction> = Decoder::with_ip(64, text.data().ok()?, text.address(), DecoderOptions::NONE).into_iter().collect();
        let relative = || all.iter().filter(|it| it.is_ip_rel_memory_operand() && it.ip_rel_memory_address() <= 2 * MAX_CODE_BYTES);
        let reserves = relative().filter(|it| it.code() == Opcode::Sub_r64_rm64 && it.op0_register() == Register::RSP);
        let state_sizes: BTreeSet<u64> = reserves.map(Instruction::ip_rel_memory_address).collect();
        if state_sizes.is_empty() && all.iter().any(|it| it.mnemonic() == Mnemonic::Xsave) {
            return None;
        }
        let getter = loader.dynamic_symbols().find(|symbol| symbol.name() == Ok("_dl_x86_get_cpu_features"));
        let load = getter.and_then(|getter| relative().find(|it| it.ip().wrapping_sub(getter.address()) < getter.size()));
        let features = load.filter(|it| it.mnemonic() == Mnemonic::Lea).map(Instruction::ip_rel_memory_address);
        Some(Self { features, state_sizes })
    }
}

/// The loader of one process.
pub(super) struct Loader {
    pid: i32,
    base: u64,
    layout: Layout,
}

impl Loader {
    /// `None`: the program is static, or has another C library.
    pub(super) fn of(pid: i32) -> io::Result<Option<Self>> {
        static KNOWN: Cache<Layout> = Cache::new();
        let maps = procfs::text(pid, "maps")?;
        // Before glibc 2.34, the usual name is a link to the second one.
        let found = procfs::maps(&maps).find(|entry| entry.name.contains(LOADER) || entry.name.contains("/ld-2."));
        let Some((entry, addresses)) = found.and_then(|entry| Some((entry, entry.addresses()?))) else { return Ok(None) };
        let layout = KNOWN.get(&Code::of(pid, &entry), |file| Layout::read(file).ok_or_else(unexpected))?;
        Ok(Some(Self { pid, base: addresses.start, layout }))
    }

    /// The addresses of the 64-bit variables that say how much stack is reserved for XSAVE.
    pub(super) fn state_sizes(&self) -> Vec<u64> {
        self.layout.state_sizes.iter().map(|offset| self.base + offset).collect()
    }

    /// Each bit that makes glibc use a feature: the flag, the address of a 32-bit word, and the mask.
    fn switches(&self) -> io::Result<Vec<(&'static str, u64, u32)>> {
        let list = self.base + self.layout.features.ok_or_else(unexpected)? + LIST;
        let ends_list =
            |end: &u64| end.checked_sub(list).is_some_and(|bytes| bytes % ENTRY_BYTES == 0 && (4..32).contains(&(bytes / ENTRY_BYTES)));
        let preferred = self.state_sizes().into_iter().map(|size| size - PREFERRED_TO_SIZE).find(ends_list).ok_or_else(unexpected)?;
        let active = |leaf: usize, register: usize| list + leaf as u64 * ENTRY_BYTES + ENTRY_BYTES / 2 + 4 * register as u64;
        let all = OF_GLIBC.into_iter().map(|(flag, leaf, register, bit)| (flag, active(leaf, register), 1 << bit));
        Ok(all.chain([("avx", preferred, PREFERS_AVX)]).collect())
    }

    /// The features that glibc may have chosen.
    pub(super) fn active(&self) -> io::Result<Features> {
        let (memory, mut flags) = (Memory::of(self.pid)?, Vec::new());
        for (flag, address, mask) in self.switches()? {
            flags.extend((word(&memory, address)? & mask != 0).then_some(flag));
        }
        // A loader that has not looked yet is going to choose by this CPU or the next.
        let kind = word(&memory, self.base + self.layout.features.ok_or_else(unexpected)?)?;
        if kind == 0 { Err(unexpected()) } else { Ok(Features::of_flags(flags)) }
    }

    pub(super) fn hide(&self, features: Features) -> io::Result<()> {
        let memory = Memory::of(self.pid)?;
        let mut switches = self.switches()?.into_iter().filter(|(flag, ..)| features.has(flag));
        switches.try_for_each(|(_, address, mask)| memory.write(address, &(word(&memory, address)? & !mask).to_ne_bytes()))
    }
}

pub(super) fn word(memory: &Memory, address: u64) -> io::Result<u32> {
    memory.read(address, size_of::<u32>())?.try_into().map(u32::from_ne_bytes).map_err(|_| unexpected())
}
