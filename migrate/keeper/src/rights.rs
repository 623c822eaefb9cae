//! Whether the files of a restored process are for its user.
//!
//! CRIU opens them by name as root, and since the process was saved somebody may have put a link in the place of one. So they are looked at when all is restored and
//! nothing has run: whatever is in the folders then, these are the files that the process has.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use nix::unistd::{Gid, Uid, User, getgrouplist};

use mosix_wire::format::clean;

const READ: u32 = 4;
const WRITE: u32 = 2;
const SEARCH: u32 = 1;

/// The links in `/proc` to these descriptors of a process, and to its mapped files.
fn links(pid: i32, descriptors: &[u32]) -> impl Iterator<Item = PathBuf> {
    let opened = descriptors.iter().map(move |number| PathBuf::from(format!("/proc/{pid}/fd/{number}")));
    opened.chain(fs::read_dir(format!("/proc/{pid}/map_files")).into_iter().flatten().flatten().map(|link| link.path()))
}

/// What a user may do with files.
#[derive(Debug)]
pub struct Rights {
    uid: u32,
    groups: Vec<u32>,
}

impl Rights {
    /// With the groups that the user has now.
    pub fn of(uid: u32) -> Self {
        let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
        let groups = user.and_then(|user| getgrouplist(&std::ffi::CString::new(user.name).ok()?, user.gid).ok());
        Self { uid, groups: groups.unwrap_or_default().into_iter().map(Gid::as_raw).collect() }
    }

    /// Fails if a process has a file that its user could not have opened. `descriptors` are those that it is to have: CRIU has others there until it runs.
    pub fn expect(&self, pid: i32, descriptors: &[u32]) -> Result<()> {
        self.refuse(links(pid, descriptors).find(|link| !self.allow_link(link)))
    }

    /// Fails if a symbolic link has led a process behind a directory that its user cannot search. It may keep the paths that it `had`.
    pub(crate) fn expect_reachable(&self, pid: i32, descriptors: &[u32], had: impl Fn(&Path) -> bool) -> Result<()> {
        let is_hidden = |link: &PathBuf| {
            let (Ok(path), Ok(file)) = (fs::read_link(link), fs::metadata(link)) else { return false };
            let dirs = path.ancestors().skip(usize::from(!file.is_dir())).filter_map(|dir| fs::metadata(dir).ok());
            file.uid() != self.uid && path.is_absolute() && !had(&path) && dirs.into_iter().any(|dir| !self.allow(&dir, SEARCH))
        };
        self.refuse(links(pid, descriptors).chain([format!("/proc/{pid}/cwd").into()]).find(is_hidden))
    }

    fn refuse(&self, link: Option<PathBuf>) -> Result<()> {
        if let Some(link) = link {
            let path = fs::read_link(&link).unwrap_or(link);
            bail!(
                "{} is not accessible to user {}, who may have substituted it for another file",
                clean(&path.to_string_lossy()),
                self.uid
            );
        }
        Ok(())
    }

    /// The mode of such a link tells how the file was opened.
    fn allow_link(&self, link: &Path) -> bool {
        // What is closed meanwhile is no harm.
        let (Ok(opened), Ok(file)) = (fs::symlink_metadata(link), fs::metadata(link)) else { return true };
        self.allow(&file, opened.mode() >> 6 & (READ | WRITE))
    }

    /// Pipes and sockets have no names that could be somebody else's.
    fn allow(&self, file: &Metadata, wanted: u32) -> bool {
        let kind = file.file_type();
        let has_name = kind.is_file() || kind.is_dir() || kind.is_block_device() || kind.is_char_device();
        let class = if self.groups.contains(&file.gid()) { 3 } else { 0 };
        !has_name || self.uid == 0 || self.uid == file.uid() || file.mode() >> class & wanted == wanted
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::{PermissionsExt, chown};

    use super::*;

    #[test]
    fn a_user_has_what_he_could_open() {
        if !Uid::effective().is_root() {
            return println!("skipped: not root");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let allows = |uid, mode, wanted| {
            fs::set_permissions(file.path(), PermissionsExt::from_mode(mode)).unwrap();
            Rights { uid, groups: vec![77] }.allow(&fs::metadata(file.path()).unwrap(), wanted)
        };
        assert!(allows(0, 0o600, READ | WRITE) && !allows(1000, 0o600, READ));
        assert!(allows(1000, 0o644, READ) && !allows(1000, 0o644, READ | WRITE) && allows(1000, 0o666, READ | WRITE));
        chown(file.path(), None, Some(77)).unwrap();
        assert!(allows(1000, 0o640, READ) && !allows(1000, 0o640, WRITE) && !allows(1000, 0o604, READ));
        chown(file.path(), Some(1000), None).unwrap();
        assert!(allows(1000, 0o400, READ | WRITE), "it may have been opened before");
    }

    #[test]
    fn files_of_a_process_are_found() {
        if !Uid::effective().is_root() {
            return println!("skipped: not root");
        }
        let secret = tempfile::NamedTempFile::new().unwrap();
        let (pid, fd) = (std::process::id().cast_signed(), secret.as_file().as_raw_fd().cast_unsigned());
        let expect = |uid, descriptors: &[u32]| Rights { uid, groups: Vec::new() }.expect(pid, descriptors);
        assert!(expect(0, &[fd]).is_ok() && expect(1000, &[]).is_ok());
        let why = expect(1000, &[fd]).unwrap_err().to_string();
        assert!(why.starts_with(&format!("{} is not accessible to user 1000", secret.path().display())), "{why}");
    }
}
