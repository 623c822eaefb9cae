//! What a node needs to copy memory while the process runs.
//!
//! With precopy, the source's CRIU writes images without memory, and does not even scan most of it. At the target the pages go into the waiting
//! CRIU itself. If either end has no precopy, all memory is in the images, and is sent in the blackout.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use mosix_criu::images::pagemap::ADDRESS_SPACE_BYTES;
use mosix_criu::{Criu, kerndat};
use serde::{Deserialize, Serialize};

/// Proof that this node can use precopy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Precopy {
    /// CRIU's cache of kernel features.
    pub kerndat: PathBuf,
}

impl Precopy {
    /// Prepares the files for precopy in `state_dir`.
    ///
    /// # Errors
    /// The file system of `state_dir` does not support precopy, or CRIU's check fails. All memory then has to be in the images.
    pub fn find(criu: &Criu, state_dir: &Path) -> Result<Self> {
        supports_sparse_store(state_dir)
            .with_context(|| format!("{} cannot hold pre-copied memory: put state_dir on a tmpfs", state_dir.display()))?;
        let file = state_dir.join("criu.kdat");
        kerndat::prepare(criu, &file)?;
        Ok(Self { kerndat: file })
    }
}

/// Whether the file system supports a sparse file of the size of an address space.
fn supports_sparse_store(dir: &Path) -> std::io::Result<()> {
    let path = dir.join("probe");
    let result = File::create(&path).and_then(|file| file.set_len(ADDRESS_SPACE_BYTES));
    let _ = std::fs::remove_file(&path);
    result
}
