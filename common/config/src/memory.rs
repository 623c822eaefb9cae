//! Lending and borrowing memory.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Maximum of both sizes: 1 PiB.
const MAX_MIB: u64 = 1 << 30;

/// The settings of the memory server.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Memory {
    /// Maximum of idle memory that this node lends to others.
    pub lend_mib: u64,
    /// Which processes of this node may borrow.
    pub borrow: Borrowing,
    /// Maximum disk space for the second copies of one user's far pages.
    pub disk_mib: u64,
    /// Directory for these; absent: `$STATE_DIRECTORY` or `/var/lib/mosix`.
    pub dir: Option<PathBuf>,
}

/// Which processes may borrow memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Borrowing {
    /// None.
    Never,
    /// Those whose users ask for it.
    Request,
    /// Also those for which ushering finds no room.
    All,
}

impl Default for Memory {
    fn default() -> Self {
        Self { lend_mib: 0, borrow: Borrowing::Request, disk_mib: 64 << 10, dir: None }
    }
}

impl Memory {
    pub(crate) fn check(&self) -> Result<()> {
        for (key, mib) in [("lend_mib", self.lend_mib), ("disk_mib", self.disk_mib)] {
            ensure!(mib <= MAX_MIB, "memory.{key} = {mib} is above {MAX_MIB}; the unit is MiB");
        }
        ensure!(self.dir.as_ref().is_none_or(|dir| dir.is_absolute()), "memory.dir must be an absolute path");
        Ok(())
    }
}
