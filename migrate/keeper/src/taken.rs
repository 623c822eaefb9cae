//! The directories that a job has taken along, as one node knows them. `mosixd` is the only writer.
//!
//! | file in the job's directory | content, in postcard, for entry N of [`Record::taken`] |
//! |---|---|
//! | `taken/N.history` | its [`History`] |
//! | `taken/N.backing` | whether another copy exists |
//! | `taken/N.download` | the token and manifest of the last download, until a [`Fetched`] confirms it |
//! | `images/taken-N.history` | the history in a handover |
//! | `images/taken-N.undo` | the manifest of a copy that has arrived, until the job runs |

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use mosix_api::jobs::Taken;
use mosix_api::stored::archive::{Archive, Backing, Owner};
use mosix_api::stored::job::Record;
use mosix_api::stored::manifest::{History, Manifest};
use mosix_sys::durable::publish;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::copy::{self, Bundle, Rule, Tree, User};
use crate::store::Folder;
use crate::{archive, layout, results};

/// One directory of a job on this node.
#[derive(Debug, Clone, Copy)]
pub struct Directory<'a> {
    folder: &'a Folder,
    record: &'a Record,
    taken: &'a Taken,
    index: usize,
}

impl<'a> Directory<'a> {
    /// All that the job has taken along.
    pub fn all(folder: &'a Folder, record: &'a Record) -> impl Iterator<Item = Self> {
        record.taken.iter().enumerate().map(move |(index, taken)| Self { folder, record, taken, index })
    }

