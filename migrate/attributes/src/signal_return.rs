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
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use crate::cpu_time::{Libraries, is_filtered, jump};
use crate::file_identity::{self, Sites};

/// In the image directory: JSON, a [`Hook`] for each process, by its PID at home.
const FILE: &str = "signal-returns";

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

impl Hook {
    /// Uses the padding that the thunks of CPU clocks and of `stat` leave free. `None`: there is no trampoline, or no room.
    pub(crate) fn new(sites: &Sites, paddings: &[std::ops::Range<u64>]) -> Option<Self> {
        let trampoline = sites.trampoline?;
        let free = file_identity::unused(sites, paddings).filter(|free| free.start + AREA_BYTES as u64 <= free.end);
        free.map(|free| Self { trampoline, area: free.end - AREA_BYTES as u64 }).find(|hook| hook.patch().is_some())
    }

    /// The contents of the area, and the jump to it. `None`: out of reach.
    fn patch(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let back = jump(self.area.checked_add(thunk::BYTES as u64)?, self.trampoline.checked_add(LOAD_BYTES)?)?;
        Some(([&thunk::CODE[..], &back].concat(), jump(self.trampoline, self.area + thunk::ENTRY)?))
    }

    /// Patches a process that does not run. One that has a thunk keeps it.
    pub(crate) fn install(&self, pid: i32) -> io::Result<()> {
        let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
        let (mut trampoline, mut area) = ([0; TRAMPOLINE.len()], [0; AREA_BYTES]);
        memory.read_exact_at(&mut trampoline, self.trampoline)?;
        if trampoline != TRAMPOLINE {
            return Ok(());
        }
        memory.read_exact_at(&mut area, self.area)?;
        let (code, jump) =
            self.patch().filter(|_| area == [0; AREA_BYTES]).ok_or_else(|| io::Error::other("the C library is not as expected"))?;
        memory.write_all_at(&code, self.area).and_then(|()| memory.write_all_at(&jump, self.trampoline))
    }
}

/// The hooks of a group, by PID at home.
#[derive(Debug, Clone, Default)]
pub(crate) struct SignalReturns(BTreeMap<i32, Hook>);

impl SignalReturns {
    /// Examines running processes. Leaves out those without glibc, and those whose seccomp filter might forbid the thunk's poll(2).
    pub(crate) fn among(processes: &[i32], libraries: &mut Libraries) -> Self {
        let mut programs = static_program::StaticPrograms::default();
        let examine = |&pid: &i32| {
            let hook = libraries.sites_of(pid).map_or_else(|| programs.hook_of(pid), |(sites, paddings)| Hook::new(&sites, &paddings))?;
            Some((innermost_pid(pid)?, hook))
        };
        Self(processes.iter().filter(|pid| !is_filtered(**pid)).filter_map(examine).collect())
    }

    pub(crate) fn store(&self, dir: &Path) -> io::Result<()> {
        if self.0.is_empty() { Ok(()) } else { fs::write(dir.join(FILE), serde_json::to_vec(&self.0)?) }
    }
}

/// Patches the restored `processes`, which must not run yet. Returns why some stay unpatched.
pub(crate) fn restore(processes: &[i32], dir: &Path) -> Vec<String> {
    let all: BTreeMap<i32, Hook> = match fs::read(dir.join(FILE)).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(all) => all,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => return vec![format!("held calls can fail with EINTR: {FILE}: {error}")],
    };
    let failure = |pid: &i32| {
        let number = innermost_pid(*pid)?;
        let error = all.get(&number)?.install(*pid).err()?;
        Some(format!("held calls of process {number} can fail with EINTR: {error}"))
    };
    processes.iter().filter_map(failure).collect()
}
