//! Gives a node of a lab less memory than the machine has.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_lab::{Exec, Lab};

const V1_MOUNT: &str = "/sys/fs/cgroup/memory";

/// A memory cgroup with all processes of a node. Drop it after the lab.
#[derive(Debug)]
pub struct MemoryLimit(PathBuf);

impl MemoryLimit {
    /// The cgroup below which limits are created.
    ///
    /// # Errors
    /// This machine cannot limit a node.
    pub fn parent() -> Result<PathBuf> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let (_, own) = own.lines().find_map(|line| line.split_once(":memory:/")).context("needs the memory controller of cgroup v1")?;
        Ok(Path::new(V1_MOUNT).join(own))
    }

    /// Limits what the node with this index allocates from now on.
    ///
    /// # Errors
    /// The cgroup cannot be created.
    pub fn new(lab: &Lab, node: usize, mib: u64) -> Result<Self> {
        let limit = Self(Self::parent()?.join(format!("mosix-lab-{}-{node}", lab.id())));
        fs::create_dir_all(&limit.0).with_context(|| format!("cannot create {}", limit.0.display()))?;
        limit.set(mib)?;
        let enter = format!("for p in /proc/[0-9]*; do echo ${{p#/proc/}} >{}/cgroup.procs; done; true", limit.0.display());
        lab.nodes()[node].output(Exec::new(["sh", "-c", &enter]).throttled(false))?;
        Ok(limit)
    }

    /// Changes the limit.
    ///
    /// # Errors
    /// The node uses more.
    pub fn set(&self, mib: u64) -> Result<()> {
        fs::write(self.0.join("memory.limit_in_bytes"), format!("{mib}M")).context("cannot set the memory limit")
    }

    /// The number of the node's processes that the OOM killer has ended.
    pub fn kills(&self) -> Option<u64> {
        fs::read_to_string(self.0.join("memory.oom_control")).ok()?.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