    /// The same on all nodes.
    pub fn path(self) -> &'a Path {
        &self.taken.dir
    }

    /// Whether it was taken from this node.
    pub fn is_from(self, node: &str) -> bool {
        self.taken.node == node
    }

    /// Adds the history to the images, before a handover between these nodes.
    pub fn send(self, from: &str, to: &str) -> Result<()> {
        let Some(bundle) = self.saved_bundle()? else { return Ok(()) };
        let mut history = if self.is_from(from) { History::new(bundle.manifest().clone()) } else { self.history()? };
        history.groups.clone_from(&bundle.history().groups);
        store(&self.image("history"), &history)?;
        if self.is_from(to) {
            history.record_return(bundle.manifest());
            store(&self.file("history"), &history)?;
        }
        Ok(())
    }

    /// Records that another node has the job, with the version in the images.
    pub fn mark_sent(self) -> Result<()> {
        if matches!(self.backing()?, Backing::Assumed) {
            return Ok(());
        }
        self.saved_bundle()?.map_or(Ok(()), |bundle| self.set_backing(&Backing::Verified(bundle.manifest().clone())))
    }

    /// Unpacks the version in the images on `node`: into the original if that is here, and otherwise into a vacant place. Returns warnings.
    pub fn receive(self, node: &str) -> Result<Vec<String>> {
        let Some((archive, file)) = self.saved()? else {
            let is_inside_another = layout::load(self.folder)?.archived().iter().any(|outer| self.path().starts_with(outer));
            return self.set_backing(if is_inside_another { &Backing::None } else { &Backing::Removed }).map(|()| Vec::new());
        };
        let mut bundle = archive::open_bundle(&archive, self.owner(), &file)?;
        let mut history: History = load(&self.image("history"))?.unwrap_or_default();
        bundle.set_history(history.clone());
        // Nodes that share an empty directory cannot tell that from its contents.
        let is_original = self.is_from(node) || bundle.manifest().is_empty() && self.tree().may_be_source_of(bundle.manifest());
        let rule = if self.is_from(node) {
            Rule::Merge { taken_ms: self.taken.time_ms, job: &self.record.name }
        } else {
            archive::expect_vacant(self.path())?;
            Rule::Add
        };
        if !is_original {
            store(&self.image("undo"), bundle.manifest())?;
        }
        let outcome = archive::apply(&archive, self.owner(), &bundle, rule)?;
        if self.is_from(node) {
            history = History::default();
            history.groups.clone_from(&bundle.history().groups);
        } else {
            archive::user(&archive, self.owner()).run(|| copy::record_arrival(&mut history, bundle.manifest(), &self.tree()))?;
        }
        store(&self.file("history"), &history)?;
        self.set_backing(if is_original { &Backing::Assumed } else { &Backing::None })?;
        archive::Saved { archive: &archive, file, owner: self.owner(), boot: "" }.mark_present()?;
        Ok(outcome.warnings)
    }

    /// Deletes the copy that [`Self::receive`] has made for a job that never ran here, unless a process has written to it.
    pub fn withdraw(self) -> Result<()> {
        if let Some(manifest) = load::<Manifest>(&self.image("undo"))?
            && let Some((archive, _)) = self.saved()?
        {
            archive::user(&archive, self.owner()).run(|| copy::remove(&self.tree(), &manifest))?;
        }
        Ok(())
    }

    /// Writes the archive for a download, in at most `limit` bytes.
    pub fn pack(self, token: u64, to: &Path, limit: u64) -> Result<()> {
        ensure!(
            !self.awaits_restore()?,
            "the job's directories are not restored yet after a reboot: try again, or see the log of its mosixd"
        );
        ensure!(!self.is_removed(), "the job's copy of {} has been removed from its home", self.path().display());
        let history = self.history()?;
        let user = User::new(self.owner(), history.groups.as_deref());
        let file = File::create(to)?;
        let bundle = user.run(|| copy::pack(&self.tree(), history, file, limit))?;
        store(&self.file("download"), &(token, bundle.manifest()))
    }

    /// Records a [`Fetched`].
    pub fn mark_fetched(self, token: u64, is_verified: bool) -> Result<()> {
        let download = load::<(u64, Manifest)>(&self.file("download"))?.filter(|(last, _)| *last == token);
        let (_, manifest) = download.context("another command is fetching from this job")?;
        match self.backing()? {
            Backing::Assumed | Backing::Removed => {}
            _ if is_verified => self.set_backing(&Backing::Verified(manifest))?,
            _ => self.set_backing(&Backing::Assumed)?,
        }
        Ok(fs::remove_file(self.file("download"))?)
    }

    /// Whether it may have files that exist nowhere else. Reads all of a fetched directory.
    pub fn is_unfetched(self) -> Result<bool> {
        match self.backing()? {
            Backing::Removed => Ok(false),
            _ if self.awaits_restore()? => Ok(true),
            Backing::Assumed => Ok(false),
            Backing::None => self.user()?.run(|| Ok(!self.tree().is_vacant())),
            Backing::Verified(manifest) => self.user()?.run(|| Ok(!self.tree().is_covered_by(&manifest)?)),
        }
    }

    /// Whether a verified copy was made. The directory may have changed since.
    pub fn was_copied(self) -> bool {
        matches!(self.backing(), Ok(Backing::Verified(_)))
    }

    /// Deletes it if each of its files has a verified copy, and no process uses it.
    pub fn remove_if_redundant(self) -> Result<()> {
        if let Backing::Verified(manifest) = self.backing()?
            && !crate::copy::is_in_use(self.path())
            && self.user()?.run(|| copy::remove(&self.tree(), &manifest))?
        {
            self.set_backing(&Backing::Removed)?;
        }
        Ok(())
    }

    /// Gives the path up to another job, if the copy is gone.
    pub fn release_if_vacant(self) -> Result<()> {
        if !self.tree().is_vacant() {
            return Ok(());
        }
        ensure!(!self.awaits_restore()?, "{} is about to be restored for job {}: try again", self.path().display(), self.record.name);
        self.set_backing(&Backing::Removed)
    }

    /// Whether the job's directories are only in its saved [`Results`].
    pub fn awaits_restore(self) -> Result<bool> {
        Ok(results::load(self.folder)?.is_some_and(|results| results::has_rebooted(&results)))
    }

    pub(crate) fn is_removed(self) -> bool {
        matches!(self.backing(), Ok(Backing::Removed))
    }

    /// Describes the directory as it is now.
    pub(crate) fn archive(self) -> Result<Archive> {
        Ok(Archive { groups: self.history()?.groups, ..archive::describe(self.path())? })
    }

    fn saved(self) -> Result<Option<(Archive, PathBuf)>> {
        let found = layout::load(self.folder)?.archives.into_iter().enumerate().find(|(_, archive)| archive.path == self.path());
        Ok(found.map(|(index, archive)| (archive, archive::file_in(&self.folder.images(), index))))
    }

    /// `None` also if an older release has saved the job.
    fn saved_bundle(self) -> Result<Option<Bundle>> {
        self.saved()?.map_or(Ok(None), |(_, file)| Bundle::open(&File::open(file)?))
    }

    fn history(self) -> Result<History> {
        Ok(load(&self.file("history"))?.unwrap_or_default())
    }

    fn backing(self) -> Result<Backing> {
        Ok(load(&self.file("backing"))?.unwrap_or_default())
    }

    fn set_backing(self, backing: &Backing) -> Result<()> {
        store(&self.file("backing"), backing)
    }

    fn tree(self) -> Tree {
        Tree::directory(self.path())
    }

    fn owner(self) -> Owner {
        (self.record.uid, self.record.gid)
    }

    fn user(self) -> Result<User> {
        Ok(User::new(self.owner(), self.history()?.groups.as_deref()))
    }

    fn file(self, kind: &str) -> PathBuf {
        self.folder.0.join(format!("taken/{}.{kind}", self.index))
    }

    fn image(self, kind: &str) -> PathBuf {
        self.folder.images().join(format!("taken-{}.{kind}", self.index))
    }
}

fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let read = || match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => anyhow::Ok(None),
        bytes => Ok(Some(postcard::from_bytes(&bytes?)?)),
    };
    read().with_context(|| format!("cannot read {}", path.display()))
}

/// Replaces the file in one step, and returns when that is on disk.
fn store(path: &Path, value: &impl Serialize) -> Result<()> {
    let write = || {
        let dir = path.parent().unwrap_or(path);
        if !dir.exists() {
            fs::create_dir(dir)?;
            File::open(dir.join(".."))?.sync_all()?;
        }
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(&postcard::to_stdvec(value)?)?;
        anyhow::Ok(publish(file.path(), path)?)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
