//! Reads the page faults, block I/O and context switches that this kernel has counted for a process.
//!
//! `/proc` lacks the context switches of exited threads and reaped children, and has only one sum for their I/O. Only the first
//! thread's switches are read: a stub keeps those of the others out of sight, so a rebuild would count them twice.

use std::ops::Add;

use mosix_protocol::agent::Usage;
use mosix_sys::procfs::{self, Stat};
use serde::{Deserialize, Serialize};

/// The unit of `ru_inblock` and `ru_oublock`.
const BLOCK_BYTES: i64 = 512;

/// Only [`Usage::events`] is set.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Events {
    pub(super) own: Usage,
    pub(super) reaped: Usage,
}

impl Events {
    /// Zeros if the process is gone.
    pub(super) fn of(pid: i32) -> Self {
        let Ok(stat) = Stat::read(pid) else { return Self::default() };
        let of_threads = || procfs::threads(pid).into_iter().flatten().map(|tid| blocks(pid, &format!("task/{tid}")));
        let (reaped, all_blocks) = (faults([stat.child_minor_faults(), stat.child_major_faults()]), blocks(pid, "."));
        let own_blocks = if reaped == Usage::default() { all_blocks } else { of_threads().fold(Usage::default(), Add::add) };
        Self {
            own: faults([stat.minor_faults(), stat.major_faults()]) + own_blocks + switches(pid),
            reaped: reaped + all_blocks - own_blocks,
        }
    }

    pub(super) fn total(self) -> Usage {
        self.own + self.reaped
    }
}

fn faults(counts: [Option<u64>; 2]) -> Usage {
    let [minor, major] = counts.map(|count| count.unwrap_or(0).cast_signed());
    Usage::default().with_events([minor, major, 0, 0, 0, 0])
}

fn blocks(pid: i32, directory: &str) -> Usage {
    let [read, written] = numbers(pid, &format!("{directory}/io"), ["read_bytes", "write_bytes"]);
    Usage::default().with_events([0, 0, read / BLOCK_BYTES, written / BLOCK_BYTES, 0, 0])
}

fn switches(pid: i32) -> Usage {
    let [voluntary, forced] = numbers(pid, &format!("task/{pid}/status"), ["voluntary_ctxt_switches", "nonvoluntary_ctxt_switches"]);
    Usage::default().with_events([0, 0, 0, 0, voluntary, forced])
}

fn numbers(pid: i32, file: &str, names: [&str; 2]) -> [i64; 2] {
    let text = procfs::text(pid, file).unwrap_or_default();
    names.map(|name| procfs::number(&text, name).unwrap_or(0))
}
