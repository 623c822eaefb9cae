//! Finds the trampoline, and room for the thunk, in a program that is linked statically with glibc.
//!
//! Other static programs are left alone. Go's handlers restart calls, and unwinders recognise musl's trampoline by its bytes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use mosix_sys::partial::CODE_BYTES;
use mosix_sys::procfs::Stat;
use object::read::elf::{ElfFile64, ProgramHeader as _};
use object::{LittleEndian, Object as _, ReadCache, elf};

use super::{AREA_BYTES, Hook, TRAMPOLINE};

/// Programs with more code are not searched.
const MAX_CODE_BYTES: u64 = 128 << 20;
const PAGE_BYTES: u64 = 4096;
/// glibc aligns the trampoline.
const ALIGNMENT: usize = 16;

/// For each program that has been read, by device, inode and change time: the distance from its trampoline to the end of its code.
#[derive(Default)]
pub(crate) struct StaticPrograms(BTreeMap<(u64, u64, i64, i64), Option<u64>>);

impl StaticPrograms {
    pub(crate) fn hook_of(&mut self, pid: i32) -> Option<Hook> {
        let path = format!("/proc/{pid}/exe");
        let key = fs::metadata(&path).map(|found| (found.dev(), found.ino(), found.ctime(), found.ctime_nsec())).ok()?;
        let distance = (*self.0.entry(key).or_insert_with(|| search(&path)))?;
        let end = Stat::read(pid).ok()?.end_code()?;
        // The code that completes partial calls ends the page.
        let area = end.checked_next_multiple_of(PAGE_BYTES)?.checked_sub((CODE_BYTES + AREA_BYTES) as u64)?;
        (area >= end).then_some(Hook { trampoline: end.checked_sub(distance)?, area })
    }
}

fn search(path: &str) -> Option<u64> {
    let data = ReadCache::new(File::open(path).ok()?);
    let program = ElfFile64::<LittleEndian, _>::parse(&data).ok()?;
    if program.section_by_name(".note.ABI-tag").is_none() || program.section_by_name(".go.buildinfo").is_some() {
        return None;
    }
    let mut segments = program.elf_program_headers().iter().filter(|header| header.p_type(LittleEndian) == elf::PT_LOAD);
    let code = segments.rfind(|header| header.p_flags(LittleEndian) & elf::PF_X != 0)?;
    if code.p_flags(LittleEndian) & elf::PF_W != 0 || code.p_filesz(LittleEndian) > MAX_CODE_BYTES {
        return None;
    }
    let bytes = code.data(LittleEndian, &data).ok()?;
    let index = bytes.chunks(ALIGNMENT).position(|chunk| chunk.starts_with(&TRAMPOLINE))?;
    Some((bytes.len() - index * ALIGNMENT) as u64)
}
