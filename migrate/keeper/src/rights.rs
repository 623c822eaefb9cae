//! Whether the files of a restored process are for its user.
//!
//! CRIU opens them by name as root, and since the process was saved somebody may have put a link in the place of one. So they are looked at when all is restored and
//! nothing has run: whatever is in the folders then, these are the files that the process has.

use std::fs::{self, File};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use mosix_api::format::clean;
use mosix_sys::procfs;
use nix::fcntl::AtFlags;
use nix::unistd::{AccessFlags, Gid, Uid, User, faccessat, getgrouplist, setfsgid, setfsuid};
use rustix::thread::set_thread_groups;

/// The group of a user who has none.
const NOGROUP: u32 = 65534;

/// The links in `/proc` to these descriptors of a process, and to its mapped files.
fn links(pid: i32, descriptors: &[u32]) -> impl Iterator<Item = PathBuf> {
    let opened = descriptors.iter().map(move |number| PathBuf::from(format!("/proc/{pid}/fd/{number}")));
    opened.chain(fs::read_dir(format!("/proc/{pid}/map_files")).into_iter().flatten().flatten().map(|link| link.path()))
}

/// Whether this is one of the process's own files in `/proc`. These are root's until a restore gives the process its credentials.
pub(crate) fn describes(path: &Path, pid: i32) -> bool {
    path.parent() == Some(Path::new(&format!("/proc/{pid}")))
}

/// What a user may do with files.
#[derive(Debug)]
pub struct Rights {
    uid: u32,
    groups: Vec<u32>,
    /// The groups of the process, which may differ from those in the user database. Empty if they are unknown.
    process_groups: Vec<u32>,
}

impl Rights {
    /// With the groups that the user has now.
    pub fn of(uid: u32) -> Self {
        let user = User::from_uid(Uid::from_raw(uid)).ok().flatten();
        let groups = user.and_then(|user| getgrouplist(&std::ffi::CString::new(user.name).ok()?, user.gid).ok());
        Self { uid, groups: groups.unwrap_or_default().into_iter().map(Gid::as_raw).collect(), process_groups: Vec::new() }
    }

    /// Also with the groups of a process in these images. A process that is being restored still has the credentials of root.
    pub fn of_saved(&self, images: &Path, pid: i32) -> Result<Self> {
        Ok(self.with_process_groups(mosix_criu::images::groups::of_process(images, pid)?))
    }

    /// Also with the groups of a running process of the user.
    pub(crate) fn of_running(&self, pid: i32) -> Self {
        let status = procfs::leader_text(pid, "status").unwrap_or_default();
        let ids = |field| procfs::list::<u32>(procfs::field(&status, field).unwrap_or_default());
        self.with_process_groups(ids("Gid").next_back().into_iter().chain(ids("Groups")).collect())
    }

    fn with_process_groups(&self, process_groups: Vec<u32>) -> Self {
        Self { uid: self.uid, groups: self.groups.clone(), process_groups }
    }

    /// Fails if a process has a file that its user could not have opened. `descriptors` are those that it is to have: CRIU has others there until it runs.
    pub fn expect(&self, pid: i32, descriptors: &[u32]) -> Result<()> {
        self.expect_except(pid, descriptors, |link| fs::read_link(link).is_ok_and(|path| describes(&path, pid)))
    }

    /// The same for all but some of its links in `/proc`.
    pub fn expect_except(&self, pid: i32, descriptors: &[u32], is_exempt: impl Fn(&Path) -> bool) -> Result<()> {
        self.refuse(links(pid, descriptors).find(|link| !is_exempt(link) && !self.allow_link(link)))
    }

    /// Fails if a symbolic link has led a process behind a directory that its user cannot search. It may keep the paths that it `had`.
    pub(crate) fn expect_reachable(&self, pid: i32, descriptors: &[u32], had: impl Fn(&Path) -> bool) -> Result<()> {
        let is_hidden = |link: &PathBuf| {
            let (Ok(path), Ok(file)) = (fs::read_link(link), fs::metadata(link)) else { return false };
            let mut dirs = path.ancestors().skip(usize::from(!file.is_dir()));
            file.uid() != self.uid && path.is_absolute() && !had(&path) && dirs.any(|dir| !self.allow(dir, AccessFlags::X_OK))
        };
        self.refuse(links(pid, descriptors).chain([format!("/proc/{pid}/cwd").into()]).find(is_hidden))
    }

