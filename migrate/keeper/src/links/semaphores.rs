//! Named semaphores. sem_open(3) maps a temporary file, links it to its name and deletes the first name, which is the only one that CRIU knows.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use mosix_api::stored::layout::Layout;
use mosix_api::stored::links::Semaphore;
use mosix_eligibility::facts::{Group, Mapping};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use crate::layout;

/// The present name of a semaphore that is mapped under a deleted one.
pub(crate) fn name_of(map: &Mapping) -> Option<PathBuf> {
    if !map.is_deleted() || map.links == 0 {
        return None;
    }
    let mut entries = std::fs::read_dir("/dev/shm").ok()?.flatten();
    entries.find(|entry| entry.metadata().is_ok_and(|found| (found.dev(), found.ino()) == (map.dev, map.inode))).map(|entry| entry.path())
}

pub(super) fn semaphores(group: &Group) -> Result<Vec<Semaphore>> {
    let mut found = BTreeMap::new();
    for path in group.members().flat_map(|member| &member.maps).filter_map(name_of) {
        let file = statx(CWD, &path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::MNT_ID | StatxFlags::INO)?;
        found.insert(format!("file[{:x}:{:x}]", file.stx_mnt_id, file.stx_ino), path);
    }
    Ok(found.into_iter().map(|(key, path)| Semaphore { key, path }).collect())
}

/// Opens the file for CRIU.
pub(crate) fn open(semaphore: &Semaphore, layout: &Layout) -> Result<(String, OwnedFd)> {
    let open = || Ok(File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW).open(&semaphore.path)?);
    let file = layout::as_user(layout, open).with_context(|| format!("cannot open the semaphore {}", semaphore.path.display()))?;
    ensure!(file.metadata()?.uid() == layout.uid, "{} belongs to another user: remove it", semaphore.path.display());
    Ok((semaphore.key.clone(), file.into()))
}
