//! Memory handling of this node in moves, which depends on the capabilities of its CRIU.
//!
//! | | as the source | as the target |
//! |---|---|---|
//! | *patched* | images without memory; CRIU does not even scan most of it | pages go into the waiting CRIU itself |
//! | *plain* | images without memory; CRIU walks all page tables | pages go into a file; large mappings are copied from there after the start |
//! | none | all memory is in the images, and sent in the blackout | the same |
//!
//! An unpatched CRIU leaves out memory because it is given parent images that claim all of it (`mosix_criu::images::parent`).
//!
//! The two ends of a move may use different modes. If either end has no precopy, neither uses it.

use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use mosix_criu::images::pagemap::ADDRESS_SPACE_BYTES;
use mosix_criu::{Criu, kerndat};
use mosix_wire::control::MemoryMode;
use serde::{Deserialize, Serialize};

/// Time limit for querying CRIU's features.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How this node transfers memory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Precopy {
    /// CRIU with the MOSIX patches.
    Patched {
        /// CRIU's cache of kernel features.
        kerndat: PathBuf,
        /// CRIU can also leave shared memory to the shim.
        shared: bool,
    },
    /// Unpatched CRIU.
    Plain {
        /// Folder of a modified feature cache that makes CRIU leave pages out.
        kerndat_dir: PathBuf,
        /// Lazy restore: large mappings can be filled after the start.
        lazy: bool,
    },
}

impl Precopy {
    /// Selects the best mode and prepares its files in `state_dir`.
    ///
    /// # Errors
    /// The file system of `state_dir` or this CRIU does not support precopy. All memory then has to be in the images.
    pub fn find(criu: &Criu, state_dir: &Path) -> Result<Self> {
        supports_sparse_store(state_dir)
            .with_context(|| format!("{} cannot hold pre-copied memory: put state_dir on a tmpfs", state_dir.display()))?;
        let features = criu.features()?;
        if features.complete() {
            let file = state_dir.join("criu.kdat");
            kerndat::prepare(criu, &file)?;
            return Ok(Self::Patched { kerndat: file, shared: features.shared() });
        }
        let kerndat_dir = state_dir.join("plain");
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&kerndat_dir);
        made.with_context(|| format!("cannot create {}", kerndat_dir.display()))?;
        kerndat::prepare_plain(criu, &kerndat_dir).context("CRIU lacks the MOSIX patches, and the fallback does not work")?;
        let lazy = criu.kernel_features(TIMEOUT)?.lazy_pages == Some(true);
        Ok(Self::Plain { kerndat_dir, lazy })
    }

    /// The mode, for the record of a move.
    pub fn memory_mode(&self) -> MemoryMode {
        match self {
            Self::Patched { .. } => MemoryMode::Patched,
            Self::Plain { .. } => MemoryMode::Plain,
        }
    }
}

/// Whether the file system supports a sparse file of the size of an address space.
fn supports_sparse_store(dir: &Path) -> std::io::Result<()> {
    let path = dir.join("probe");
    let result = File::create(&path).and_then(|file| file.set_len(ADDRESS_SPACE_BYTES));
    let _ = std::fs::remove_file(&path);
    result
}
