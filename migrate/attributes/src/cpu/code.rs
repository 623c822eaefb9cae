//! What the machine code in a file needs of the CPU.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::{ControlFlow, Range};
use std::os::unix::fs::{FileExt, MetadataExt};

use antidote::Mutex;
use iced_x86::{CpuidFeature, Decoder, DecoderOptions, Instruction, Mnemonic};
use memchr::memmem;
use mosix_model::Features;
use mosix_sys::procfs;
use object::read::elf::ElfFile64;
use object::{LittleEndian, Object as _, ObjectSection as _, ObjectSymbol as _, ReadCache, SectionKind, elf};

use crate::patch::LOADER;

/// These choose among their variants by the loader's list of active features.
const GLIBC: [&str; 4] = [LOADER, "/libc.so.6", "/libm.so.6", "/libmvec.so.1"];
/// These execute CPUID, but neither generate nor load code by its result.
const GCC: [&str; 2] = [LIBGCC, "/libstdc++.so"];
/// Part of the path of GCC's runtime library.
pub const LIBGCC: &str = "/libgcc_s.so";
pub(super) const MAX_INSTRUCTION_BYTES: usize = 15;
pub(super) const PIECE_BYTES: u64 = 1 << 20;
/// Maximum number of files in a [`Cache`].
const MAX_CACHED: usize = 4096;

/// Results by the version of a file.
pub(super) struct Cache<T>(Mutex<BTreeMap<Version, T>>);

/// Device, inode and time of the last change.
type Version = (u64, u64, i64, i64);

impl<T: Clone> Cache<T> {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    pub(super) fn get(&self, code: &Code, read: impl FnOnce(&File) -> io::Result<T>) -> io::Result<T> {
        let version = code.version()?;
        if let Some(known) = self.0.lock().get(&version) {
            return Ok(known.clone());
        }
        Ok(self.insert(version, read(&mosix_sys::user::open_link(code.pid, &code.link)?)?))
    }

    /// Takes a result that another node has read.
    pub(super) fn put(&self, code: &Code, value: T) {
        drop(code.version().map(|version| self.insert(version, value)));
    }

    fn insert(&self, version: Version, value: T) -> T {
        let mut all = self.0.lock();
        if all.len() >= MAX_CACHED {
            all.clear();
        }
        all.entry(version).or_insert(value).clone()
    }
}

/// A program or library of a process.
#[derive(Debug)]
pub struct Code {
    pid: i32,
    /// Below `/proc/PID`.
    link: String,
    name: String,
}

impl Code {
    /// The files that a process has mapped as executable.
    #[must_use]
    pub fn mapped(pid: i32) -> Vec<Self> {
        let maps = procfs::text(pid, "maps").unwrap_or_default();
        procfs::maps(&maps)
            .filter(|entry| entry.permissions.contains('x') && entry.inode() != Some(0))
            .map(|entry| Self::of(pid, &entry))
            .collect()
    }

    pub(super) fn of(pid: i32, entry: &procfs::MapEntry<'_>) -> Self {
        Self { pid, link: procfs::map_file(entry.range), name: entry.name.to_owned() }
    }

    /// The file behind a link such as `exe`.
    #[must_use]
    pub fn behind(pid: i32, link: String) -> Option<Self> {
        Some(Self { pid, name: std::fs::read_link(format!("/proc/{pid}/{link}")).ok()?.display().to_string(), link })
    }

