//! Keeps the CPU clocks of a process running across moves: `clock()`, `clock_gettime()` with a CPU clock, `getrusage()` and `times()`.
//!
//! A restored process is a new task, whose counters start at zero, and the kernel cannot set them. At home nothing watches the process.
//! So the process adds what it has used elsewhere (its *credit*) itself:
//!
//! 1. While it still runs, the source finds the three functions in its C library, and room for some code ([`patch`](crate::patch)).
//! 2. When it is frozen, the source stores the kernel's counters beside the images ([`usage`]).
//! 3. Before the copy runs, the target writes [`thunks`] and a [`table`] of credits into that room, and makes one instruction of each function a
//!    jump to its thunk. On later moves only the table changes.
//!
//! All of this is private memory of the process: it needs no helper, travels with later dumps, and ends with execve(2), after which a guest
//! gets its [credits](crate::credits) again. Forked children find none under their own numbers.
//! Whatever differs from what is expected leaves the process unchanged, with clocks that restart.
//!
//! A call that has passed that instruction when the process is frozen for the first time returns no credit.

mod hooks;
mod table;
mod thunks;
mod usage;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

pub(crate) use self::hooks::{FUNCTIONS, Hooks};
pub(crate) use self::table::Table;
use self::usage::Usage;
pub(crate) use self::usage::is_filtered;
use crate::owners::{Owner, Survey};
use crate::patch::{Memory, Plan, unexpected};
use crate::side_file::SideFile;

#[derive(Debug, Serialize, Deserialize)]
struct Carried {
    hooks: Hooks,
    usage: Usage,
}

impl SideFile for Carried {
    const NAME: &str = "cpu-times";
    const SUBJECT: &str = "the CPU clocks";
}

/// The processes of a group whose CPU clocks can be carried, by pid on this node.
#[derive(Debug, Clone, Default)]
pub struct CpuClocks(BTreeMap<i32, Examined>);

#[derive(Debug, Clone)]
struct Examined {
    hooks: Hooks,
    /// The threads that get accounts, if there is no room for all.
    threads: Option<Vec<i32>>,
}

impl CpuClocks {
    /// Examines running processes. Leaves out those without glibc, and those whose seccomp filter might forbid the thunks' system calls.
    #[must_use]
    pub fn among(processes: &[i32]) -> Self {
        Self::examine(&Survey::of(processes, true))
    }

    /// Writes their CPU times to the image folder. The processes must be stopped.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        // A process that has ended meanwhile is left out.
        let carried = |(pid, Examined { hooks, threads }): (&i32, &Examined)| {
            let usage = Usage::at_most(*pid, threads.as_deref())?;
            Some((innermost_pid(*pid)?, Carried { hooks: hooks.clone(), usage }))
        };
        Carried::store(&self.0.iter().filter_map(carried).collect(), dir)
    }
}

impl Owner for CpuClocks {
    fn examine(survey: &Survey) -> Self {
        let examine = |(pid, plan): (i32, Option<&Plan>)| {
            let hooks = plan?.clocks.clone()?;
            Some((pid, Examined { threads: usage::busiest(pid, hooks.accounts() - Usage::OF_PROCESS), hooks }))
        };
        Self(survey.patchable().filter_map(examine).collect())
    }

    fn capture(&self, dir: &Path) -> io::Result<()> {
        self.store(dir)
    }

    fn apply(processes: &[i32], dir: &Path) -> Vec<String> {
        restore(processes, dir)
    }
}

/// Credits the restored `processes`, which must not run yet, with the CPU times in the image folder. Returns why some keep clocks that restart.
#[must_use]
pub fn restore(processes: &[i32], dir: &Path) -> Vec<String> {
    Carried::apply(processes, dir, credit)
}

fn credit(pid: i32, Carried { hooks, usage }: &Carried) -> io::Result<()> {
    // Restoring the process has used CPU time, too, which is none of the program's.
    let restoring = Usage::at_least(pid).ok_or_else(|| io::Error::from(ErrorKind::NotFound))?;
    install(pid, hooks, |table| table.after_move(usage, &restoring))
}

/// Credits a waiting process with user time, as a move would.
pub(crate) fn credit_idle(pid: i32, time: std::time::Duration) -> io::Result<()> {
    let hooks = crate::patch::Libraries::default().plan(pid).and_then(|plan| plan.clocks).ok_or(ErrorKind::Unsupported)?;
    let mut usage = Usage::at_most(pid, None).ok_or(ErrorKind::NotFound)?;
    for (_, times) in &mut usage.accounts {
        times.user_ns += time.as_nanos() as u64;
        times.total_ns += time.as_nanos() as u64;
    }
    credit(pid, &Carried { hooks, usage })
}

/// The tables of the restored processes, without the threads that execve(2) ends.
pub(crate) fn tables(images_dir: &Path) -> io::Result<BTreeMap<i32, Table>> {
    let read = |(pid, Carried { hooks, .. })| {
        let bytes = Memory::of(pid).ok()?.read(hooks.area + thunks::BYTES as u64, Table::bytes(hooks.accounts())).ok()?;
        Some((pid, Table::parse(&bytes).of_leader(pid)))
    };
    Ok(Carried::load(images_dir)?.into_iter().filter_map(read).collect())
}

/// Patches a process that does not run. `change` gets its present table.
pub(crate) fn install(pid: i32, hooks: &Hooks, change: impl FnOnce(Table) -> Table) -> io::Result<()> {
    let memory = Memory::of(pid)?;
    let patch = hooks.patch().ok_or_else(unexpected)?;
    let area = memory.read(hooks.area, thunks::BYTES + Table::bytes(hooks.accounts()))?;
    let (code, table) = area.split_at(thunks::BYTES);
    if code != patch.code && area.iter().any(|byte| *byte != 0) {
        return Err(unexpected());
    }
    let table = change(Table::parse(table));
    let jumps = hooks.functions.iter().zip(patch.jumps).map(|(site, jump)| (site.address, site.replaced.clone(), jump));
    memory.patch(hooks.area, &[patch.code, table.to_bytes(hooks.accounts())].concat(), jumps)
}

#[cfg(test)]
mod tests;
