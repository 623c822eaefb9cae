//! For which machine a program was made. Others than 64-bit ones for x86-64 can run here, too, but home has no stand-in for such a process.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Bytes of an ELF header up to the machine's number.
const HEAD_BYTES: usize = 20;

/// Whether a program is for another machine, or for 32-bit addresses. What may not be read is taken for one of ours.
pub(super) fn is_foreign(program: &Path) -> bool {
    let mut head = [0; HEAD_BYTES];
    let is_read = File::open(program).and_then(|mut file| file.read_exact(&mut head));
    is_read.is_ok() && (head[libc::EI_CLASS] != libc::ELFCLASS64 || head[HEAD_BYTES - 2..] != libc::EM_X86_64.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_for_other_machines_are_known_by_their_header() {
        let ours = std::fs::read("/proc/self/exe").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("program");
        let changed = |at: usize, byte: u8| {
            let mut program = ours[..64].to_vec();
            program[at] = byte;
            std::fs::write(&path, program).unwrap();
            is_foreign(&path)
        };
        assert!(!changed(libc::EI_CLASS, libc::ELFCLASS64));
        assert!(changed(libc::EI_CLASS, libc::ELFCLASS32));
        assert!(changed(18, 183), "one for ARM");
        assert!(!is_foreign(&dir.path().join("none")));
    }
}
