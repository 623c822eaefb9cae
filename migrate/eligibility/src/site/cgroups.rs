//! The limits and the freezer of a job's cgroups, of either version.
//!
//! A limit holds for the sum of all processes in a cgroup, so a copy on another node would not enforce it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use mosix_sys::{cgroup, procfs};

/// The lines of the mount table for the hierarchies, which are mounted at boot.
static MOUNTS: LazyLock<String> = LazyLock::new(|| {
    procfs::mountinfo("self").unwrap_or_default().split_inclusive('\n').filter(|line| line.contains(" - cgroup")).collect()
});

/// The cgroups whose limits are those of the node, as in a container, and not those of a job.
#[derive(Debug, Clone)]
pub struct NodeCgroups {
    /// With their ancestors and descendants.
    of_guests: Vec<PathBuf>,
}

impl NodeCgroups {
    /// Those of the caller, and those in which this node runs or freezes moved processes.
    #[must_use]
    pub fn new(of_guests: Vec<PathBuf>) -> Self {
        Self { of_guests }
    }

    /// The cgroups of these processes and their ancestors, without those of the node.
    fn of_job(&self, pids: &[i32]) -> BTreeSet<PathBuf> {
        let leaves: BTreeSet<PathBuf> = pids.iter().flat_map(directories).collect();
        let leaves = leaves.iter().filter(|leaf| !self.of_guests.iter().any(|root| leaf.starts_with(root)));
        // The caller may have been moved since it started.
        let own = directories("self");
        let is_jobs = |dir: &&Path| !own.iter().chain(&self.of_guests).any(|own| own.starts_with(dir));
        leaves.flat_map(|leaf| leaf.ancestors().take_while(is_jobs)).map(Path::to_owned).collect()
    }

    /// Whether a cgroup of the process has been told to freeze.
    #[must_use]
    pub fn is_frozen(&self, pid: i32) -> bool {
        self.of_job(&[pid])
            .iter()
            .any(|dir| ["cgroup.freeze", "freezer.self_freezing"].iter().any(|name| number(dir.join(name)) == Some(1)))
    }

    /// Describes a limit that applies to one of the processes.
    #[must_use]
    pub fn limit(&self, pids: &[i32]) -> Option<String> {
        let file = self.of_job(pids).iter().find_map(|dir| limits_in(dir, &MACHINE).next())?;
        Some(format!("the limit in {} would not apply on another node", file.display()))
    }

    /// The files of all limits that apply to a process.
    #[must_use]
    pub fn limit_files(&self, pid: i32) -> Vec<PathBuf> {
        self.of_job(&[pid]).iter().flat_map(|dir| limits_in(dir, &MACHINE)).collect()
    }
}

fn directories(pid: impl std::fmt::Display) -> Vec<PathBuf> {
    cgroup::directories(&procfs::text(pid, "cgroup").unwrap_or_default(), &MOUNTS)
}

struct Machine {
    memory_bytes: u64,
    tasks: u64,
}

static MACHINE: LazyLock<Machine> = LazyLock::new(|| Machine {
    memory_bytes: nix::sys::sysinfo::sysinfo().map_or(u64::MAX, |info| info.ram_total()),
    tasks: ["pid_max", "threads-max"].iter().filter_map(|name| number(format!("/proc/sys/kernel/{name}"))).min().unwrap_or(u64::MAX),
});

fn limits_in(dir: &Path, machine: &Machine) -> impl Iterator<Item = PathBuf> {
    let bounds = [
        ("memory.max", machine.memory_bytes),
        ("memory.high", machine.memory_bytes),
        ("memory.limit_in_bytes", machine.memory_bytes),
        ("cpu.max", u64::MAX),
        ("cpu.cfs_quota_us", u64::MAX),
        // Its lines begin with a device number.
        ("io.max", u64::MAX),
        // By default, systemd limits every unit to 15 % of the machine's tasks or more.
        ("pids.max", machine.tasks / 10),
    ];
    bounds.into_iter().filter(|(name, bound)| number(dir.join(name)).is_some_and(|limit| limit < *bound)).map(|(name, _)| dir.join(name))
}

/// The number with which a file begins; `None` for `max` and `-1`.
fn number(file: impl AsRef<Path>) -> Option<u64> {
    fs::read_to_string(file).ok()?.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_no_limits() {
        for (name, default, limit) in [
            ("memory.max", "max", "67108864"),
            ("memory.limit_in_bytes", "9223372036854771712", "4096"),
            ("cpu.max", "max 100000", "50000 100000"),
            ("cpu.cfs_quota_us", "-1", "50000"),
            ("io.max", "", "8:0 rbps=1048576 wbps=max"),
            ("pids.max", "4915", "200"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let is_limit = |text| {
                fs::write(dir.path().join(name), format!("{text}\n")).unwrap();
                limits_in(dir.path(), &Machine { memory_bytes: 1 << 30, tasks: 32_768 }).next().is_some()
            };
            assert_eq!([default, limit].map(is_limit), [false, true], "{name}");
        }
    }
}
