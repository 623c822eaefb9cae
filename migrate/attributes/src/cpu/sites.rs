//! Finds the CPUID instructions in a file. A wrong place would be overwritten, so the bytes around each candidate are decoded.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use iced_x86::{Decoder, DecoderError, DecoderOptions, Instruction, Mnemonic};
use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::code::{MAX_INSTRUCTION_BYTES, PIECE_BYTES, code_ranges};

pub(super) const CPUID: [u8; 2] = [0x0f, 0xa2];
/// `int 0x80`.
pub(super) const BREAKPOINT: [u8; 2] = [0xcd, 0x80];
/// Random bytes are valid code for this long in about one of 5,000 cases.
const WINDOW_BYTES: usize = 128;
/// Decoders that start at different offsets can stay out of step in repetitive code.
const RUN_UPS: [usize; 3] = [WINDOW_BYTES, 8 * WINDOW_BYTES, 64 * WINDOW_BYTES];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sites {
    /// The offsets of the CPUID instructions.
    pub(super) offsets: Vec<u64>,
    /// The file may have further ones, or it uses the [`BREAKPOINT`] itself.
    pub(super) is_doubtful: bool,
}

impl Sites {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let (mut sites, mut magic) = (Self::default(), [0; 5]);
        // A 32-bit program never moves.
        if file.read_exact_at(&mut magic, 0).is_ok() && magic == *b"\x7fELF\x01" {
            return Ok(sites);
        }
        let (margin, mut piece) = (RUN_UPS[RUN_UPS.len() - 1] as u64, Vec::new());
        for Range { start, end } in code_ranges(file, false)? {
            for first in (start..end).step_by(PIECE_BYTES as usize) {
                let from = first.saturating_sub(margin).max(start);
                piece.resize(((first + PIECE_BYTES + margin).min(end) - from) as usize, 0);
                file.read_exact_at(&mut piece, from)?;
                sites.add(&piece, from, first..first + PIECE_BYTES);
            }
        }
        Ok(sites)
    }

    /// Examines the candidates `within` a `piece` of code that begins at the offset `from`.
    fn add(&mut self, piece: &[u8], from: u64, within: Range<u64>) {
        let candidates = |bytes| memmem::find_iter(piece, bytes).filter(|at| within.contains(&(from + *at as u64)));
        for at in candidates(&CPUID) {
            match begins_instruction(piece, at) {
                Some(true) => self.offsets.push(from + at as u64),
                Some(false) => {}
                None => self.is_doubtful = true,
            }
        }
        self.is_doubtful |= candidates(&BREAKPOINT).any(|at| begins_instruction(piece, at) != Some(false));
    }
}

/// False for data, and for a part of another instruction. `None`: that is uncertain.
fn begins_instruction(code: &[u8], at: usize) -> Option<bool> {
    let is_code_behind = follow(code, at, code.len().min(at + WINDOW_BYTES)).is_some();
    let decided = RUN_UPS.into_iter().map(|run_up| (run_up, approach(code, at, run_up))).find(|(_, found)| *found != [true, true]);
    match (decided?, is_code_behind) {
        ((_, [true, false]), true) => Some(true),
        ((_, [false, true]), _) | ((WINDOW_BYTES, [false, false]), false) => Some(false),
        // Data ends or begins nearby.
        _ if sets_number(code, at) => Some(true),
        _ => (approach(code, at, WINDOW_BYTES / 4) == [false, true]).then_some(false),
    }
}

/// Decodes toward `at` from so many consecutive offsets that one must begin an instruction. Returns whether any arrives, and whether any
/// steps over it.
fn approach(code: &[u8], at: usize, run_up: usize) -> [bool; 2] {
    let starts = at.checked_sub(run_up).map_or(0..1, |first| first..first + MAX_INSTRUCTION_BYTES);
    let arrivals: Vec<bool> = starts.filter_map(|start| Some(follow(code, start, at)? == at)).collect();
    [true, false].map(|arrives| arrivals.contains(&arrives))
}

