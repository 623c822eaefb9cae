//! `jobs.dir`: a directory for each job, and the bounds on them.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use antidote::{Mutex, MutexGuard};
use anyhow::{Context, Result, ensure};
use mosix_api::stored::job::{Progress, Record};
use mosix_api::stored::ledger::{Ledger, State};
use mosix_config::Config;
use mosix_keeper::store::output::{Log, delivered};
use mosix_keeper::store::{self, Folder, HISTORY};
use mosix_keeper::{results, save};
use mosix_sys::procfs;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::blocking;
use crate::peer_stream::is_name;

/// Of one user on one node, without those that have ended.
const MAX_JOBS: usize = 1000;
/// Disk space that jobs leave free.
const RESERVE_BYTES: u64 = 256 << 20;
/// What the directory and the small files of a job take on disk.
const RECORD_BYTES: u64 = 32 << 10;

#[derive(Debug, Clone)]
pub(super) struct Disk {
    dir: PathBuf,
    node: String,
    user_bytes: u64,
    /// By name. They change no more, so they are read only once.
    ended: Arc<Mutex<HashMap<String, Ended>>>,
}

/// A job of which only the record, the status and the output are left.
#[derive(Debug)]
struct Ended {
    uid: u32,
    created_ms: u64,
    bytes: u64,
    /// `attach` has delivered all its output.
    is_read: bool,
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
        Self { dir, node: config.name.clone(), user_bytes: config.checkpoints.user_mib.saturating_mul(1 << 20), ended: Arc::default() }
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

    /// The same, without most of those that have ended.
    pub(super) fn live(&self) -> Vec<Job> {
        self.scan_live().0
    }

    /// The jobs with an intact record, and the others.
    pub(super) fn scan(&self) -> (Vec<Job>, Vec<Damaged>) {
        self.read(self.names())
    }

    /// The same, without the [`Self::ended_names`].
    pub(super) fn scan_live(&self) -> (Vec<Job>, Vec<Damaged>) {
        let mut names = self.names();
        self.ended().retain(|name, _| names.remove(name));
        let (mut intact, damaged) = self.read(names);
        intact.retain(|job| Ended::of(job).map(|ended| self.ended().insert(job.record.name.clone(), ended)).is_none());
        (intact, damaged)
    }

    /// The jobs that the last [`Self::scan_live`] has left out.
    pub(super) fn ended_names(&self) -> Vec<String> {
        self.ended().keys().cloned().collect()
    }

    /// The ended jobs of a user that exceed the quota: first those whose output has been read, then the oldest.
    pub(super) fn surplus(&self, user: u32) -> Vec<Job> {
        let names: Vec<String> = {
            let ended = self.ended();
            let mut own: Vec<_> = ended.iter().filter(|(_, job)| job.uid == user && user != 0).collect();
            let mut bytes: u64 = own.iter().map(|(_, job)| job.bytes).sum();
            own.retain(|_| bytes > self.user_bytes);
            own.sort_by_key(|(_, job)| (!job.is_read, job.created_ms));
            let is_over = |(_, job): &(_, &Ended)| (bytes > self.user_bytes).then(|| bytes -= job.bytes).is_some();
            own.into_iter().take_while(is_over).map(|(name, _)| name.clone()).collect()
        };
        self.read(names).0
    }

    fn ended(&self) -> MutexGuard<'_, HashMap<String, Ended>> {
        self.ended.lock()
    }

    fn names(&self) -> HashSet<String> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_file()));
        directories.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    }

    fn read(&self, names: impl IntoIterator<Item = String>) -> (Vec<Job>, Vec<Damaged>) {
        let mut intact = Vec::new();
        let mut damaged = Vec::new();
        for name in names {
            let folder = Folder(self.dir.join(&name));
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
        self.ended().remove(&record.name);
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
        let own: Vec<Job> = self.live().into_iter().filter(|job| job.record.uid == user).collect();
        let active = own.iter().filter(|job| super::directories::is_active(job)).count();
        ensure!(active < MAX_JOBS, "user {user} has {MAX_JOBS} running or parked jobs on {}: wait until some have ended", self.node);
        Ok(free.min(self.user_bytes.saturating_sub(own.iter().map(Job::bytes).sum())))
    }

    pub(super) fn expect_persistent(&self) -> Result<()> {
        self.make(&self.dir)?;
        ensure!(statfs(&self.dir)?.filesystem_type() != TMPFS_MAGIC, "{} is in memory: set `jobs.dir` to a disk", self.dir.display());
        Ok(())
    }
}

impl Ended {
    fn of(job: &Job) -> Option<Self> {
        let Job { folder, record } = job;
        let has_status = *job.state() == State::Running && !folder.has_keeper() && job.status(&folder.progress().ok()?).is_some();
        let is_settled = || record.taken.is_empty() && !folder.images().exists() && save::frozen(folder).is_ok_and(|it| it.is_none());
        (has_status && is_settled() && !super::protection::is_suspended(folder)).then(|| Self {
            uid: record.uid,
            created_ms: record.created_ms,
            bytes: job.bytes() + RECORD_BYTES,
            is_read: Log::open(folder).is_ok_and(|log| delivered(folder) >= log.end),
        })
    }
}

impl Job {
    /// The size of its files and images.
    fn bytes(&self) -> u64 {
        let files = [self.folder.0.clone(), self.folder.images()].into_iter().flat_map(fs::read_dir).flatten();
        files.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len())).sum()
    }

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
        *self.state() == State::Running && self.keeper().is_none() && results::are_at_risk(&self.folder, &self.record)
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