    /// Its path.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its process.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    pub(super) fn is_loader(&self) -> bool {
        self.name.contains(LOADER)
    }

    pub(super) fn is_glibc(&self) -> bool {
        self.is_among(&GLIBC)
    }

    /// Whether it is a library of glibc or GCC.
    pub(super) fn is_runtime(&self) -> bool {
        self.is_glibc() || self.is_among(&GCC)
    }

    fn version(&self) -> io::Result<Version> {
        let found = std::fs::metadata(format!("/proc/{}/{}", self.pid, self.link))?;
        if found.is_file() {
            Ok((found.dev(), found.ino(), found.ctime(), found.ctime_nsec()))
        } else {
            Err(io::ErrorKind::InvalidInput.into())
        }
    }

    fn is_among(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.name.contains(name))
    }

    /// Whether it asks the CPU for its features.
    pub(super) fn asks_cpu(&self) -> io::Result<bool> {
        static KNOWN: Cache<bool> = Cache::new();
        let search = |piece: &[u8], length| if asks_cpu(piece) { ControlFlow::Break(()) } else { ControlFlow::Continue(length) };
        Ok(!self.is_runtime() && KNOWN.get(self, |file| scan(file, false, search))?)
    }

    /// The features of the instructions in it. Data among the code can only add some. Of glibc, only the functions without variants count.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn instructions(&self) -> io::Result<Features> {
        static KNOWN: Cache<Features> = Cache::new();
        KNOWN.get(self, |file| {
            let mut used = [false; 256];
            scan(file, self.is_glibc(), |piece, length| ControlFlow::Continue(decode(piece, length, &mut used)))?;
            // Each Rust program maps this library. Its one XGETBV follows a CPUID that allows it, and a move to a CPU without XSAVE
            // is repeated if a thread is in between.
            used[usize::from(CpuidFeature::XSAVE as u8)] &= !self.is_among(&[LIBGCC]);
            Ok(features_of(&used))
        })
    }
}

/// Passes the code to `take` in pieces, each with the length in which instructions may begin. `take` returns where the next piece begins. True if
/// it breaks.
fn scan(file: &File, only_exported: bool, mut take: impl FnMut(&[u8], usize) -> ControlFlow<(), usize>) -> io::Result<bool> {
    let mut piece = Vec::new();
    for Range { mut start, end } in code_ranges(file, only_exported)? {
        while start < end {
            piece.resize((end - start).min(PIECE_BYTES + MAX_INSTRUCTION_BYTES as u64) as usize, 0);
            file.read_exact_at(&mut piece, start)?;
            let ControlFlow::Continue(length) = take(&piece, piece.len().min(PIECE_BYTES as usize)) else { return Ok(true) };
            start += length as u64;
        }
    }
    Ok(false)
}

/// Without sections, the whole file may be code.
pub(super) fn code_ranges(file: &File, only_exported: bool) -> io::Result<Vec<Range<u64>>> {
    let whole = 0..file.metadata()?.len();
    Ok(code_in(file, only_exported).filter(|all| !all.is_empty()).unwrap_or_else(|| Vec::from([whole])))
}

/// The offsets of the executable sections, or of the exported functions in them.
fn code_in(file: &File, only_exported: bool) -> Option<Vec<Range<u64>>> {
    let data = ReadCache::new(file);
    let program = ElfFile64::<LittleEndian, _>::parse(&data).ok()?;
    let range = |(start, bytes): (u64, u64)| Some(start..start.checked_add(bytes)?);
    if !only_exported {
        return program
            .sections()
            .filter(|section| section.kind() == SectionKind::Text)
            .map(|section| range(section.file_range()?))
            .collect();
    }
    let functions = program.dynamic_symbols().filter(|symbol| symbol.elf_symbol().st_type() == elf::STT_FUNC).filter_map(|symbol| {
        let section = program.section_by_index(symbol.section_index()?).ok()?;
        range((section.file_range()?.0.checked_add(symbol.address().checked_sub(section.address())?)?, symbol.size()))
    });
    Some(functions.collect())
}

/// Whether machine code has CPUID or XGETBV. Their bytes also occur inside other instructions.
fn asks_cpu(code: &[u8]) -> bool {
    memmem::find_iter(code, &[0x0f, 0xa2]).chain(memmem::find_iter(code, &[0x0f, 0x01, 0xd0])).any(|at| may_begin_instruction(code, at))
}