/// Whether one of the last instructions before `at` clears `eax`, or puts the number of a leaf there.
fn sets_number(code: &[u8], at: usize) -> bool {
    let is_it = |start: &usize| matches!(code[*start..], [0x31, 0xc0, ..] | [0xb8, _, 0, 0, 0 | 0x80 | 0xc0, ..]);
    (at.saturating_sub(MAX_INSTRUCTION_BYTES)..at).filter(is_it).any(|start| follow(code, start, at) == Some(at))
}

/// The end of the instructions that begin from `start` to before `end`. `None`: no program would contain one of them.
fn follow(code: &[u8], start: usize, end: usize) -> Option<usize> {
    let (mut decoder, mut instruction) = (Decoder::new(64, &code[start..], DecoderOptions::NONE), Instruction::default());
    while start + decoder.position() < end {
        decoder.decode_out(&mut instruction);
        let is_privileged = instruction.is_privileged() && instruction.mnemonic() != Mnemonic::Hlt;
        if decoder.last_error() == DecoderError::InvalidInstruction || is_privileged {
            return None;
        }
    }
    Some(start + decoder.position())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn sites(parts: &[&[u8]]) -> Sites {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&parts.concat()).unwrap();
        Sites::read(&file).unwrap()
    }

    const NOPS: [u8; 300] = [0x90; 300];

    #[test]
    fn only_whole_instructions_are_sites() {
        assert_eq!(sites(&[&NOPS, &CPUID, &NOPS]), Sites { offsets: vec![300], is_doubtful: false });
        assert_eq!(sites(&[&[0xb8, 1, 0, 0, 0], &CPUID, &[0xc3]]).offsets, [5]);
        assert_eq!(sites(&[&NOPS, &[0xe8], &CPUID, &BREAKPOINT, &NOPS]), Sites::default(), "an address");
        assert!(sites(&[&NOPS, &BREAKPOINT, &NOPS]).is_doubtful);
    }

    #[test]
    fn just_behind_data_a_site_needs_its_leaf() {
        const INVALID: [u8; 300] = [0x06; 300];
        assert_eq!(sites(&[&INVALID, &[0x31, 0xc0], &CPUID, &NOPS]), Sites { offsets: vec![302], is_doubtful: false });
        assert_eq!(sites(&[&INVALID, &[0x90, 0x90], &CPUID, &NOPS]), Sites { offsets: vec![], is_doubtful: true });
    }

    #[test]
    fn a_site_between_two_pieces_is_found_once() {
        for at in PIECE_BYTES - 2..=PIECE_BYTES {
            assert_eq!(sites(&[&vec![0x90; at as usize], &CPUID, &NOPS]).offsets, [at]);
        }
    }

    /// OpenSSL keeps such tables among its code.
    #[test]
    fn a_table_of_constants_has_no_sites() {
        let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
        let mut table: Vec<u8> = std::iter::successors(Some(87), next).take(1 << 20).map(|state| (state >> 56) as u8).collect();
        table.chunks_exact_mut(512).for_each(|chunk| chunk[256..258].copy_from_slice(&CPUID));
        assert_eq!(sites(&[&NOPS, &table, &NOPS]).offsets, [0_u64; 0]);
    }

    #[test]
    fn the_sites_of_the_loader_are_those_that_objdump_shows() {
        const LOADER: &str = "/lib64/ld-linux-x86-64.so.2";
        let listing = std::process::Command::new("objdump").args(["-d", LOADER]).output().unwrap().stdout;
        let address = |line: &str| u64::from_str_radix(line.trim_end().strip_suffix("cpuid")?.split_once(':')?.0.trim(), 16).ok();
        let offsets: Vec<u64> = String::from_utf8(listing).unwrap().lines().filter_map(address).collect();
        assert!(!offsets.is_empty());
        assert_eq!(Sites::read(&File::open(LOADER).unwrap()).unwrap(), Sites { offsets, is_doubtful: false });
    }
}
