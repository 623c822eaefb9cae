//! Gives served files home's `st_blksize`, by which stdio sizes its buffers and Berkeley DB its pages.
//!
//! The file server uses that field to mark files for the [thunk](super::thunk). This extension of the thunk does the same as
//! [`block_bytes_at_home`](mosix_files::trees::identity::block_bytes_at_home).

use std::mem::offset_of;

use libc::{stat, statx};
use mosix_files::trees::identity::{MARK_SHIFT, PLAIN_BLOCK_BYTES};

/// The extension lies in the unused end of the thunk, directly before that for [pipes](super::pipes).
const BYTES: usize = 32;
/// The thunk's `cmp ecx, PLAIN_BLOCK_BYTES`, which a `call` and a `nop` replace.
const HOOK: [u8; 6] = {
    let [a, b, c, d] = PLAIN_BLOCK_BYTES.to_le_bytes();
    [0x81, 0xf9, a, b, c, d]
};

/// Adds the extension to `code`, which ends with the thunk.
pub(super) fn extended(code: &[u8]) -> Option<Vec<u8>> {
    let start = code.len().checked_sub(super::pipes::BYTES + BYTES)?;
    let hook = code[..start].windows(HOOK.len()).rposition(|bytes| bytes == HOOK)?;
    let distance = u32::try_from(start - (hook + 5)).ok()?.to_le_bytes();
    Some([&code[..hook], &[0xe8], &distance, &[0x90], &code[hook + HOOK.len()..start], &EXTENSION, &code[start + BYTES..]].concat())
}

/// From the device field to the block size.
const IN_STAT: isize = offset_of!(stat, st_blksize) as isize - offset_of!(stat, st_dev) as isize;
const IN_STATX: isize = offset_of!(statx, stx_blksize) as isize - offset_of!(statx, stx_dev_major) as isize;

// SAFETY: the assembler defines the symbol below as read-only data, and `.org` pads it to this size.
unsafe extern "C" {
    /// Never executed in this process.
    #[link_name = "mosix_stat_block_size"]
    safe static EXTENSION: [u8; BYTES];
}

std::arch::global_asm!(
    r#"
    .pushsection .rodata.mosix_stat_block_size, "a"
    .globl mosix_stat_block_size
    .hidden mosix_stat_block_size
mosix_stat_block_size:                  // r8: the device field; ecx: the mark; r9: 0 for `struct stat`, else 16; rax and rdi are free
    imul rdi, r9, {quarter}
    sar rdi, 2
    mov eax, ecx
    shr eax, {shift}
    cmp ecx, {plain}                    // the thunk needs these flags
    jne 2f
    lea eax, [rax + rax]
2:  mov [r8 + rdi + {in_stat}], eax
    ret
    .org mosix_stat_block_size + {bytes}
    .popsection
    "#,
    quarter = const (IN_STATX - IN_STAT) / 4,
    shift = const MARK_SHIFT,
    plain = const PLAIN_BLOCK_BYTES,
    in_stat = const IN_STAT,
    bytes = const BYTES,
);
