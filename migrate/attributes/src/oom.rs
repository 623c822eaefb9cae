//! Whom the kernel kills when memory runs out (`oom_score_adj` in proc(5)): guests first, `mosixd` and its shims last.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::{fs, io};

use mosix_sys::procfs::innermost_pid;
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

/// The value of guests.
pub const FIRST: i32 = 1000;
/// The value of `mosixd`, which its shims inherit. With -1000 the kernel could not end them even if they were the cause.
const LAST: i32 = -900;

fn read(process: impl Display) -> Option<i32> {
    fs::read_to_string(format!("/proc/{process}/oom_score_adj")).ok()?.trim().parse().ok()
}

fn write(process: impl Display, value: i32) -> io::Result<()> {
    fs::write(format!("/proc/{process}/oom_score_adj"), value.to_string())
}

/// Makes this process and its future children the last victims.
///
/// # Errors
/// It lacks `CAP_SYS_RESOURCE`.
pub fn protect_self() -> io::Result<()> {
    write("self", LAST)
}

/// Ends an inherited protection. Call this before CRIU is started: it does not restore the value 0.
///
/// # Errors
/// `/proc` cannot be written.
pub fn unprotect_self() -> io::Result<()> {
    if read("self").is_some_and(|value| value < 0) { write("self", 0) } else { Ok(()) }
}

/// The values that the processes of a guest had on their arrival, by their PIDs at home.
#[derive(Debug, Clone, Default)]
pub struct OwnScores(BTreeMap<i32, i32>);

impl OwnScores {
    /// Makes these processes and their future children the first victims.
    #[must_use]
    pub fn raise(processes: &[i32]) -> Self {
        // A privileged write would also forbid the process to choose a lower value, which it may at home.
        let before = capabilities(None).ok();
        let set =
            |without: CapabilitySet| before.map(|all| set_capabilities(None, CapabilitySets { effective: all.effective - without, ..all }));
        set(CapabilitySet::SYS_RESOURCE);
        let raise = |pid: &i32| Some((innermost_pid(*pid)?, read(pid)?)).filter(|_| write(pid, FIRST).is_ok());
        let own = processes.iter().filter_map(raise).collect();
        set(CapabilitySet::empty());
        Self(own)
    }

    /// Whether nothing was raised.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The own value of a process. One that was started here gets that of the lowest PID, mostly its ancestor's.
    #[must_use]
    pub fn of(&self, pid: i32) -> i32 {
        self.0.get(&pid).or_else(|| self.0.values().next()).copied().unwrap_or(0)
    }
}
