//! Makes the images of a checkpoint fit this machine as it is now. The checkpoint itself is not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use mosix_api::checkpoint::{Content, MAPPED_PREFIX, Manifest};
use mosix_criu::images::cores::Cores;
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{Timens, Timespec};
use mosix_criu::images::{Records, fpu, mapped, unnamed, written};
use nix::libc;
use nix::time::ClockId;
use tempfile::TempDir;

/// Image with the clocks of the process, and what the clocks of one machine may differ by.
const CLOCKS: &str = "timens-0.img";
const CLOCK_SLACK_S: f64 = 5.0;
/// The image that lists deleted files. It is changed, so it must not be a link into the checkpoint.
const REMAPS: &str = "remap-fpath.img";
/// Where replaced libraries are kept while the process lives. A process with a deleted library could be neither moved nor saved.
const COPIES_IN: &str = "/var/tmp";
const COPIES_PREFIX: &str = "mosix-restored-";

/// Whether this is the saved version of a program or library.
pub(crate) fn is_copy(path: &Path) -> bool {
    path.strip_prefix(COPIES_IN).is_ok_and(|rest| rest.as_os_str().as_encoded_bytes().starts_with(COPIES_PREFIX.as_bytes()))
}

/// The folders are removed when this is dropped.
pub struct Images {
    /// The images for CRIU.
    pub(crate) dir: TempDir,
    /// The programs and libraries that have changed on this machine. The process gets copies of its own ones.
    pub replaced: Vec<PathBuf>,
    copies: Option<TempDir>,
    /// The deleted files of the process, until it has opened them.
    pub(crate) unnamed: Vec<File>,
}

impl Images {
    /// Files are as large as they are now. CRIU makes a time namespace if there are clocks to set.
    pub fn prepare(dir: &Path, manifest: &Manifest) -> Result<Self> {
        let new = tempfile::tempdir().context("cannot create a temporary directory")?;
        written::without_sizes(dir, new.path())?;
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let link = new.path().join(entry.file_name());
            let is_needed = entry.file_name() != CLOCKS || !has_own_clocks(&entry.path(), manifest.checkpoint.time_ms)?;
            if is_needed && !link.exists() {
                if entry.file_name() == REMAPS { fs::copy(entry.path(), link).map(drop) } else { symlink(entry.path(), link) }?;
            }
        }
        let mut cores = Cores::read(new.path())?;
        fpu::fit(&mut cores, fpu::Cpu::own())?;
        cores.save()?;
        let mut images = Self { dir: new, replaced: Vec::new(), copies: None, unnamed: Vec::new() };
        images.replace_programs(dir, manifest).context("cannot provide the saved programs and libraries of the process")?;
        written::accept_growth(images.dir.path())?;
        images.unnamed = unnamed::make_all(images.dir.path(), std::process::id())?;
        Ok(images)
    }

    /// The paths by which CRIU opens files and directories.
    pub(crate) fn paths(&self) -> Result<BTreeSet<PathBuf>> {
        Ok(Records::files(self.dir.path())?.regular().map(written::path_of).collect())
    }

    fn replace_programs(&mut self, dir: &Path, manifest: &Manifest) -> Result<()> {
        let mut others = BTreeMap::new();
        for file in mapped::programs(dir)? {
            let (name, path) = (format!("{MAPPED_PREFIX}{}", file.id), written::path_of(&file));
            if manifest.contents.get(&name).is_none_or(|content| !is_copy(&path) && is_unchanged(&path, content, file.mode)) {
                continue;
            }
            let copy = self.folder_for(file.id)?.join(path.file_name().unwrap_or(name.as_ref()));
            // For its user alone, and never set-user-ID.
            let mode = libc::S_IFREG | 0o500;
            fs::copy(dir.join(&name), &copy)?;
            chown(&copy, Some(manifest.checkpoint.uid), None).and_then(|()| fs::set_permissions(&copy, PermissionsExt::from_mode(mode)))?;
            others.insert(file.id, (copy, mode));
            self.replaced.push(path);
        }
        Ok(mapped::replace(self.dir.path(), &others)?)
    }

    /// Each copy has a folder of its own, so that it keeps its name.
    fn folder_for(&mut self, id: u32) -> std::io::Result<PathBuf> {
        let copies = match &self.copies {
            Some(copies) => copies,
            None => self.copies.insert(tempfile::Builder::new().prefix(COPIES_PREFIX).tempdir_in(COPIES_IN)?),
        };
        let folder = copies.path().join(id.to_string());
        fs::create_dir(&folder)?;
        [copies.path(), &folder].into_iter().try_for_each(|dir| fs::set_permissions(dir, PermissionsExt::from_mode(0o711)))?;
        Ok(folder)
    }
}

fn is_unchanged(path: &Path, content: &Content, mode: Option<u32>) -> bool {
    let Ok(file) = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path) else { return false };
    let is_alike =
        |now: fs::Metadata| now.is_file() && now.len() == content.bytes && mode.is_none_or(|mode| mode == now.permissions().mode());
    file.metadata().is_ok_and(is_alike) && Content::of(&file).is_ok_and(|now| now == *content)
}

/// Whether this machine's clocks have gone on since then as if the process had only waited. After a restart of the machine, or on another one, they have not.
fn has_own_clocks(image: &Path, time_ms: u64) -> Result<bool> {
    let then: Timens = Image::open(image, Kind::Timens)?.only()?;
    let waited = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() - time_ms as f64 / 1000.0;
    let went_on = |then: Timespec, clock: ClockId| -> Result<f64> {
        Ok(Duration::from(clock.now()?).as_secs_f64() - (then.tv_sec as f64 + then.tv_nsec as f64 / 1e9))
    };
    let is_same = |passed: f64| passed >= 0.0 && (passed - waited).abs() < CLOCK_SLACK_S;
    Ok(is_same(went_on(then.monotonic, ClockId::CLOCK_MONOTONIC)?) && went_on(then.boottime, ClockId::CLOCK_BOOTTIME)? >= 0.0)
}
