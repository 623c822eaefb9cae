//! Runs a seccomp program as the kernel does, for tests.

use super::{ALLOW, AND, HOLD, IF_ABOVE, IF_ANY_BIT, IF_AT_LEAST, IF_EQUAL, JUMP, LOAD, RETURN};

/// Whether the program holds a call from `address`, all of whose arguments have the value `argument`.
pub(super) fn holds(program: &[u8], arch: u32, number: u32, address: u64, argument: u32) -> bool {
    holds_with(program, arch, number, address, [u64::from(argument) * 0x1_0000_0001; 6])
}

/// The same with each argument given.
pub(super) fn holds_with(program: &[u8], arch: u32, number: u32, address: u64, arguments: [u64; 6]) -> bool {
    let halves = std::iter::once(address).chain(arguments).flat_map(|word| [word as u32, (word >> 32) as u32]);
    let data: Vec<u32> = [number, arch].into_iter().chain(halves).collect();
    let (mut next, mut value) = (0, 0);
    loop {
        let [low, high, yes, no, constant @ ..]: [u8; 8] = program[next * 8..][..8].try_into().unwrap();
        let constant = u32::from_ne_bytes(constant);
        let skip = |holds| usize::from(if holds { yes } else { no });
        next += 1;
        match u16::from_ne_bytes([low, high]) {
            LOAD => value = data[constant as usize / 4],
            JUMP => next += constant as usize,
            AND => value &= constant,
            IF_EQUAL => next += skip(value == constant),
            IF_ABOVE => next += skip(value > constant),
            IF_AT_LEAST => next += skip(value >= constant),
            IF_ANY_BIT => next += skip(value & constant != 0),
            RETURN if [ALLOW.3, HOLD.3].contains(&constant) => return constant == HOLD.3,
            code => panic!("instruction {code:#x} with {constant:#x}"),
        }
    }
}
