//! The places in a thread's memory that the kernel accesses by itself, such as when the thread exits.

use std::path::Path;

use super::ImageError;
use super::file::{Image, Kind};
use super::messages::PstreeItem;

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

/// The fields of `core_entry` that lead to them.
#[derive(Clone, PartialEq, prost::Message)]
struct Core {
    #[prost(message, optional, tag = "2")]
    thread_info: Option<ThreadInfo>,
    #[prost(message, optional, tag = "5")]
    thread_core: Option<ThreadCore>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ThreadCore {
    #[prost(uint64, required, tag = "1")]
    futex_rla: u64,
    #[prost(message, optional, tag = "15")]
    rseq_entry: Option<Rseq>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ThreadInfo {
    #[prost(uint64, required, tag = "1")]
    clear_tid_addr: u64,
    #[prost(message, required, tag = "2")]
    gpregs: Registers,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Registers {
    #[prost(uint64, required, tag = "1")]
    r15: u64,
    #[prost(uint64, required, tag = "2")]
    r14: u64,
    #[prost(uint64, required, tag = "3")]
    r13: u64,
    #[prost(uint64, required, tag = "4")]
    r12: u64,
    #[prost(uint64, required, tag = "5")]
    bp: u64,
    #[prost(uint64, required, tag = "6")]
    bx: u64,
    #[prost(uint64, required, tag = "10")]
    r8: u64,
    #[prost(uint64, required, tag = "15")]
    di: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Rseq {
    #[prost(uint64, required, tag = "1")]
    address: u64,
}

/// Those of all threads of the process `pid` in the images of `dir`.
///
/// # Errors
/// An image cannot be read.
pub fn of_process(dir: &Path, pid: i32) -> Result<Vec<ThreadWords>, ImageError> {
    let tree: Vec<PstreeItem> = Image::open(&dir.join("pstree.img"), Kind::Pstree)?.all()?;
    let words = |thread: u32| {
        let Core { thread_info, thread_core } = Image::open(&dir.join(format!("core-{thread}.img")), Kind::Core)?.only()?;
        let ThreadCore { futex_rla, rseq_entry } = thread_core.unwrap_or_default();
        let ThreadInfo { clear_tid_addr, gpregs: Registers { r15, r14, r13, r12, bp, bx, r8, di } } = thread_info.unwrap_or_default();
        Ok(ThreadWords {
            clear_tid: clear_tid_addr,
            registers: vec![r15, r14, r13, r12, bp, bx, r8, di],
            robust_list: futex_rla,
            rseq: rseq_entry.unwrap_or_default().address,
        })
    };
    tree.into_iter().filter(|item| item.pid.cast_signed() == pid).flat_map(|item| item.threads).map(words).collect()
}
