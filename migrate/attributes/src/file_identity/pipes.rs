//! Makes a served pipe look like one. FUSE can serve it only as a regular file, in which programs such as `head` and `tail` would seek.
//!
//! The server marks it by [`PIPE_BLOCKS`], and an extension of the [thunk](super::thunk) corrects the result.

use std::mem::offset_of;

use libc::{stat, statx};
use mosix_files::{PIPE_BLOCKS, is_served_pipe};
use mosix_sys::procfs;

/// The extension lies in the unused end of the thunk, directly before the table.
pub(super) const BYTES: usize = 48;
/// The thunk's `lea r11, [rip + ...]`, which a `call` and a two-byte `nop` replace. A thread may be frozen at any instruction, so no other one moves.
const HOOK: [u8; 3] = [0x4c, 0x8d, 0x1d];
/// The bits in which the second bytes of the two modes differ.
const TYPE_BITS: u8 = ((libc::S_IFREG ^ libc::S_IFIFO) >> 8) as u8;

/// Whether the process has a served pipe open. No server is asked.
pub(super) fn are_used_by(pid: i32) -> bool {
    procfs::fds(pid).unwrap_or_default().into_iter().any(|fd| is_served_pipe(format!("/proc/{pid}/fd/{fd}").as_ref()))
}

/// Adds the extension to `code`, which ends with the thunk.
pub(super) fn extended(code: &[u8]) -> Option<Vec<u8>> {
    let (hook, start) = (code.windows(HOOK.len()).rposition(|bytes| bytes == HOOK)?, code.len().checked_sub(BYTES)?);
    let distance = u32::try_from(start.checked_sub(hook + 5)?).ok()?.to_le_bytes();
    Some([&code[..hook], &[0xe8], &distance, &[0x66, 0x90], code.get(hook + 7..start)?, &EXTENSION].concat())
}

/// Does the same as the extension to a `struct stat` or `struct statx`, which has these offsets.
pub(super) fn correct(status: &mut [u8], mode_at: usize, blocks_at: usize) {
    if status[blocks_at..].starts_with(&PIPE_BLOCKS.to_le_bytes()) {
        status[blocks_at..][..8].fill(0);
        status[mode_at + 1] ^= TYPE_BITS;
    }
}

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_stat_pipes"]
    safe static EXTENSION: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_stat_pipes, "a"
    .globl mosix_stat_pipes
    .hidden mosix_stat_pipes
mosix_stat_pipes:                       // rdx: the inode field; r9: 0 for `struct stat`; rax and rdi are free
    lea rax, [rdx + {stat_blocks}]
    lea rdi, [rdx + {stat_type}]
    test r9d, r9d
    jz 2f
    lea rax, [rdx + {statx_blocks}]
    lea rdi, [rdx - {statx_type}]
2:  cmp qword ptr [rax], {mark}
    jne 3f
    and qword ptr [rax], 0
    xor byte ptr [rdi], {type_bits}
3:  lea r11, [rip + .Lpipes_table + 8]
    ret
    .org mosix_stat_pipes + {bytes}
.Lpipes_table:
    .popsection
    "#,
    stat_blocks = const offset_of!(stat, st_blocks) - offset_of!(stat, st_ino),
    stat_type = const offset_of!(stat, st_mode) + 1 - offset_of!(stat, st_ino),
    statx_blocks = const offset_of!(statx, stx_blocks) - offset_of!(statx, stx_ino),
    statx_type = const offset_of!(statx, stx_ino) - offset_of!(statx, stx_mode) - 1,
    mark = const PIPE_BLOCKS.cast_signed(),
    type_bits = const TYPE_BITS,
    bytes = const BYTES,
);
