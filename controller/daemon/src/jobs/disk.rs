//! `jobs.dir`: a directory for each job, and the bounds on them.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use mosix_config::Config;
use mosix_keeper::results::Results;
use mosix_keeper::store::{self, Folder, HISTORY, Ledger, Progress, Record, State};
use mosix_sys::procfs;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::blocking;
use crate::peer_stream::is_name;

/// Of one user on one node.
const MAX_JOBS: usize = 1000;
/// Disk space that jobs leave free.
const RESERVE_BYTES: u64 = 256 << 20;

#[derive(Debug, Clone)]
pub(super) struct Disk {
    dir: PathBuf,
    node: String,
    user_bytes: u64,
}

/// A job's directory, and its record as last read or written.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) folder: Folder,
    pub(super) record: Record,
}

/// A job whose record cannot be read. Its directory is left alone.
#[derive(Debug)]
pub(super) struct Damaged {
    pub(super) name: String,
    pub(super) folder: Folder,
    pub(super) cause: String,
}

impl Disk {
    pub(super) fn new(config: &Config) -> Self {
        let dir = config.jobs.dir.clone().unwrap_or_else(|| mosix_config::persistent_dir().join("jobs"));
        let dir = std::path::absolute(&dir).unwrap_or(dir).join(&config.name);
        Self { dir, node: config.name.clone(), user_bytes: config.checkpoints.user_mib.saturating_mul(1 << 20) }
    }

    fn folder(&self, name: &str) -> Result<Folder> {
        ensure!(is_name(name), "{name:?} is not the name of a job: `mosixctl jobs` lists them");
        Ok(Folder(self.dir.join(name)))
    }

    pub(super) async fn find(&self, name: &str) -> Result<Option<Job>> {
        blocking(&self.folder(name)?, Job::read).await
    }

    /// The jobs with an intact record, oldest first.
    pub(super) fn all(&self) -> Vec<Job> {
        self.scan().0
    }

    /// The same, and the others.
    pub(super) fn scan(&self) -> (Vec<Job>, Vec<Damaged>) {
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
            let name = entry.file_name().to_string_lossy().into_owned();
            let folder = Folder(entry.path());
            match folder.record() {
                Ok(Some(record)) => intact.push(Job { folder, record }),
                Ok(None) if folder.images().exists() || folder.has_keeper() => {
                    damaged.push(Damaged { name, folder, cause: "job.json is missing".into() });
                }
                // The directory is being created or removed.
                Ok(None) => {}
                Err(error) => damaged.push(Damaged { name, folder, cause: format!("{error:#}") }),
            }
        }
        intact.sort_by_key(|job| job.record.created_ms);
        (intact, damaged)
    }

    /// Whoever can change images can become root.
    fn make(&self, dir: &Path) -> Result<fs::File> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let top = fs::File::open(&self.dir)?;
        let is_private = top.metadata().is_ok_and(|found| found.uid() == 0 && found.mode() & 0o022 == 0);
        ensure!(is_private, "{} must be writable for root alone", self.dir.display());
        Ok(top)
    }

    /// A name that this node has never used.
    pub(super) fn new_name(&self) -> Result<String> {
        let (lock, counter) = (self.make(&self.dir)?, self.dir.join("last.json"));
        lock.lock()?;
        let number = store::load::<u64>(&counter)?.unwrap_or(0) + 1;
        store::store(&counter, &number)?;
        Ok(format!("{}-{number}", self.node))
    }

    pub(super) fn create(&self, record: Record) -> Result<Job> {
        let folder = self.folder(&record.name)?;
        self.make(&folder.0)?.sync_all()?;
        folder.set_record(&record)?;
        Ok(Job { folder, record })
    }

    /// The space for another job. Unless `user` is root, that user's quota counts, too.
    pub(super) fn room(&self, user: u32) -> Result<u64> {
        let disk = nix::sys::statvfs::fstatvfs(self.make(&self.dir)?)?;
        let free = (disk.blocks_available() * disk.fragment_size()).saturating_sub(RESERVE_BYTES);
        if user == 0 {
            return Ok(free);
        }
        let own: Vec<Job> = self.all().into_iter().filter(|job| job.record.uid == user).collect();
        ensure!(own.len() < MAX_JOBS, "user {user} has {MAX_JOBS} jobs on {}: remove some with `mosixctl jobs --remove`", self.node);
        let files = own.iter().flat_map(|job| [job.folder.0.clone(), job.folder.images()]).flat_map(fs::read_dir).flatten();
        Ok(free.min(self.user_bytes.saturating_sub(files.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum())))
    }

    pub(super) fn expect_persistent(&self) -> Result<()> {
        self.make(&self.dir)?;
        ensure!(statfs(&self.dir)?.filesystem_type() != TMPFS_MAGIC, "{} is in memory: set `jobs.dir` to a disk", self.dir.display());
        Ok(())
    }
}

