//! Connects glibc's syscall(3), by which libuv and others call statx(2), to the [`thunk`](super::thunk).
//!
//! A jump replaces the instruction that loads the last argument. Its stub lies behind the thunk's area, where older versions do not look.

use std::ops::Range;

use super::thunk::{AREA_BYTES, call_thunk};
use crate::patch::jump;

pub(crate) const FUNCTION: &str = "syscall";
pub(super) const STUB_BYTES: usize = 64;
/// `mov r9, [rsp + 8]` and `syscall`.
pub(crate) const INSTRUCTIONS: [u8; 7] = [0x4c, 0x8b, 0x4c, 0x24, 0x08, 0x0f, 0x05];
const LOAD_BYTES: usize = 5;

/// Each jump leads behind the next `jmp rel32`. A system call changes `rcx` and the flags, too.
#[rustfmt::skip]
const IF_STAT: [u8; 22] = [
    0x3d, 0x4c, 0x01, 0, 0, 0x74, 20, // cmp eax, statx; je
    0x3d, 0x06, 0x01, 0, 0, 0x74, 13, // cmp eax, newfstatat; je
    0x8d, 0x48, 0xfc, 0x83, 0xf9, 2, 0x76, 5, // lea ecx, [rax - stat]; cmp ecx, lstat - stat; jbe
];

/// The place of the stub.
pub(super) fn stub_behind(area: u64) -> Range<u64> {
    area + AREA_BYTES as u64..area + (AREA_BYTES + STUB_BYTES) as u64
}

/// The stub for the instructions at `address`, and the jump to it. `None`: out of reach.
pub(super) fn patch(address: u64, area: u64) -> Option<(Vec<u8>, Vec<u8>)> {
    let stub = stub_behind(area).start;
    let mut code = [&INSTRUCTIONS[..LOAD_BYTES], &IF_STAT].concat();
    code.extend(jump(stub + code.len() as u64, address.checked_add(LOAD_BYTES as u64)?)?);
    code.extend(call_thunk(stub + code.len() as u64, area, address.checked_add(INSTRUCTIONS.len() as u64)?)?);
    code.resize(STUB_BYTES, 0);
    Some((code, jump(address, stub)?))
}
