//! Limits that cgroups of either version set on the memory of a node, and on that of its guests.

use std::fs;
use std::path::{Path, PathBuf};

/// A cgroup whose memory is limited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemoryLimit {
    dir: PathBuf,
    is_v2: bool,
    /// `memory.max` or `memory.high`, whichever is lower; in version 1 `memory.limit_in_bytes`.
    pub bytes: u64,
}

impl MemoryLimit {
    fn of(dir: &Path) -> Option<Self> {
        // "max" is no number.
        let limits = [("memory.max", true), ("memory.high", true), ("memory.limit_in_bytes", false)];
        let (bytes, is_v2) = limits.into_iter().filter_map(|(name, is_v2)| Some((number(&dir.join(name))?, is_v2))).min()?;
        Some(Self { dir: dir.to_owned(), is_v2, bytes })
    }

    /// What the cgroup can still get: its page cache counts as free, as in `MemAvailable`. `None`: it is gone.
    pub fn available_bytes(&self) -> Option<u64> {
        let (usage, names) = match self.is_v2 {
            true => ("memory.current", ["active_file", "inactive_file", "file", "shmem"]),
            false => ("memory.usage_in_bytes", ["total_active_file", "total_inactive_file", "total_cache", "total_shmem"]),
        };
        let stat = fs::read_to_string(self.dir.join("memory.stat")).ok()?;
        let bytes = |name| stat.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok()).unwrap_or(0);
        let [active, inactive, files, shared] = names.map(bytes);
        // Pages stay on the file lists after `MADV_FREE`, even when they are used again.
        let cached = (active + inactive).min(files.saturating_sub(shared));
        Some(self.bytes.saturating_sub(number(&self.dir.join(usage))?.saturating_sub(cached)))
    }
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The limits below the machine's memory that apply to guests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryLimits {
    /// Those that also apply to this process, as the limit of a container does.
    pub node: Vec<MemoryLimit>,
    /// The lowest of the others.
    pub guest_bytes: Option<u64>,
}

impl MemoryLimits {
    /// Reads them. `guest_cgroups` are the cgroups that guests enter; in other hierarchies they stay in those of this process.
    pub fn read(guest_cgroups: &[PathBuf], machine_bytes: u64) -> Self {
        let text = |name| fs::read_to_string(Path::new("/proc/self").join(name)).unwrap_or_default();
        own_cgroup(&text("cgroup"), &text("mountinfo")).map_or_else(Self::default, |(mount, own)| {
            Self::below(&mount, &own, guest_cgroups.iter().find(|dir| dir.starts_with(&mount)).unwrap_or(&own), machine_bytes)
        })
    }

    fn below(mount: &Path, own: &Path, of_guests: &Path, machine_bytes: u64) -> Self {
        let all = of_guests.ancestors().take_while(|dir| dir.starts_with(mount)).filter_map(MemoryLimit::of);
        let (node, others): (Vec<_>, Vec<_>) = all.filter(|limit| limit.bytes < machine_bytes).partition(|it| own.starts_with(&it.dir));
        Self { node, guest_bytes: others.iter().map(|limit| limit.bytes).min() }
    }
}

/// The mount of the hierarchy with the memory controller, and the cgroup of this process in it.
fn own_cgroup(cgroups: &str, mountinfo: &str) -> Option<(PathBuf, PathBuf)> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let memberships = || cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (controllers, path) =
        memberships().find(|(list, _)| has_memory(list)).or_else(|| memberships().find(|(list, _)| list.is_empty()))?;
    mountinfo.lines().find_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        let is_it = if controllers.is_empty() { kind.starts_with("cgroup2 ") } else { kind.split(' ').nth(2).is_some_and(has_memory) };
        let mut fields = place.split(' ').skip(3).filter(|_| is_it);
        let (root, mount) = (fields.next()?, Path::new(fields.next()?));
        Some((mount.to_owned(), mount.join(Path::new(path).strip_prefix(root).ok()?)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_controller_is_found_in_either_version() {
        let mounts = "30 29 0:26 / /cg/unified rw - cgroup2 cgroup2 rw\n31 29 0:27 /outer /cg/memory rw - cgroup cgroup rw,memory\n";
        assert_eq!(own_cgroup("4:memory:/outer/a\n0::/b\n", mounts), Some(("/cg/memory".into(), "/cg/memory/a".into())));
        assert_eq!(own_cgroup("0::/b\n", mounts), Some(("/cg/unified".into(), "/cg/unified/b".into())));
    }

    #[test]
    fn a_limit_is_the_nodes_only_if_it_applies_to_daemon_and_guests() {
        let mount = tempfile::tempdir().unwrap();
        let [container, own, guests] = ["box", "box/mosixd.service", "box/mosix"].map(|name| mount.path().join(name));
        for (dir, max, high) in [(&container, "1000", "max"), (&own, "10", "max"), (&guests, "max", "300")] {
            fs::create_dir(dir).and_then(|()| fs::write(dir.join("memory.max"), max)).unwrap();
            fs::write(dir.join("memory.high"), high).unwrap();
        }
        fs::write(container.join("memory.current"), "900\n").unwrap();
        fs::write(container.join("memory.stat"), "anon 600\nfile 300\ninactive_file 150\nactive_file 50\n").unwrap();
        let limits = MemoryLimits::below(mount.path(), &own, &guests, 5000);
        let node: Vec<_> = limits.node.iter().map(|limit| (limit.bytes, limit.available_bytes())).collect();
        assert_eq!((node, limits.guest_bytes), (vec![(1000, Some(300))], Some(300)));
        assert_eq!(MemoryLimits::below(mount.path(), &own, &guests, 200), MemoryLimits::default());
    }
}