impl Job {
    fn read(folder: Folder) -> Result<Option<Self>> {
        Ok(folder.record()?.map(|record| Self { folder, record }))
    }

    pub(super) fn state(&self) -> &State {
        &self.record.ledger.state
    }

    /// Whether this node answers for it.
    pub(super) fn is_here(&self) -> bool {
        matches!(self.state(), State::Running | State::Parked | State::Leaving(_))
    }

    /// Whether it has ended, and a reboot would delete a directory that it has taken along. May wait for a disk.
    pub(super) fn has_results_at_risk(&self) -> bool {
        *self.state() == State::Running && self.keeper().is_none() && Results::are_at_risk(&self.folder, &self.record)
    }

    /// PID of its keeper.
    pub(super) fn keeper(&self) -> Option<i32> {
        keeper(&self.folder)
    }

    /// The status of its last command, once all have ended.
    pub(super) fn status(&self, progress: &Progress) -> Option<i32> {
        self.record.roots.iter().map(|root| progress.statuses.get(root).copied()).collect::<Option<Vec<_>>>()?.pop()
    }

    /// Whether its keeper cannot store output. Root may use blocks that do not count as available, so on a nearly full disk a write decides.
    pub(super) fn is_disk_full(&self) -> bool {
        const PROBE_BYTES: usize = 64 << 10;
        let Ok(disk) = nix::sys::statvfs::statvfs(&self.folder.0) else { return false };
        let has_inodes = disk.files() == 0 || disk.files_available() > 0;
        if has_inodes && disk.blocks_available() * disk.fragment_size() > PROBE_BYTES as u64 {
            return false;
        }
        let probe = fs::File::options().write(true).custom_flags(libc::O_TMPFILE).open(&self.folder.0);
        let written = probe.and_then(|mut file| file.write_all(&[0; PROBE_BYTES]));
        written.is_err_and(|error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::Unsupported))
    }

    /// Writes the record to disk.
    pub(super) async fn store(&self) -> Result<()> {
        blocking(self, |job| job.folder.set_record(&job.record)).await
    }

    /// The same with a new state. Of a job that another node has, only the record stays.
    pub(super) async fn enter(&mut self, ledger: Ledger) -> Result<()> {
        self.record.ledger = ledger;
        self.store().await?;
        if self.is_here() { Ok(()) } else { blocking(self, |job| job.clear()).await }
    }

    pub(super) fn clear(&self) -> Result<()> {
        let names = HISTORY.iter().chain([&mosix_keeper::launch::FILE]);
        names.map(|name| self.folder.0.join(name)).filter(|path| path.exists()).try_for_each(fs::remove_file)?;
        super::protection::discard(&self.folder)?;
        self.folder.remove_images()
    }

    pub(super) async fn remove(&self) -> Result<()> {
        blocking(self, |job| job.clear().and_then(|()| Ok(fs::remove_dir_all(job.folder.0)?))).await
    }
}

fn keeper(folder: &Folder) -> Option<i32> {
    Some(getsockopt(&folder.with_socket(UnixStream::connect).ok()?, PeerCredentials).ok()?.pid())
}

/// The PID of a running job.
pub(super) fn first_process(folder: &Folder) -> Option<i32> {
    procfs::list(&procfs::leader_text(keeper(folder)?, "children").ok()?).min()
}
