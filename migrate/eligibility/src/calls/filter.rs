//! The seccomp programs of guests (classic BPF, see seccomp(2)).
//!
//! The kernel skips a filter for calls that it always allows, so only the few calls with a condition pay for running it.

mod direct_stat;

use super::{COMPAT_RECALLS, Class, TABLE, Test};

pub use direct_stat::{STAT_CALLS, away_with_stat_calls};

/// `AUDIT_ARCH_X86_64`.
pub const NATIVE_ARCH: u32 = 0xc000_003e;

/// Offsets in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;
const ARGUMENTS: u32 = 16;

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const IF_EQUAL: u16 = 0x15;
const IF_ABOVE: u16 = 0x25;
const IF_AT_LEAST: u16 = 0x35;
const IF_ANY_BIT: u16 = 0x45;
const RETURN: u16 = 0x06;

/// `struct sock_filter`: operation, instructions to skip if true and if false, constant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Instruction(u16, u8, u8, u32);

const ALLOW: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_ALLOW);
const HOLD: Instruction = Instruction(RETURN, 0, 0, libc::SECCOMP_RET_USER_NOTIF);
/// Ends each of our programs, and is never reached. Its constant is "MOSX".
const SIGNATURE: Instruction = Instruction(RETURN, 0, 0, 0x4d4f_5358);

/// The program of a guest on another node than its home: holds each call that may be a recall.
#[must_use]
pub fn away() -> Vec<u8> {
    let mut compat = vec![Instruction(LOAD, 0, 0, NUMBER)];
    compat.extend(COMPAT_RECALLS.iter().flat_map(|range| within(*range, HOLD)));
    compat.push(ALLOW);
    let mut program = by_architecture(compat);
    for call in TABLE {
        if let Class::RecallIf(condition) = call.class {
            program.extend(for_call(call.number, condition.held));
        }
    }
    program.extend(allowed_ranges().into_iter().flat_map(|range| within(range, ALLOW)));
    program.push(HOLD);
    encode(program)
}

/// The program of a guest that is at home in a network namespace of its own: holds the calls that may name abstract Unix sockets, those that may
/// accept a connection that has come with the guest, and listen(2).
#[must_use]
pub fn at_home() -> Vec<u8> {
    let mut program = by_architecture(vec![ALLOW]);
    let held = [libc::SYS_connect, libc::SYS_bind, libc::SYS_listen, libc::SYS_accept, libc::SYS_accept4];
    program.extend(held.into_iter().flat_map(|number| for_call(number as u32, Test::Any)));
    program.push(ALLOW);
    encode(program)
}

/// Whether this program is one of ours, of whichever version.
#[must_use]
pub fn is_ours(program: &[u8]) -> bool {
    program.ends_with(&encode(Vec::new()))
}

/// Runs `compat` for calls of 32-bit code. Native calls continue behind it, with their number loaded.
fn by_architecture(compat: Vec<Instruction>) -> Vec<Instruction> {
    let head = [Instruction(LOAD, 0, 0, ARCH), Instruction(IF_EQUAL, compat.len() as u8, 0, NATIVE_ARCH)];
    [&head[..], &compat, &[Instruction(LOAD, 0, 0, NUMBER)]].concat()
}

fn within((first, last): (u32, u32), action: Instruction) -> [Instruction; 3] {
    [Instruction(IF_AT_LEAST, 0, 2, first), Instruction(IF_ABOVE, 1, 0, last), action]
}

