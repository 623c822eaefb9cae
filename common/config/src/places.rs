//! What `mosixd` and its shims need of this machine: programs, and control groups.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

use crate::Config;

/// The cgroup-v2 directories below which moved processes run and are frozen. They may not exist yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CgroupRoots {
    /// For guests of other homes.
    pub guests: PathBuf,
    /// For shims and for this home's processes, which the guests' limits and CPU weight must not affect.
    pub home: PathBuf,
}

impl CgroupRoots {
    /// Both directories. Shims of the previous release, which outlive an upgrade, keep everything below `guests`.
    pub fn all(&self) -> [&Path; 2] {
        [&self.guests, &self.home]
    }

    /// The file with the guests' CPU weight. `None` if the `cpu` controller is not enabled for their cgroup.
    pub fn guest_weight_file(&self) -> Option<PathBuf> {
        Some(self.guests.join("cpu.weight")).filter(|file| file.exists())
    }
}

impl Config {
    /// Cgroup-v2 directory for guests of other homes, which may not exist yet.
    ///
    /// # Errors
    /// No cgroup v2 is mounted, or the configured directory is not in one.
    pub fn freezer_root(&self) -> Result<PathBuf> {
        match &self.node.freezer_root {
            Some(dir) => in_cgroup2(dir),
            None => Ok(cgroup2_mount()?.join("mosix")),
        }
    }

    /// The directories for guests and for this home's processes.
    ///
    /// # Errors
    /// No cgroup v2 is mounted, or the configured directory is not in one.
    pub fn cgroup_roots(&self) -> Result<CgroupRoots> {
        let guests = self.freezer_root()?;
        // A sibling, because weights count among siblings. The top of the hierarchy has none.
        let mut sibling = guests.components().as_path().as_os_str().to_owned();
        sibling.push("-home");
        let home = in_cgroup2(Path::new(&sibling)).unwrap_or_else(|_| guests.join("home"));
        Ok(CgroupRoots { guests, home })
    }

    /// All cgroups in which moved processes run or are frozen.
    pub fn cgroups_of_guests(&self) -> Vec<PathBuf> {
        let roots = self.cgroup_roots().into_iter().flat_map(|roots| [roots.guests, roots.home]);
        roots.chain(self.node.guest_cgroups.iter().chain(&self.node.dump_cgroups).cloned()).collect()
    }

    /// Path of CRIU. [`private_criu`] precedes one beside the running program or on `PATH`, which may lack our patches.
    ///
    /// # Errors
    /// It is not installed.
    pub fn criu(&self) -> Result<PathBuf> {
        if let Some(configured) = &self.programs.criu {
            return find_program(Some(configured), "criu");
        }
        let found = private_criu().filter(|path| path.is_file()).or_else(|| find_program(None, "criu").ok());
        found.context("CRIU is not installed: run `mosixctl build-criu`, or set programs.criu")
    }

    /// Path of `mosix-agent`.
    ///
    /// # Errors
    /// It is not installed.
    pub fn agent(&self) -> Result<PathBuf> {
        find_program(self.programs.agent.as_deref(), "mosix-agent")
    }

    /// Path of `mosix-shim`.
    ///
    /// # Errors
    /// It is not installed.
    pub fn shim(&self) -> Result<PathBuf> {
        find_program(self.programs.shim.as_deref(), "mosix-shim")
    }
}

/// Where `mosixctl build-criu` installs CRIU: `PREFIX/lib/mosix/criu` if the running program is in `PREFIX/bin`. That is not on `PATH`, so
/// other programs keep the system's CRIU. `None` without `/proc`.
pub fn private_criu() -> Option<PathBuf> {
    private_criu_of(&std::env::current_exe().ok()?)
}

fn private_criu_of(program: &Path) -> Option<PathBuf> {
    let dir = program.parent()?;
    Some(dir.parent().unwrap_or(dir).join("lib/mosix/criu"))
}

/// The default directory for large data on disk: the service's, or `/var/lib/mosix`.
pub fn persistent_dir() -> PathBuf {
    std::env::var_os("STATE_DIRECTORY").and_then(|dirs| std::env::split_paths(&dirs).next()).unwrap_or_else(|| "/var/lib/mosix".into())
}

/// In another file system the freezer's control files would be ordinary files: the process would not be frozen, and would run in parallel
/// with its copy.
fn in_cgroup2(dir: &Path) -> Result<PathBuf> {
    let existing = dir.ancestors().find(|dir| dir.exists());
    if !existing.is_some_and(|dir| statfs(dir).is_ok_and(|found| found.filesystem_type() == CGROUP2_SUPER_MAGIC)) {
        bail!("node.freezer_root = {} is not in a cgroup-v2 file system: give an absolute path below its mount", dir.display());
    }
    Ok(dir.to_owned())
}

fn cgroup2_mount() -> Result<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").context("cannot read the mounts")?;
    let mount = mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let (dir, kind) = (fields.next()?, fields.next()?);
        (kind == "cgroup2").then(|| PathBuf::from(dir))
    });
    mount.context("no cgroup v2 is mounted, which is needed to freeze processes: mount one, or set node.freezer_root")
}

fn find_program(configured: Option<&Path>, name: &str) -> Result<PathBuf> {
    if let Some(path) = configured {
        return if path.is_file() { Ok(path.to_owned()) } else { bail!("programs.{name} = {}: no such file", path.display()) };
    }
    let beside = std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.join(name)));
    let search = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&search).map(|dir| dir.join(name));
    match beside.into_iter().chain(on_path).find(|path| path.is_file()) {
        Some(path) => Ok(path),
        None => bail!("{name} is neither beside mosixd nor on PATH: install it, or name it in [programs]"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_of_one_prefix_share_their_criu() {
        for (program, criu) in [
            ("/usr/local/bin/mosixctl", "/usr/local/lib/mosix/criu"),
            ("/usr/local/bin/mosixd (deleted)", "/usr/local/lib/mosix/criu"),
            ("/usr/bin/mosixctl", "/usr/lib/mosix/criu"),
            ("/mosixd", "/lib/mosix/criu"),
        ] {
            assert_eq!(private_criu_of(Path::new(program)), Some(criu.into()), "{program}");
        }
    }
}
