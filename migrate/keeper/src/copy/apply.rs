//! Carries out a plan. No file is replaced or removed before all new ones are on disk and verified.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use mosix_api::stored::manifest::{Contents, History, Name, contents_of, parent};
use rustix::fs::{CWD, FileType, Mode, RenameFlags, mknodat, renameat_with};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::copy::bundle::Writer;
use crate::copy::plan::{Plan, Step};
use crate::copy::tree::{Scan, Tree, inode, is_same_version};
use crate::copy::workspace::Workspace;
use crate::copy::{Bundle, attributes, change, contents, processes};

/// The temporary path of each new file. A new directory is staged with everything in it.
pub(crate) type Staged<'a> = BTreeMap<&'a OsStr, PathBuf>;

pub(crate) struct Update<'a> {
    pub(crate) tree: &'a Tree,
    pub(crate) local: &'a Scan,
    pub(crate) plan: &'a Plan,
    pub(crate) workspace: &'a mut Workspace,
}

impl<'a> Update<'a> {
    pub(crate) fn stage(&mut self, bundle: &Bundle) -> Result<Staged<'a>> {
        let mut staged = Staged::new();
        let entries = &bundle.manifest().entries;
        for (name, step) in self.plan.iter().filter(|(_, step)| step.creates()) {
            let path = match staged.get(parent(name)) {
                Some(dir) => dir.join(Path::new(name).file_name().unwrap_or_default()),
                None => self.workspace.stage_in(&self.tree.path(parent(name))).with_context(|| self.cannot("write", name))?,
            };
            let created = if let Step::Link(source) = step {
                let source = staged.get(source.as_os_str()).cloned().unwrap_or_else(|| self.tree.path(source));
                change(|| fs::hard_link(source, &path))
            } else {
                create(bundle, name, &entries[name].contents, &path)
            };
            created.with_context(|| self.cannot("write", name))?;
            staged.insert(name, path);
        }
        for (name, path) in staged.iter().rev() {
            if let Step::Put(wanted) = &self.plan[*name] {
                let expected = &entries[*name].contents;
                if matches!(expected, Contents::File { .. }) {
                    let found = contents::of(path).with_context(|| self.cannot("verify", name))?;
                    ensure!(found == *expected, "{}: the checksum of its copy is wrong", self.cannot("write", name));
                }
                attributes::set(path, wanted).with_context(|| self.cannot("set the attributes of", name))?;
            }
        }
        if !staged.is_empty() {
            self.workspace.sync().with_context(|| self.cannot("sync", OsStr::new("")))?;
        }
        Ok(staged)
    }

    /// Saves local files as `STEM.tar` in the top directory, or as `STEM.2.tar` and so on if that has other contents.
    pub(crate) fn back_up(&mut self, names: &[&Name], stem: &str) -> Result<()> {
        let mut path = self.tree.top.join(format!("{stem}.tar"));
        let mut number = 1;
        while path.symlink_metadata().is_ok() {
            if let Some(earlier) = contents::open(&path).ok().and_then(|file| Bundle::open(&file).ok()?)
                && names.iter().all(|name| contents_of(&earlier.manifest().entries, name) == contents_of(&self.local.entries, name))
            {
                return Ok(self.workspace.sync()?);
            }
            number += 1;
            path.set_file_name(format!("{stem}.{number}.tar"));
        }
        let staged = self.workspace.stage_in(&self.tree.top)?;
        let file = create_file(&staged)?;
        let mut writer = Writer::new(self.tree, file.try_clone()?, u64::MAX);
        for name in names {
            writer.add(name, self.local.metadata[*name].clone())?;
        }
        writer.finish(History::default())?;
        change(|| file.sync_all())?;
        rename_new(&staged, &path)?;
        Ok(change(|| File::open(&self.tree.top)?.sync_all())?)
    }

    /// Fails if a process would go on writing to a file that has lost its name.
    pub(crate) fn expect_no_writers(&self) -> Result<()> {
        let unlinked = self.plan.iter().filter(|(_, step)| !matches!(step, Step::Adjust(_)));
        let files: BTreeMap<_, _> = unlinked.filter_map(|(name, _)| Some((inode(self.local.metadata.get(name)?), name))).collect();
        if files.is_empty() {
            return Ok(());
        }
        for (pid, file) in processes::writers(&self.tree.top.canonicalize()?) {
            if let Some(name) = files.get(&inode(&file)) {
                bail!("{}: process {pid} has it open for writing; try again when that has ended", self.cannot("replace", name));
            }
        }
        Ok(())
    }

    /// Removals come first: beside an old journal, SQLite would roll the job's database back.
    pub(crate) fn commit(&mut self, staged: &Staged<'_>) -> Result<()> {
        for (name, _) in self.plan.iter().rev().filter(|(_, step)| **step == Step::Remove) {
            self.remove(name).with_context(|| self.cannot("remove", name))?;
        }
        for (name, path) in staged.iter().filter(|(name, _)| !staged.contains_key(parent(name))) {
            self.install(name, path).with_context(|| self.cannot("replace", name))?;
        }
        self.workspace.clean().with_context(|| self.cannot("clean up", OsStr::new("")))?;
        self.plan.keys().rev().try_for_each(|name| self.adjust(name))
    }

    /// Carries out the name's [`Step::Adjust`], if it has one. The attributes of another user's file stay.
    pub(crate) fn adjust(&mut self, name: &OsStr) -> Result<()> {
        let Some(Step::Adjust(wanted)) = self.plan.get(name) else { return Ok(()) };
        let path = self.tree.path(name);
        let found = &self.local.metadata[name];
        if geteuid().is_root() || found.uid() == geteuid().as_raw() {
            if found.is_dir() {
                self.workspace.make_writable(&path)?;
            }
            attributes::set(&path, wanted).with_context(|| self.cannot("set the attributes of", name))?;
            self.workspace.release(&path);
        }
        Ok(())
    }

    fn remove(&mut self, name: &OsStr) -> Result<()> {
        let path = self.tree.path(name);
        self.workspace.make_writable(&self.tree.path(parent(name)))?;
        self.expect_unchanged(name)?;
        change(|| if self.local.metadata[name].is_dir() { fs::remove_dir(&path) } else { fs::remove_file(&path) })?;
        self.workspace.release(&path);
        Ok(())
    }

    fn install(&mut self, name: &OsStr, staged: &Path) -> Result<()> {
        let path = self.tree.path(name);
        let Some(old) = self.local.metadata.get(name) else { return Ok(rename_new(staged, &path)?) };
        self.expect_unchanged(name)?;
        let new = staged.symlink_metadata()?;
        if !old.is_dir() && !new.is_dir() {
            return Ok(change(|| fs::rename(staged, &path))?);
        }
        match change(|| renameat_with(CWD, staged, CWD, &path, RenameFlags::EXCHANGE)) {
            Err(error) if is_unsupported(&error) => {
                self.remove(name)?;
                rename_new(staged, &path)?;
            }
            result => result?,
        }
        self.workspace.release(&path);
        Ok(())
    }

    /// Staging may have taken long. A directory has been emptied by now.
    fn expect_unchanged(&self, name: &OsStr) -> Result<()> {
        let path = self.tree.path(name);
        let old = &self.local.metadata[name];
        let is_unchanged =
            if old.is_dir() { fs::read_dir(path)?.next().is_none() } else { is_same_version(old, &path.symlink_metadata()?) };
        ensure!(is_unchanged, "another process has just changed it; try again");
        Ok(())
    }

    fn cannot(&self, verb: &str, name: &OsStr) -> String {
        format!("cannot {verb} {}", self.tree.path(name).display())
    }
}

fn create(bundle: &Bundle, name: &OsStr, contents: &Contents, path: &Path) -> io::Result<()> {
    match contents {
        Contents::Directory => change(|| DirBuilder::new().mode(0o700).create(path)),
        Contents::Symlink(target) => change(|| symlink(target, path)),
        Contents::Fifo => change(|| mknodat(CWD, path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)),
        Contents::File { size, .. } => {
            let file = create_file(path)?;
            bundle.extract(name, &file)?;
            change(|| file.set_len(*size))?;
            // NFS reports a full disk here.
            change(|| nix::unistd::close(file))
        }
        Contents::Unknown => Err(io::ErrorKind::InvalidData.into()),
    }
}

pub(crate) fn create_file(path: &Path) -> io::Result<File> {
    change(|| File::options().write(true).create_new(true).mode(0o600).open(path))
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match change(|| renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)) {
        Err(error) if is_unsupported(&error) && to.symlink_metadata().is_err() => change(|| fs::rename(from, to)),
        result => result,
    }
}

/// NFS has no flags for rename(2).
fn is_unsupported(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::INVAL)
}
