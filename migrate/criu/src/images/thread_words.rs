//! The places in a thread's memory that the kernel accesses by itself, such as when the thread exits.

use std::path::Path;

use super::messages::{Core, ThreadCore, ThreadInfoX86, UserX86Regs};
use super::{ImageError, Records, cores};

/// Addresses that a thread has registered with the kernel; 0 if it has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThreadWords {
    /// See set_tid_address(2).
    pub clear_tid: u64,
    /// See set_robust_list(2).
    pub robust_list: u64,
    /// See rseq(2).
    pub rseq: u64,
    /// The registers that hold the addresses of futex(2), or survive a function call.
    pub registers: Vec<u64>,
}

/// Those of all threads of the process `pid` in the images of `dir`.
///
/// # Errors
/// An image cannot be read.
pub fn of_process(dir: &Path, pid: i32) -> Result<Vec<ThreadWords>, ImageError> {
    let tree = Records::tree(dir)?;
    let words = |thread: u32| {
        let Core { thread_info, thread_core, .. } = cores::of_thread(dir, thread)?;
        let ThreadCore { futex_rla, rseq_entry, .. } = thread_core.unwrap_or_default();
        let ThreadInfoX86 { clear_tid_addr, gpregs, .. } = thread_info.unwrap_or_default();
        let UserX86Regs { r15, r14, r13, r12, bp, bx, r8, di, .. } = gpregs;
        Ok(ThreadWords {
            clear_tid: clear_tid_addr,
            registers: vec![r15, r14, r13, r12, bp, bx, r8, di],
            robust_list: futex_rla,
            rseq: rseq_entry.unwrap_or_default().rseq_abi_pointer,
        })
    };
    tree.into_iter().filter(|item| item.pid.cast_signed() == pid).flat_map(|item| item.threads).map(words).collect()
}
