//! Keeps the CPU clocks of a process running across moves: `clock()`, `clock_gettime()` with a CPU clock, `getrusage()` and `times()`.
//!
//! A restored process is a new task, whose counters start at zero, and the kernel cannot set them. Results cannot be corrected from outside either: a
//! call that waits for a seccomp notifier is ten times slower and can fail with EINTR, and lockdown forbids BPF programs to write to user memory.
//! So the process adds what it has used elsewhere (its *credit*) itself:
//!
//! 1. While it still runs, the source finds the three functions in its C library, and padding for some code ([`hooks`]).
//! 2. When it is frozen, the source stores the kernel's counters beside the images ([`usage`]).
//! 3. Before the copy runs, the target writes [`thunks`] and a [`table`] of credits into the padding, and makes one instruction of each function a
//!    jump to its thunk. On later moves only the table changes.
//!
//! All of this is private memory of the process: it needs no helper, travels with later dumps, and ends with execve(2). Forked children find no credit
//! under their own numbers. Whatever differs from what is expected leaves the process unchanged, with clocks that restart.
//!
//! A call that has passed that instruction when the process is frozen for the first time returns no credit.

mod hooks;
mod table;
mod thunks;
mod usage;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mosix_sys::procfs::innermost_pid;
use serde::{Deserialize, Serialize};

use self::hooks::Hooks;
pub(crate) use self::hooks::{LIBC, LOADER, Libraries, jump};
use self::table::Table;
use self::usage::Usage;
pub(crate) use self::usage::is_filtered;

/// In the image folder: JSON, a [`Carried`] for each process, by its number at home.
const FILE: &str = "cpu-times";

#[derive(Debug, Serialize, Deserialize)]
struct Carried {
    hooks: Hooks,
    usage: Usage,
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
        Self::among_with(processes, &mut Libraries::default())
    }

    pub(crate) fn among_with(processes: &[i32], libraries: &mut Libraries) -> Self {
        let examine = |&pid: &i32| {
            let hooks = libraries.hooks_of(pid)?;
            Some((pid, Examined { threads: usage::busiest(pid, hooks.accounts() - Usage::OF_PROCESS), hooks }))
        };
        Self(processes.iter().filter(|pid| !usage::is_filtered(**pid)).filter_map(examine).collect())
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
        let all: BTreeMap<i32, Carried> = self.0.iter().filter_map(carried).collect();
        if all.is_empty() { Ok(()) } else { fs::write(dir.join(FILE), serde_json::to_vec(&all)?) }
    }
}

/// Credits the restored `processes`, which must not run yet, with the CPU times in the image folder. Returns why some keep clocks that restart.
#[must_use]
pub fn restore(processes: &[i32], dir: &Path) -> Vec<String> {
    let all: BTreeMap<i32, Carried> = match fs::read(dir.join(FILE)).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Ok(all) => all,
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        Err(error) => return vec![format!("CPU clocks restart at zero: {FILE}: {error}")],
    };
    let failure = |pid: &i32| {
        let number = innermost_pid(*pid)?;
        let error = credit(*pid, all.get(&number)?).err()?;
        Some(format!("the CPU clocks of process {number} restart at zero: {error}"))
    };
    processes.iter().filter_map(failure).collect()
}

fn credit(pid: i32, Carried { hooks, usage }: &Carried) -> io::Result<()> {
    let unexpected = || io::Error::other("its C library is not as expected");
    let memory = File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?;
    let read = |address: u64, length: usize| {
        let mut bytes = vec![0; length];
        memory.read_exact_at(&mut bytes, address).map(|()| bytes)
    };
    let patch = hooks.patch().ok_or_else(unexpected)?;
    let area = read(hooks.area, thunks::BYTES + Table::bytes(hooks.accounts()))?;
    let (code, table) = area.split_at(thunks::BYTES);
    if code != patch.code && area.iter().any(|byte| *byte != 0) {
        return Err(unexpected());
    }
    let mut missing = Vec::new();
    for (function, jump) in hooks.functions.iter().zip(&patch.jumps) {
        let found = read(function.address, function.replaced.len())?;
        if found == function.replaced {
            missing.push((function.address, jump));
        } else if !found.starts_with(jump) {
            return Err(unexpected());
        }
    }
    // Restoring the process has used CPU time, too, which is none of the program's.
    let restoring = Usage::at_least(pid).ok_or_else(|| io::Error::from(ErrorKind::NotFound))?;
    let table = Table::parse(table).after_move(usage, &restoring);
    memory.write_all_at(&[patch.code.as_slice(), &table.to_bytes(hooks.accounts())].concat(), hooks.area)?;
    missing.into_iter().try_for_each(|(address, jump)| memory.write_all_at(jump, address))
}

#[cfg(test)]
mod tests;
