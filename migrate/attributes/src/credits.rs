//! Keeps the [CPU clocks](crate::cpu_time) and the [resource usage](crate::resource_usage) of a guest across execve(2), which discards both patches.
//!
//! The credits of a process change only in a move. So the agent copies them before the guest resumes, and gives them to each program that the process
//! starts later.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_sys::procfs::Stat;
use serde::{Deserialize, Serialize};

use crate::side_file::SideFile;
use crate::{cpu_time, resource_usage};

/// The tables of one process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Credits {
    /// Tells the process from a later one with its PID.
    start_ticks: u64,
    pub(crate) clocks: cpu_time::Table,
    pub(crate) usage: Option<resource_usage::Table>,
}

impl SideFile for Credits {
    const NAME: &str = "credits";
    const SUBJECT: &str = "the CPU time on earlier nodes";
}

impl Credits {
    pub(crate) fn belong_to(&self, pid: i32) -> bool {
        start_ticks(pid) == Some(self.start_ticks)
    }
}

fn start_ticks(pid: i32) -> Option<u64> {
    Stat::of_thread(pid, pid).ok()?.start_ticks()
}

/// Copies the credits of the processes in `images_dir` to a file in `dir`. They must be patched and not yet run, in the caller's PID namespace.
///
/// # Errors
/// A file cannot be read or written.
pub fn save(images_dir: &Path, dir: &Path) -> io::Result<()> {
    let mut usage = resource_usage::tables(images_dir)?;
    let credits = |(pid, clocks)| Some((pid, Credits { start_ticks: start_ticks(pid)?, clocks, usage: usage.remove(&pid) }));
    Credits::store(&cpu_time::tables(images_dir)?.into_iter().filter_map(credits).collect::<BTreeMap<_, _>>(), dir)
}