/// Holds the call with this number if the test is true, and else allows it.
fn for_call(number: u32, test: Test) -> Vec<Instruction> {
    let load = |index: usize| Instruction(LOAD, 0, 0, ARGUMENTS + 8 * index as u32);
    let mut body = match test {
        Test::Any => vec![HOLD],
        Test::Is(index, values) => {
            let compare = values.iter().flat_map(|value| [Instruction(IF_EQUAL, 0, 1, *value), HOLD]);
            std::iter::once(load(index)).chain(compare).collect()
        }
        Test::IsNot(index, value) => vec![load(index), Instruction(IF_EQUAL, 1, 0, value), HOLD],
        Test::HasBit(index, bits) => vec![load(index), Instruction(IF_ANY_BIT, 0, 1, bits), HOLD],
        Test::Masked(index, mask, value) => vec![load(index), Instruction(AND, 0, 0, mask), Instruction(IF_EQUAL, 0, 1, value), HOLD],
    };
    body.push(ALLOW);
    body.insert(0, Instruction(IF_EQUAL, 0, body.len() as u8, number));
    body
}

/// Runs of numbers that are allowed. Calls with a condition may lie within them, as the program has dealt with these before.
fn allowed_ranges() -> Vec<(u32, u32)> {
    let allowed = TABLE.iter().filter(|call| !matches!(call.class, Class::Recall | Class::RecallForGood));
    let mut numbers: Vec<u32> = allowed.map(|call| call.number).collect();
    numbers.sort_unstable();
    numbers.chunk_by(|one, next| one + 1 == *next).filter_map(|run| Some((*run.first()?, *run.last()?))).collect()
}

fn encode(program: Vec<Instruction>) -> Vec<u8> {
    let bytes = |Instruction(code, yes, no, constant)| [&u16::to_ne_bytes(code)[..], &[yes, no], &u32::to_ne_bytes(constant)].concat();
    program.into_iter().chain([SIGNATURE]).flat_map(bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::calls::{Decision, decide};

    /// Interprets a program as the kernel does.
    fn is_held(program: &[u8], arch: u32, number: u32, argument: u32) -> bool {
        let (mut next, mut value) = (0, 0);
        loop {
            let [low, high, yes, no, constant @ ..]: [u8; 8] = program[next * 8..][..8].try_into().unwrap();
            let constant = u32::from_ne_bytes(constant);
            let skip = |holds| usize::from(if holds { yes } else { no });
            next += 1;
            match u16::from_ne_bytes([low, high]) {
                LOAD => value = [(NUMBER, number), (ARCH, arch)].iter().find(|(at, _)| *at == constant).map_or(argument, |found| found.1),
                AND => value &= constant,
                IF_EQUAL => next += skip(value == constant),
                IF_ABOVE => next += skip(value > constant),
                IF_AT_LEAST => next += skip(value >= constant),
                IF_ANY_BIT => next += skip(value & constant != 0),
                _ => return constant != libc::SECCOMP_RET_ALLOW,
            }
        }
    }

    #[test]
    fn the_program_holds_exactly_what_the_table_does_not_let_run() {
        let program = away();
        let x32 = 0x4000_0000;
        for number in (0..600).chain([x32, x32 + 1, u32::MAX]) {
            for argument in [0, 1, 2, 3, 8, 21, 0x21, 59, 0x80, 1024, 1026, 0x1000_0000, u32::MAX] {
                let runs = decide(number, &[argument.into(); 6], false) == Decision::Run;
                assert_eq!(is_held(&program, NATIVE_ARCH, number, argument), !runs, "call {number} with {argument:#x}");
            }
        }
    }

    #[test]
    fn calls_of_32_bit_code_have_their_own_numbers() {
        const I386: u32 = 0x4000_0003;
        let (ipc, pause) = (117, 29);
        assert_eq!([ipc, pause].map(|number| is_held(&away(), I386, number, 0)), [true, false]);
    }

    #[test]
    fn at_home_only_calls_that_make_connections_are_held() {
        let held: Vec<i64> = (0..600).filter(|number| is_held(&at_home(), NATIVE_ARCH, *number, 1)).map(i64::from).collect();
        assert_eq!(held, [libc::SYS_connect, libc::SYS_accept, libc::SYS_bind, libc::SYS_listen, libc::SYS_accept4]);
        assert!(is_ours(&at_home()) && is_ours(&away()) && !is_ours(&away()[..64]));
    }
}
