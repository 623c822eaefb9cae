//! When an archive is unpacked: only if the system has deleted its original. What a person has deleted stays deleted.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use mosix_api::stored::archive::{Archive, Identity, Owner, Seen};

use super::{expect_same_owner, open_bundle, pack, tree, unpack, user};
use crate::store;

/// logind empties these when the last session of their user ends. `mosixd` keeps one open, but not through a shutdown.
const EMPTIED_BY_LOGIND: [&str; 2] = ["/dev/shm", "/run/user"];

/// `None` if nothing is there, or if its file system has no birth times.
pub(super) fn identity(path: &Path) -> Option<Identity> {
    let found = fs::symlink_metadata(path).ok()?;
    Some(Identity { inode: found.ino(), born: found.created().ok()? })
}

/// An archive on disk.
#[derive(Debug)]
pub(crate) struct Saved<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) file: PathBuf,
    pub(crate) owner: Owner,
    /// The [`store::boot`] in which it was packed.
    pub(crate) boot: &'a str,
}

impl Saved<'_> {
    /// Puts back what a boot has deleted. If the user `insists`, it puts back all files that are missing.
    pub(crate) fn provide(&self, has_rebooted: bool, insists: bool) -> Result<()> {
        let seen = self.seen();
        expect_same_owner(self.archive, self.owner, seen.identity)?;
        let is_lost = seen.boot != store::boot() && (seen.identity.is_none() || seen.identity != identity(&self.archive.path));
        if insists {
            unpack(self.archive, self.owner, &self.file, false)?;
        } else if is_lost && !seen.is_deleted {
            unpack(self.archive, self.owner, &self.latest(), has_rebooted)?;
        } else if seen.is_deleted || seen.boot == store::boot() {
            return Ok(());
        }
        self.mark_present()
    }

    /// Records that the original is in place now.
    pub(crate) fn mark_present(&self) -> Result<()> {
        self.mark(false)
    }

    /// Before a shutdown: sees to it that the files that were deleted since the archive was packed do not return after the boot.
    pub(crate) fn forget_deleted(&self, room: u64) -> Result<()> {
        if self.seen().boot != store::boot() || EMPTIED_BY_LOGIND.iter().any(|dir| self.archive.path.starts_with(dir)) {
            return Ok(());
        }
        if self.is_missing() {
            return self.mark(true);
        }
        let bundle = open_bundle(self.archive, self.owner, &self.latest())?;
        if user(self.archive, self.owner).run(|| Ok(tree(self.archive).lacks_any_of(bundle.manifest())))? {
            let new = self.file.with_extension("new");
            pack(self.archive, self.owner, &new, room).inspect_err(|_| _ = fs::remove_file(&new))?;
            fs::File::open(&new)?.sync_all()?;
            fs::rename(new, self.repacked())?;
        }
        self.mark_present()
    }

    pub(crate) fn is_missing(&self) -> bool {
        fs::symlink_metadata(&self.archive.path).is_err()
    }

    /// The archive itself cannot be replaced, because the images have its checksum.
    fn repacked(&self) -> PathBuf {
        self.file.with_extension("repacked")
    }

    fn latest(&self) -> PathBuf {
        Some(self.repacked()).filter(|file| file.exists()).unwrap_or_else(|| self.file.clone())
    }

    fn marker(&self) -> PathBuf {
        self.file.with_extension("unpacked")
    }

    fn seen(&self) -> Seen {
        let text = fs::read_to_string(self.marker()).unwrap_or_default();
        // A marker of format 1 is the kernel's boot ID.
        let boot = if text == store::kernel_boot() { store::boot() } else { self.boot.to_owned() };
        serde_json::from_str(&text).unwrap_or(Seen { boot, identity: self.archive.original, is_deleted: false })
    }

    fn mark(&self, is_deleted: bool) -> Result<()> {
        store::store(&self.marker(), &Seen { boot: store::boot(), identity: identity(&self.archive.path), is_deleted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with the files `kept` and `deleted`, and its archive.
    struct Packed {
        top: tempfile::TempDir,
        archive: Archive,
        boot: String,
    }

    impl Packed {
        fn new() -> Self {
            let top = tempfile::tempdir().unwrap();
            let dir = top.path().join("run");
            fs::create_dir(&dir).unwrap();
            ["kept", "deleted"].iter().for_each(|name| fs::write(dir.join(name), name).unwrap());
            let packed = Self { archive: crate::archive::describe(&dir).unwrap(), top, boot: store::boot() };
            pack(&packed.archive, packed.saved().owner, &packed.saved().file, u64::MAX).unwrap();
            packed
        }

        fn saved(&self) -> Saved<'_> {
            let owner = (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw());
            Saved { archive: &self.archive, file: self.top.path().join("files-0.tar"), owner, boot: &self.boot }
        }

        fn delete(&self) {
            fs::remove_file(self.archive.path.join("deleted")).unwrap();
        }

        fn wipe(&self) {
            fs::remove_dir_all(&self.archive.path).unwrap();
        }

        fn reboot(&mut self) {
            let earlier = Seen { boot: "earlier".into(), ..self.saved().seen() };
            store::store(&self.saved().marker(), &earlier).unwrap();
        }

        fn files_after_resume(&self, insists: bool) -> usize {
            self.saved().provide(false, insists).unwrap();
            fs::read_dir(&self.archive.path).map_or(0, Iterator::count)
        }
    }

    #[test]
    fn what_was_deleted_in_this_boot_returns_only_on_request() {
        let packed = Packed::new();
        packed.delete();
        assert_eq!(packed.files_after_resume(false), 1);
        packed.wipe();
        assert_eq!(packed.files_after_resume(false), 0);
        assert_eq!(packed.files_after_resume(true), 2);
    }

    #[test]
    fn a_directory_that_a_boot_has_deleted_returns_once() {
        let mut packed = Packed::new();
        packed.wipe();
        packed.reboot();
        assert_eq!(packed.files_after_resume(false), 2);
        packed.delete();
        assert_eq!(packed.files_after_resume(false), 1);
    }

    #[test]
    fn a_directory_that_has_outlived_a_boot_is_left_alone() {
        let mut packed = Packed::new();
        if packed.archive.original.is_none() {
            return println!("skipped: the file system has no birth times");
        }
        packed.delete();
        packed.reboot();
        assert_eq!(packed.files_after_resume(false), 1);
    }

    #[test]
    fn what_was_deleted_before_a_shutdown_does_not_return_after_it() {
        for (is_whole, left) in [(false, 1), (true, 0)] {
            let mut packed = Packed::new();
            if is_whole {
                packed.wipe()
            } else {
                packed.delete()
            }
            packed.saved().forget_deleted(u64::MAX).unwrap();
            let _ = fs::remove_dir_all(&packed.archive.path);
            packed.reboot();
            assert_eq!(packed.files_after_resume(false), left);
        }
    }
}
