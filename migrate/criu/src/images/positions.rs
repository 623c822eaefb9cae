//! Where the threads of a dumped process have stopped.

use std::path::Path;

use super::messages::UserX86Regs;
use super::{ImageError, Records, cores, signals};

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

/// The positions of all threads in the images of `dir`, each with the PID of its process.
///
/// # Errors
/// An image cannot be read.
pub fn read(dir: &Path) -> Result<Vec<(i32, Position)>, ImageError> {
    let mut all = Vec::new();
    for process in Records::tree(dir)? {
        let has_nodefer_handler = signals::has_nodefer_handler(&cores::of_thread(dir, process.pid)?);
        for thread in process.threads {
            let core = cores::of_thread(dir, thread)?;
            let blocked = signals::blocked(&core);
            // A zombie has no registers.
            let Some(UserX86Regs { orig_ax, ip, sp, .. }) = core.thread_info.map(|info| info.gpregs) else { continue };
            all.push((
                process.pid.cast_signed(),
                Position { instruction: ip, stack: sp, is_in_call: orig_ax.cast_signed() >= 0, blocked, has_nodefer_handler },
            ));
        }
    }
    Ok(all)
}
