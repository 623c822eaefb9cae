//! The directory of a job, in format 1. Only root can read it.
//!
//! | file | writer | content |
//! |---|---|---|
//! | `job.json` | `mosixd` | the [`Record`] |
//! | `progress.json` | the keeper | [`Progress`] |
//! | `output`, `delivered` | the keeper, `mosixd` | [`output`] |
//! | `launch.json` | `mosixd`, the keeper | [`crate::launch`] |
//! | `frozen.json` | [`crate::save`] | the original, until it is settled |
//! | `images/` | the same | a checkpoint, with the job's layout, links, unread input and archives |
//! | `results/` | `mosixd` | [`crate::results`] |
//! | `taken/` | `mosixd` | [`crate::taken`] |
//! | `keeper.sock`, `keeper.lock`, `save.lock` | | |

mod commit;
pub mod output;

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
pub use commit::commit;
use mosix_api::stored::job::{Progress, Record, VERSION};
use mosix_sys::durable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The files besides the images that a handover copies.
pub const HISTORY: [&str; 3] = [PROGRESS, output::LOG, output::DELIVERED];
const RECORD: &str = "job.json";
const PROGRESS: &str = "progress.json";

/// The directory of a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Folder(pub PathBuf);

impl Folder {
    /// Its checkpoint.
    pub fn images(&self) -> PathBuf {
        self.0.join("images")
    }

    /// Its checkpoint while that is written.
    pub(crate) fn partial_images(&self) -> PathBuf {
        self.images().with_added_extension("partial")
    }

    /// `None` if there is no such job.
    pub fn record(&self) -> Result<Option<Record>> {
        let pending = commit::pending(self)?;
        let record = load::<Record>(&self.0.join(RECORD))?.map(|stored| pending.unwrap_or(stored));
        ensure!(record.as_ref().is_none_or(|it| it.version == VERSION), "{} was written by a newer version", self.0.display());
        Ok(record)
    }

    /// Returns when it is on disk.
    pub fn set_record(&self, record: &Record) -> Result<()> {
        commit::finish(self)?;
        store(&self.0.join(RECORD), record)
    }

    /// Empty until a root has ended.
    pub fn progress(&self) -> Result<Progress> {
        Ok(load(&self.0.join(PROGRESS))?.unwrap_or_default())
    }

    /// Returns when it is on disk.
    pub fn set_progress(&self, progress: &Progress) -> Result<()> {
        store(&self.0.join(PROGRESS), progress)
    }

    /// Whether a keeper lives.
    pub fn has_keeper(&self) -> bool {
        File::open(self.0.join("keeper.lock")).is_ok_and(|file| file.try_lock_shared().is_err())
    }

    /// Waits for the lock `keeper` or `save`.
    pub fn lock(&self, name: &str) -> Result<File> {
        let path = self.0.join(format!("{name}.lock"));
        File::create(&path).and_then(|file| file.lock().map(|()| file)).with_context(|| format!("cannot lock {}", path.display()))
    }

    /// Calls `work` with a path of the keeper's socket that fits into `sockaddr_un`.
    pub fn with_socket<T>(&self, work: impl FnOnce(String) -> std::io::Result<T>) -> std::io::Result<T> {
        let dir = File::open(&self.0)?;
        work(format!("/proc/self/fd/{}/keeper.sock", dir.as_raw_fd()))
    }

    /// Deletes the checkpoint, if there is one.
    pub fn remove_images(&self) -> Result<()> {
        let all = [self.images(), self.partial_images()];
        let remove = |dir: &PathBuf| fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()));
        all.iter().filter(|dir| dir.exists()).try_for_each(remove)
    }
}

/// Differs after each start of this machine or container. The first call reads it, and must be made in the node's PID namespace.
pub fn boot() -> String {
    static BOOT: LazyLock<String> = LazyLock::new(|| {
        let init = mosix_sys::procfs::Stat::read(1).ok().and_then(|stat| stat.start_ticks());
        format!("{} {}", kernel_boot(), init.unwrap_or(0))
    });
    BOOT.clone()
}

pub(crate) fn kernel_boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Reads JSON; `None` if there is no such file.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Replaces a JSON file in one step, and returns when that is on disk.
pub fn store(path: &Path, value: &impl Serialize) -> Result<()> {
    durable::replace(path, &serde_json::to_vec(value)?).with_context(|| format!("cannot write {}", path.display()))
}
