//! Where the threads of a dumped process have stopped.

use std::path::Path;

use prost::Message;

use super::file::{Image, Kind};
use super::messages::PstreeItem;
use super::{ImageError, signals};

/// The state of one thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The instruction pointer.
    pub instruction: u64,
    /// The stack pointer.
    pub stack: u64,
    /// It is in a system call.
    pub is_in_call: bool,
    /// Its signal mask.
    pub blocked: u64,
    /// Its process has a handler that blocks no signal while it runs, other than those for crashes.
    pub has_nodefer_handler: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Core {
    #[prost(message, required, tag = "2")]
    thread_info: ThreadInfo,
}

#[derive(Clone, PartialEq, Message)]
struct ThreadInfo {
    #[prost(message, required, tag = "2")]
    gpregs: Registers,
}

#[derive(Clone, PartialEq, Message)]
struct Registers {
    #[prost(int64, required, tag = "16")]
    orig_ax: i64,
    #[prost(uint64, required, tag = "17")]
    ip: u64,
    #[prost(uint64, required, tag = "20")]
    sp: u64,
}

/// The positions of all threads in the images of `dir`, each with the PID of its process.
///
/// # Errors
/// An image cannot be read.
pub fn read(dir: &Path) -> Result<Vec<(i32, Position)>, ImageError> {
    let open = |thread: u32| Image::open(&dir.join(format!("core-{thread}.img")), Kind::Core);
    let mut all = Vec::new();
    for process in Image::open(&dir.join("pstree.img"), Kind::Pstree)?.all::<PstreeItem>()? {
        let has_nodefer_handler = open(process.pid)?.only::<signals::Core>()?.has_nodefer_handler();
        for thread in process.threads {
            let Registers { orig_ax, ip, sp } = open(thread)?.only::<Core>()?.thread_info.gpregs;
            let blocked = open(thread)?.only::<signals::Core>()?.blocked();
            all.push((
                process.pid.cast_signed(),
                Position { instruction: ip, stack: sp, is_in_call: orig_ax >= 0, blocked, has_nodefer_handler },
            ));
        }
    }
    Ok(all)
}
