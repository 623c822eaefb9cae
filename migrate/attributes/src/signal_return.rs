//! Restarts system calls that a signal has interrupted only because the guest's seccomp filter held them.
//!
//! Until the supervisor has read a held call, a signal ends it, with EINTR if the handler lacks `SA_RESTART` (seccomp_unotify(2)). No program expects
//! that of kill(2), mmap(2) or the clone3(2) of `pthread_create`. All of a program's handlers return through one trampoline in glibc. Its first
//! instruction becomes a jump to a [`thunk`], which sets the saved instruction pointer back if such a call was interrupted. The calls themselves cost
//! nothing more.
//!
//! As for [`cpu_time`](crate::cpu_time), the source finds the places while the process runs, and the destination writes to them.

pub(crate) mod static_program;
mod thunk;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use crate::owners::{Owner, Survey};
use crate::patch::{Memory, Plan, jump, unexpected};
use crate::side_file::SideFile;

/// The trampoline has no symbol, but lies at most [`WINDOW_BYTES`] before this function.
pub(crate) const NEXT_FUNCTION: &str = "__libc_sigaction";
pub(crate) const WINDOW_BYTES: u64 = 64;
/// `mov rax, SYS_rt_sigreturn` and `syscall`.
const TRAMPOLINE: [u8; 9] = [0x48, 0xc7, 0xc0, 15, 0, 0, 0, 0x0f, 0x05];
const LOAD_BYTES: u64 = 7;
/// The thunk, and the jump back.
const AREA_BYTES: usize = thunk::BYTES + 5;

/// The address of the trampoline in the `code` at `address`.
pub(crate) fn find(address: u64, code: &[u8]) -> Option<u64> {
    code.windows(TRAMPOLINE.len()).position(|bytes| bytes == TRAMPOLINE).map(|offset| address + offset as u64)
}

/// The places in one process.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Hook {
    trampoline: u64,
    area: u64,
}

impl SideFile for Hook {
    const NAME: &str = "signal-returns";
    const SUBJECT: &str = "the restart of held calls";
}

impl Hook {
    /// At the end of `room`. `None`: that is too small or out of reach.
    pub(crate) fn new(trampoline: u64, room: Range<u64>) -> Option<Self> {
        let hook = Self { trampoline, area: room.end.checked_sub(AREA_BYTES as u64)? };
        (hook.area >= room.start && hook.patch().is_some()).then_some(hook)
    }

    pub(crate) fn addresses(&self) -> Range<u64> {
        self.area..self.area + AREA_BYTES as u64
    }

    /// The contents of the area, and the jump to it. `None`: out of reach.
    fn patch(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let back = jump(self.area.checked_add(thunk::BYTES as u64)?, self.trampoline.checked_add(LOAD_BYTES)?)?;
        Some(([&thunk::CODE[..], &back].concat(), jump(self.trampoline, self.area + thunk::ENTRY)?))
    }

    /// Patches a process that does not run. One that has a thunk keeps it.
    pub(crate) fn install(&self, pid: i32) -> io::Result<()> {
        let memory = Memory::of(pid)?;
        if memory.read(self.trampoline, TRAMPOLINE.len())? != TRAMPOLINE {
            return Ok(());
        }
        let (code, jump) = self.patch().ok_or_else(unexpected)?;
        memory.install(self.area, &code, [(self.trampoline, TRAMPOLINE.to_vec(), jump)])
    }
}

/// The hooks of a group, by PID at home.
#[derive(Debug)]
pub(crate) struct SignalReturns(BTreeMap<i32, Hook>);

impl Owner for SignalReturns {
    fn examine(survey: &Survey) -> Self {
        let mut programs = static_program::StaticPrograms::default();
        let examine = |(pid, plan): (i32, Option<&Plan>)| {
            let hook = plan.map_or_else(|| programs.hook_of(pid), |plan| plan.signals)?;
            Some((innermost_pid(pid)?, hook))
        };
        Self(survey.patchable().filter_map(examine).collect())
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        Hook::store(&self.0, dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        Hook::apply(processes, dir, |pid, hook| hook.install(pid))
    }
}
