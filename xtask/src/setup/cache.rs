//! Keeps built tools for other clones of this machine.
//!
//! The cache has at most one archive for each tool. Its name has the hash of the tool's recipe, the operating system's release and the
//! Rust toolchain. It may be deleted at any time.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

use super::marker::hex;
use crate::steplog::output_of;
use crate::workspace::Workspace;

/// Names the cache's directory. An empty value switches the cache off.
pub(crate) const VARIABLE: &str = "MOSIX_TOOL_CACHE";

/// The cache's directory, which need not exist.
pub(crate) fn directory() -> Option<PathBuf> {
    if let Some(chosen) = std::env::var_os(VARIABLE) {
        return std::path::absolute(chosen).ok();
    }
    let base = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|base| base.is_absolute());
    Some(base.or_else(|| Some(std::env::home_dir()?.join(".cache")))?.join("mosix-tools"))
}

/// The place of one tool's archive.
pub(super) struct Entry {
    dir: PathBuf,
    archive: PathBuf,
    /// Paths below `.tools`. Those that do not exist are omitted.
    products: Vec<String>,
}

impl Entry {
    /// `None` if there are no products. The first one names the entry.
    pub(super) fn new(cache: &Path, workspace: &Workspace, recipe: &str, products: Vec<String>) -> Option<Self> {
        let mut hash = Sha256::new_with_prefix(recipe);
        for input in [Path::new("/etc/os-release"), &workspace.root().join("rust-toolchain.toml")] {
            hash.update(fs::read(input).unwrap_or_default());
        }
        let dir = cache.join(Path::new(products.first()?).file_name()?);
        Some(Self { archive: dir.join(hex(&hash.finalize()) + ".tar"), dir, products })
    }

    /// Replaces the tool's archive.
    pub(super) fn store(&self, workspace: &Workspace) -> Result<()> {
        let _ = fs::remove_dir_all(&self.dir);
        fs::create_dir_all(&self.dir).with_context(|| format!("cannot create {}", self.dir.display()))?;
        let partial = self.archive.with_extension(std::process::id().to_string());
        let products = self.products.iter().filter(|path| workspace.tools().join(path).exists());
        output_of(workspace.command("tar").arg("-cf").arg(&partial).arg("-C").arg(workspace.tools()).args(products))
            .and_then(|_| fs::rename(&partial, &self.archive).with_context(|| format!("cannot create {}", self.archive.display())))
            .inspect_err(|_| drop(fs::remove_file(&partial)))
    }

    /// Unpacks the products into `.tools`. A missing or truncated archive changes none of them.
    pub(super) fn restore(&self, workspace: &Workspace) -> Result<()> {
        let staging = workspace.tools().join("unpacked");
        let _ = fs::remove_dir_all(&staging);
        fs::create_dir(&staging)?;
        let restored = self.restore_through(&staging, workspace);
        fs::remove_dir_all(&staging)?;
        restored
    }

    fn restore_through(&self, staging: &Path, workspace: &Workspace) -> Result<()> {
        output_of(workspace.command("tar").args(["--no-same-owner", "-xf"]).arg(&self.archive).arg("-C").arg(staging))?;
        for product in self.products.iter().filter(|path| staging.join(path).symlink_metadata().is_ok()) {
            let target = workspace.tools().join(product);
            if target.is_dir() {
                fs::remove_dir_all(&target)?;
            }
            fs::create_dir_all(target.parent().context("a product has no directory")?)?;
            fs::rename(staging.join(product), target)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_clone_gets_only_a_whole_tool_of_the_same_recipe() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["first", "second"].map(|name| Workspace::at(&dir.path().join(name)));
        [&first, &second].into_iter().for_each(|clone| fs::create_dir_all(clone.tools_bin()).unwrap());
        let entry = |recipe| Entry::new(&dir.path().join("cache"), &first, recipe, vec!["bin/tool".into(), "absent".into()]).unwrap();
        let program = vec![7; 50_000];
        fs::write(first.tools_bin().join("tool"), &program).unwrap();
        entry("old").store(&first).unwrap();
        entry("new").store(&first).unwrap();
        assert!(entry("old").restore(&second).is_err());
        entry("new").restore(&second).unwrap();

        fs::File::options().write(true).open(entry("new").archive).unwrap().set_len(20_000).unwrap();
        assert!(entry("new").restore(&second).is_err());
        assert_eq!(fs::read(second.tools_bin().join("tool")).unwrap(), program);
    }
}
