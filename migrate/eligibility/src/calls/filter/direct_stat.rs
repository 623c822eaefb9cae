//! Holds the calls of the `stat` family that do not come from glibc. Nothing corrects their device and inode numbers
//! (`mosix_attributes::file_identity`). The same holds for statfs(2), and for lookups, whose path nothing checks (`mosix_attributes::kernel_paths`).

use std::ops::Range;

use super::{ALLOW, ARCH, HOLD, IF_EQUAL, Instruction, JUMP, LOAD, NATIVE_ARCH, NUMBER, away, encode, within};

/// The calls that return device and inode numbers.
pub const STAT_CALLS: [i64; 5] = [libc::SYS_stat, libc::SYS_fstat, libc::SYS_lstat, libc::SYS_newfstatat, libc::SYS_statx];
/// The calls that describe a file system.
pub const STATFS_CALLS: &[i64] = &[libc::SYS_statfs, libc::SYS_fstatfs];
/// Further calls with a path, which may be in `/proc` or `/sys`.
pub const LOOKUP_CALLS: &[i64] = &[
    libc::SYS_openat,
    libc::SYS_readlinkat,
    libc::SYS_faccessat,
    libc::SYS_faccessat2,
    libc::SYS_open,
    libc::SYS_readlink,
    libc::SYS_access,
];

/// Offsets of the halves of `instruction_pointer` in `struct seccomp_data`.
const ADDRESS_LOW: u32 = 8;
const ADDRESS_HIGH: u32 = 12;

/// Upper halves of the addresses at which the kernel loads programs and no libraries: those linked for a fixed address, and position-independent
/// ones with a loader (`ELF_ET_DYN_BASE` and up to 32 random bits of the page number). The agent starts all others
/// [again](mosix_sys::held::execute_again) in the range between these. The ranges also cover programs that are started later.
const PROGRAMS: [(u32, u32); 3] = [(0, 0), (0x2aaa, 0x3aab), (0x5555, 0x6555)];
/// Maximum number of further ranges. With more, all these calls are held.
const MAX_RANGES: usize = 256;

/// [`away`], which also holds the [`STAT_CALLS`], [`STATFS_CALLS`] and [`LOOKUP_CALLS`] that a program makes itself, or that come from `code`.
#[must_use]
pub fn away_with_stat_calls(code: &[Range<u64>]) -> Vec<u8> {
    let mut body = vec![Instruction(LOAD, 0, 0, ADDRESS_HIGH)];
    body.extend(PROGRAMS.into_iter().flat_map(|range| within(range, HOLD)));
    let pieces: Vec<_> = code.iter().flat_map(pieces).take(MAX_RANGES + 1).collect();
    for (high, low) in &pieces {
        body.extend([Instruction(LOAD, 0, 0, ADDRESS_HIGH), Instruction(IF_EQUAL, 0, 4, *high), Instruction(LOAD, 0, 0, ADDRESS_LOW)]);
        body.extend(within(*low, HOLD));
    }
    body.push(if pieces.len() > MAX_RANGES { HOLD } else { ALLOW });
    let body = encode(body);

    let calls = [&STAT_CALLS[..], STATFS_CALLS, LOOKUP_CALLS].concat();
    let count = calls.len() as u8;
    let mut head = vec![Instruction(LOAD, 0, 0, ARCH), Instruction(IF_EQUAL, 0, count + 1, NATIVE_ARCH), Instruction(LOAD, 0, 0, NUMBER)];
    // Over the remaining comparisons, the skip, and the signature with which `encode` ends the head.
    head.extend((0..count).zip(calls).map(|(index, number)| Instruction(IF_EQUAL, count - index + 1, 0, number as u32)));
    head.push(Instruction(JUMP, 0, 0, 1 + (body.len() / size_of::<libc::sock_filter>()) as u32));
    [encode(head), body, away()].concat()
}

/// Whether [`away_with_stat_calls`] holds the calls from this address in every program.
#[must_use]
pub fn is_program_address(address: u64) -> bool {
    PROGRAMS.iter().any(|(from, to)| (*from..=*to).contains(&((address >> 32) as u32)))
}

/// A range, cut where the upper half of its addresses changes: that half, with the first and last lower one. Its end is included, because the
/// kernel reports the address behind the instruction.
fn pieces(range: &Range<u64>) -> impl Iterator<Item = (u32, (u32, u32))> {
    super::halves(range.start, range.end).filter(|(high, _)| !is_program_address(u64::from(*high) << 32))
}

#[cfg(test)]
mod tests {
    use super::super::{interpreter, is_ours};
    use super::*;

    fn is_held(program: &[u8], number: i64, address: u64) -> bool {
        interpreter::holds(program, NATIVE_ARCH, number as u32, address, 0)
    }

    #[test]
    fn stat_calls_are_held_by_their_addresses() {
        let program = away_with_stat_calls(&[0x40_0000..0x50_0000, 0x7f00_ffff_0000..0x7f01_0000_1000]);
        let held = [0x40_1000, 0x90_0000, 0x5555_5555_5000, 0x64ff_0000_0000, 0x7f00_ffff_0002, 0x7f01_0000_1000];
        for address in held.into_iter().chain([0x1555_0000_0000, 0x7f00_fffe_0000, 0x7f01_0000_1002, 0x7f02_0000_0000]) {
            assert_eq!(STAT_CALLS.map(|number| is_held(&program, number, address)), [held.contains(&address); 5], "{address:#x}");
            assert_eq!([libc::SYS_read, libc::SYS_shmget].map(|number| is_held(&program, number, address)), [false, true]);
        }
        assert!(is_ours(&program));
    }

    #[test]
    fn with_too_many_ranges_all_stat_calls_are_held() {
        let code: Vec<_> = (0..2000).map(|index| 0x7f00_0000_0000 + (index << 16)..0x7f00_0000_1000 + (index << 16)).collect();
        let program = away_with_stat_calls(&code);
        assert!(program.len() / 8 <= libc::BPF_MAXINSNS as usize && is_held(&program, libc::SYS_statx, 0x7fff_0000_0000));
    }
}
