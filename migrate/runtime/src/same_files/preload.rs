//! Reads the parts of a program or library that its restore needs, while the process still runs at the source.
//!
//! CRIU compares the headers, and the kernel reads each page of the file over which CRIU puts a changed one. For a served file, each of these
//! would be a round trip during the downtime, and would read a megabyte around it.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{LittleEndian, ReadCache, elf};
use rustix::fs::{Advice, fadvise};

/// Maximum number of bytes that are read of one segment. Its relocated data comes first.
const MAX_BYTES: u64 = 4 << 20;

/// `None` if the file is no program, or cannot be read.
pub(super) fn read(path: &Path) -> Option<()> {
    // The name may lead to a FIFO or a terminal by now.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path).ok()?;
    fadvise(&file, 0, None, Advice::Random).ok()?;
    let data = &ReadCache::new(&file);
    let header = elf::FileHeader64::<LittleEndian>::parse(data).ok().filter(|header| header.e_phnum.get(LittleEndian) < elf::PN_XNUM)?;
    let is_needed = |segment: &&elf::ProgramHeader64<_>| match segment.p_type(LittleEndian) {
        elf::PT_LOAD => segment.p_flags(LittleEndian) & elf::PF_W != 0,
        kind => kind == elf::PT_NOTE,
    };
    header.program_headers(LittleEndian, data).ok()?.iter().filter(is_needed).try_for_each(|segment| {
        let (offset, bytes) = segment.file_range(LittleEndian);
        file.read_exact_at(&mut vec![0; bytes.min(MAX_BYTES) as usize], offset).ok()
    })
}
