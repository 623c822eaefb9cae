//! The registers with which a restored thread runs. CRIU has rewound the call in which it waited, and a signal handler must still end that.

use std::path::Path;

use libc::user_regs_struct;
use mosix_sys::waits::interruptible;

use super::ImageError;
use super::cores::Cores;
use super::messages::UserX86Regs;
use super::signals::blocked;

/// In the image directory: see patch 0058.
const FILE: &str = "interrupted";

/// For a thread whose memory and descriptors are complete, and which blocks the signals `blocked`.
#[must_use]
pub fn registers(tid: i32, saved: &UserX86Regs, blocked: u64) -> user_regs_struct {
    let UserX86Regs { r15, r14, r13, r12, r11, r10, r9, r8, cs, ss, fs_base, gs_base, ds, es, fs, gs, .. } = *saved;
    let UserX86Regs { bp: rbp, bx: rbx, ax: rax, cx: rcx, dx: rdx, si: rsi, di: rdi, ip: rip, flags: eflags, sp: rsp, .. } = *saved;
    let orig_rax = u64::MAX;
    #[rustfmt::skip]
    let rewound = user_regs_struct {
        r15, r14, r13, r12, rbp, rbx, r11, r10, r9, r8, rax, rcx, rdx, rsi, rdi, orig_rax, rip, cs, eflags, rsp, ss, fs_base, gs_base, ds, es, fs, gs,
    };
    if saved.orig_ax == u64::MAX { rewound } else { interruptible(tid, rewound, blocked) }
}

/// Has CRIU give these registers to threads that get no tracer. Call it at [`Stage::PostRestore`](crate::Stage::PostRestore), in their PID namespace.
///
/// # Errors
/// An image cannot be read, or the directory not be written.
pub fn interrupt_calls(dir: &Path) -> Result<(), ImageError> {
    let (cores, path) = (Cores::read(dir)?, dir.join(FILE));
    let all = cores.iter().filter_map(|(tid, core)| Some((tid, registers(tid, &core.thread_info.as_ref()?.gpregs, blocked(core)))));
    let pairs = all.filter(|(_, now)| now.orig_rax != u64::MAX).flat_map(|(tid, now)| [tid, now.rax as i32]);
    std::fs::write(&path, pairs.flat_map(i32::to_ne_bytes).collect::<Vec<_>>()).map_err(|source| ImageError::Io { path, source })
}