/// Decodes from so many consecutive offsets before `at` that one must begin an instruction. The others soon fall into step with it.
fn may_begin_instruction(code: &[u8], at: usize) -> bool {
    const RUN_UP_BYTES: usize = 128;
    let mut starts = (at.saturating_sub(RUN_UP_BYTES)..=at).take(MAX_INSTRUCTION_BYTES);
    starts.any(|start| start + decode(&code[start..], at - start, &mut [false; 256]) == at)
}

/// Marks the features of the instructions that begin in the first `length` bytes, and returns their end.
fn decode(code: &[u8], length: usize, used: &mut [bool; 256]) -> usize {
    let (mut decoder, mut instruction) = (Decoder::new(64, code, DecoderOptions::NONE), Instruction::default());
    while decoder.position() < length {
        decoder.decode_out(&mut instruction);
        // Compilers use this one everywhere, because older CPUs execute it as BSF.
        if instruction.mnemonic() != Mnemonic::Tzcnt {
            instruction.cpuid_features().iter().for_each(|feature| used[usize::from(*feature as u8)] = true);
        }
    }
    decoder.position()
}

fn features_of(used: &[bool; 256]) -> Features {
    let flag = |feature| match feature {
        CpuidFeature::SSE3 => "pni".to_owned(),
        CpuidFeature::CMPXCHG16B => "cx16".to_owned(),
        CpuidFeature::LZCNT => "abm".to_owned(),
        CpuidFeature::SHA => "sha_ni".to_owned(),
        CpuidFeature::AVX512_IFMA => "avx512ifma".to_owned(),
        CpuidFeature::AVX512_VBMI => "avx512vbmi".to_owned(),
        other => format!("{other:?}").to_lowercase(),
    };
    let flags: Vec<String> = CpuidFeature::values().filter(|feature| used[usize::from(*feature as u8)]).map(flag).collect();
    Features::of_flags(flags.iter().map(String::as_str))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_instructions_count() {
        let asks = |code: &[u8]| asks_cpu(&[&[0x90; 200], code].concat());
        assert!(asks(&[0xb8, 7, 0, 0, 0, 0x31, 0xc9, 0x0f, 0xa2, 0xc3]) && asks(&[0x31, 0xc9, 0x0f, 0x01, 0xd0]));
        assert!(!asks(&[0xe8, 0x0f, 0xa2, 0, 0]), "part of an address");
        assert!(!asks(&[0x83, 0xe0, 0x0f, 0x01, 0xd0]), "AND and ADD");
    }

    #[test]
    fn instructions_have_their_flags() {
        let (vpaddd, tzcnt, lzcnt) = ([0xc5, 0xfd, 0xfe, 0xc1], [0xf3, 0x0f, 0xbc, 0xc0], [0xf3, 0x0f, 0xbd, 0xc0]);
        let mut used = [false; 256];
        assert_eq!(decode(&[vpaddd, tzcnt, lzcnt].concat(), 9, &mut used), 12);
        assert_eq!(features_of(&used).to_string(), "avx2, abm");
    }

    #[test]
    fn libgcc_needs_no_xsave() {
        let libgcc = Code::mapped(std::process::id().cast_signed()).into_iter().find(|code| code.is_among(&[LIBGCC])).unwrap();
        if !rustix::process::geteuid().is_root() {
            return println!("skipped: needs root");
        }
        assert!(!libgcc.instructions().unwrap().flags().any(|flag| flag == "xsave"));
    }

    /// Each CPU since 2006 has LAHF, and the other three need a system call or a CPUID first.
    #[test]
    fn the_decoder_knows_all_other_flags() {
        let unknown = features_of(&[true; 256]).lacks(Features::of_bits(u64::MAX));
        assert_eq!(unknown.flags().collect::<Vec<_>>(), ["lahf_lm", "xgetbv1", "ospke", "user_shstk"]);
    }
}
