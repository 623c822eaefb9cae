//! Starts and exits of programs, as they happen.

use super::hooks::Hook;
use crate::Comm;
use aya::maps::{MapData, RingBuf};
use mosix_ebpf::{ProgramRecord, from_bytes};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// An event of a process in this PID namespace. Guests have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgramEvent {
    /// The process has completed execve(2).
    Started {
        /// The process.
        pid: i32,
        /// Its real user ID.
        uid: u32,
        /// Its new name.
        comm: Comm,
    },
    /// Its last thread has exited.
    Exited {
        /// The process.
        pid: i32,
        /// Its CPU time.
        cpu_ns: u64,
    },
}

/// The queue of events; iterating never blocks. Its descriptor is readable while it has any. Events beyond some 3000 are lost.
pub struct ProgramEvents {
    ring: RingBuf<MapData>,
    _link: OwnedFd,
}

impl ProgramEvents {
    pub(super) fn attach(hook: &Hook, ring: RingBuf<MapData>) -> Option<Self> {
        Some(Self { ring, _link: hook.attach().ok()? })
    }
}

impl Iterator for ProgramEvents {
    type Item = ProgramEvent;

    fn next(&mut self) -> Option<ProgramEvent> {
        let ProgramRecord { exit_run_ns, tgid, uid, comm } = from_bytes(&self.ring.next()?)?;
        let pid = tgid.cast_signed();
        Some(match exit_run_ns {
            0 => ProgramEvent::Started { pid, uid, comm: Comm::new(comm) },
            cpu_ns => ProgramEvent::Exited { pid, cpu_ns },
        })
    }
}

impl AsRawFd for ProgramEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }
}