    fn refuse(&self, link: Option<PathBuf>) -> Result<()> {
        if let Some(link) = link {
            let path = fs::read_link(&link).unwrap_or(link);
            bail!(
                "{} is not accessible to user {}, so it cannot be opened again: check its permissions, and that it has not been replaced",
                clean(&path.to_string_lossy()),
                self.uid
            );
        }
        Ok(())
    }

    /// The mode of such a link tells how the file was opened.
    fn allow_link(&self, link: &Path) -> bool {
        // What is closed meanwhile is no harm.
        let Ok(opened) = fs::symlink_metadata(link) else { return true };
        let mut wanted = AccessFlags::empty();
        wanted.set(AccessFlags::R_OK, opened.mode() & libc::S_IRUSR != 0);
        wanted.set(AccessFlags::W_OK, opened.mode() & libc::S_IWUSR != 0);
        self.allow(link, wanted)
    }

    /// Pipes and sockets have no names that could be somebody else's, and the owner of a file could change its mode.
    fn allow(&self, path: &Path, wanted: AccessFlags) -> bool {
        let Ok(found) = fs::metadata(path) else { return true };
        let kind = found.file_type();
        let has_name = kind.is_file() || kind.is_dir() || kind.is_block_device() || kind.is_char_device();
        if !has_name || self.uid == 0 || self.uid == found.uid() {
            return true;
        }
        let Ok(file) = File::options().read(true).custom_flags(libc::O_PATH).open(path) else { return !path.exists() };
        let allows = |groups: &[u32]| access_as(self.uid, groups, &file, wanted).is_ok();
        allows(&self.groups) || !self.process_groups.is_empty() && allows(&self.process_groups)
    }
}

/// Asks the kernel, which also knows ACLs and the decisions of file servers. Only the calling thread changes its credentials meanwhile.
fn access_as(uid: u32, groups: &[u32], file: &File, wanted: AccessFlags) -> std::io::Result<()> {
    let own_groups = rustix::process::getgroups()?;
    set_thread_groups(&groups.iter().copied().map(rustix::thread::Gid::from_raw).collect::<Vec<_>>())?;
    let own_gid = setfsgid(Gid::from_raw(groups.first().copied().unwrap_or(NOGROUP)));
    let own_uid = setfsuid(Uid::from_raw(uid));
    let answer = faccessat(file, "", wanted, AtFlags::AT_EACCESS | AtFlags::AT_EMPTY_PATH);
    // setfsuid(2) reports no errors, only the previous ID.
    let asked_as = setfsuid(own_uid);
    setfsgid(own_gid);
    set_thread_groups(&own_groups)?;
    if asked_as.as_raw() == uid { Ok(answer?) } else { Err(std::io::ErrorKind::PermissionDenied.into()) }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::{PermissionsExt, chown};

    use super::*;

    const READ: AccessFlags = AccessFlags::R_OK;
    const WRITE: AccessFlags = AccessFlags::W_OK;

    #[test]
    fn a_user_has_what_he_could_open() {
        if !Uid::effective().is_root() {
            return println!("skipped: not root");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        let allows = |uid, mode, wanted| {
            fs::set_permissions(file.path(), PermissionsExt::from_mode(mode)).unwrap();
            Rights { uid, groups: vec![77], process_groups: Vec::new() }.allow(file.path(), wanted)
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
        let expect = |uid, descriptors: &[u32]| Rights::of(uid).expect(pid, descriptors);
        assert!(expect(0, &[fd]).is_ok() && expect(1000, &[]).is_ok());
        let why = expect(1000, &[fd]).unwrap_err().to_string();
        assert!(why.starts_with(&format!("{} is not accessible to user 1000", secret.path().display())), "{why}");
    }
}
