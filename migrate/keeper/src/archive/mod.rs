//! Directories and files that are saved with a job. [`crate::copy`] packs and unpacks them as the job's user.

mod original;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Seek;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::copy::{Bundle, History, Outcome, Rule, Tree, User};
use anyhow::{Context, Result, ensure};
use mosix_sys::procfs;
use rustix::fs::{Mode, OFlags, XattrFlags, fchmod, fsetxattr, fstat, mkdirat, open, openat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use self::original::Identity;
pub(crate) use self::original::Saved;

const ACCESS_ACL: &str = "system.posix_acl_access";
/// The mode of a leading directory from its creation until it has its owner. It lets the next attempt complete the work.
const UNFINISHED: Mode = Mode::SVTX;

/// User and group.
pub type Owner = (u32, u32);

/// What a tar archive beside the images holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Archive {
    /// An absolute path without symbolic links.
    #[serde(with = "mosix_api::checkpoint::any_path")]
    pub path: PathBuf,
    /// The owner and mode of each directory that leads to it, itself included, from the top.
    directories: Vec<(Owner, u32)>,
    is_directory: bool,
    /// The access ACLs of `directories`.
    #[serde(default)]
    acls: Vec<Option<Vec<u8>>>,
    /// The job's groups; `None` for those of the user database.
    #[serde(default)]
    groups: Option<Vec<u32>>,
    /// What was at `path` when it was packed.
    #[serde(default)]
    original: Option<Identity>,
}

/// Path of the archive with this index.
pub(crate) fn file_in(images: &Path, index: usize) -> PathBuf {
    images.join(format!("files-{index}.tar"))
}

impl Archive {
    /// Describes what is at this path now.
    pub fn of(path: &Path) -> Result<Self> {
        let all: Vec<_> =
            path.ancestors().map(fs::metadata).collect::<Result<_, _>>().with_context(|| format!("cannot read {}", path.display()))?;
        let directories = all.iter().rev().skip(1).filter(|it| it.is_dir()).map(|it| ((it.uid(), it.gid()), it.mode() & 0o7777)).collect();
        let mut acls: Vec<_> = path.ancestors().filter(|dir| dir.parent().is_some()).map(access_acl).collect();
        acls.reverse();
        Ok(Self { path: path.to_owned(), directories, is_directory: path.is_dir(), acls, groups: None, original: Identity::of(path) })
    }

    /// Packs and unpacks with the groups of this process.
    pub(crate) fn with_groups_of(self, pid: i32) -> Result<Self> {
        let status = procfs::text(pid, "status").with_context(|| format!("cannot read the groups of process {pid}"))?;
        let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default());
        Ok(self.with_groups(Some(ids("Gid").take(1).chain(ids("Groups")).collect())))
    }

    pub(crate) fn with_groups(self, groups: Option<Vec<u32>>) -> Self {
        Self { groups, ..self }
    }

    pub(crate) fn user(&self, owner: Owner) -> User {
        User::new(owner, self.groups.as_deref())
    }

    /// The directory and the name of a single file.
    fn single_file(&self) -> Option<(&Path, &OsStr)> {
        self.path.parent().zip(self.path.file_name()).filter(|_| !self.is_directory)
    }

    fn tree(&self) -> Tree {
        self.single_file().map_or_else(|| Tree::directory(&self.path), |(dir, name)| Tree::file(dir, name))
    }

    /// Writes the archive, unless it would exceed `limit` bytes. Returns its size.
    pub fn pack(&self, owner: Owner, to: &Path, limit: u64) -> Result<u64> {
        let file = File::create(to).with_context(|| format!("cannot create {}", to.display()))?;
        let mut history = History::default();
        history.groups.clone_from(&self.groups);
        self.user(owner).run(|| crate::copy::pack(&self.tree(), history, file, limit))?;
        Ok(to.metadata()?.len())
    }

    /// Whether it holds a directory, not a single file.
    pub fn is_directory(&self) -> bool {
        self.is_directory
    }

    /// Adds the files that are missing. If the machine `has_rebooted`, older files are replaced, too: they come from the archive of a job that
    /// was saved earlier. Files with equal contents keep their inodes.
    fn unpack(&self, owner: Owner, from: &Path, has_rebooted: bool) -> Result<()> {
        if let Some(found) = fs::symlink_metadata(&self.path).ok().filter(|_| has_rebooted && !self.is_directory) {
            expect_owner(found.uid(), owner.0).with_context(|| self.cannot_unpack())?;
        }
        self.apply(owner, &self.open(owner, from)?, if has_rebooted { Rule::KeepNewer } else { Rule::KeepAll }).map(drop)
    }

    /// Fails if another user has put something in the place of the `original`.
    fn expect_same_owner(&self, owner: Owner, original: Option<Identity>) -> Result<()> {
        let saved = self.directories.last().filter(|_| self.is_directory).map_or(owner.0, |((uid, _), _)| *uid);
        let is_new = if original.is_some() { Identity::of(&self.path) != original } else { self.is_directory };
        let found = fs::symlink_metadata(&self.path).ok().filter(|_| is_new);
        found.map_or(Ok(()), |found| expect_owner(found.uid(), saved)).with_context(|| self.cannot_unpack())
    }

    pub(crate) fn open(&self, owner: Owner, from: &Path) -> Result<Bundle> {
        let open = || {
            let file = File::open(from)?;
            Bundle::open(&file)?.map_or_else(|| convert(owner, file, self.single_file().map(|(_, name)| name)), Ok)
        };
        open().with_context(|| self.cannot_unpack())
    }

    pub(crate) fn apply(&self, owner: Owner, bundle: &Bundle, rule: Rule<'_>) -> Result<Outcome> {
        self.make_directories()
            .and_then(|()| self.user(owner).run(|| crate::copy::unpack(bundle, &self.tree(), rule)))
            .with_context(|| self.cannot_unpack())
    }

    fn cannot_unpack(&self) -> String {
        format!("cannot unpack {}", self.path.display())
    }

    fn make_directories(&self) -> Result<()> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut dir = open("/", flags, Mode::empty())?;
        for (index, (name, ((uid, gid), mode))) in self.path.iter().skip(1).zip(&self.directories).enumerate() {
            mkdirat(&dir, name, UNFINISHED).or_else(|errno| if errno == Errno::EXIST { Ok(()) } else { Err(errno) })?;
            let is_public = fstat(&dir)?.st_mode & libc::S_IWOTH != 0;
            dir = openat(&dir, name, flags, Mode::empty())?;
            let found = fstat(&dir)?;
            if is_public {
                expect_owner(found.st_uid, *uid)?;
            }
            // The owner of its parent may have put another directory in its place.
            if found.st_mode & 0o1777 == UNFINISHED.bits() && [0, *uid].contains(&found.st_uid) {
                std::os::unix::fs::fchown(&dir, Some(*uid), Some(*gid))?;
                if let Some(Some(acl)) = self.acls.get(index) {
                    fsetxattr(&dir, ACCESS_ACL, acl, XattrFlags::empty())
                        .or_else(|errno| if errno == Errno::NOTSUP { Ok(()) } else { Err(errno) })?;
                }
                fchmod(&dir, Mode::from_raw_mode(*mode))?;
            }
        }
        Ok(())
    }

    /// Empties a directory that was unpacked for a job that never ran.
    pub fn undo(&self, owner: Owner) {
        let _ = as_user("find", owner).arg(&self.path).args(["-xdev", "-mindepth", "1", "-delete"]).stderr(Stdio::null()).status();
    }
}

fn access_acl(path: &Path) -> Option<Vec<u8>> {
    let mut value = vec![0; 64 << 10];
    let length = rustix::fs::getxattr(path, ACCESS_ACL, &mut value[..]).ok()?;
    Some(value[..length].to_vec())
}

/// The directory for temporary archives.
pub fn spool() -> PathBuf {
    std::env::var_os("TMPDIR").map_or("/var/tmp".into(), PathBuf::from)
}

/// Gives the plain tar archive of an older release a manifest, by way of the [`spool`]. It holds a directory, or else `single_file`.
pub fn convert(owner: Owner, mut archive: File, single_file: Option<&OsStr>) -> Result<Bundle> {
    let convert = move || {
        // tar gives `copy` the mode of the original, so the privacy comes from its parent.
        let private = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir_in(spool())?;
        let copy = private.path().canonicalize()?.join("copy");
        fs::create_dir(&copy)?;
        [&copy, private.path()].iter().try_for_each(|dir| lchown(dir, Some(owner.0), None))?;
        archive.rewind()?;
        let mut command = tar(owner, &copy);
        command.args(["--extract", "--preserve-permissions", "--delay-directory-restore"]).stdin(archive);
        finish(command)?;
        let tree = single_file.map_or_else(|| Tree::directory(&copy), |name| Tree::file(&copy, name));
        let file = tempfile::tempfile_in(spool())?;
        User::new(owner, Some(&[])).run(|| {
            let mut bundle = crate::copy::pack(&tree, History::default(), file, u64::MAX)?;
            // Unlike the drop of `private`, this copes with write-protected directories.
            crate::copy::remove(&tree, bundle.manifest())?;
            bundle.forget_groups();
            Ok(bundle)
        })
    };
    convert().with_context(|| format!("cannot convert the archive of an older release in {} (TMPDIR)", spool().display()))
}

/// In a directory such as `/tmp`, any user can take a name that is free.
fn expect_owner(found: u32, saved: u32) -> Result<()> {
    ensure!([0, saved].contains(&found), "user {found} has taken its name: remove or rename that file or directory");
    Ok(())
}

/// Fails unless a directory can be unpacked here without replacing anything.
pub fn expect_vacant(dir: &Path) -> Result<()> {
    let is_vacant = fs::symlink_metadata(dir).map_or(true, |found| found.is_dir() && Tree::directory(dir).is_vacant());
    ensure!(is_vacant, "it has {} already: remove that there, or omit --take if the nodes share it", dir.display());
    Ok(())
}

fn as_user(program: &str, (uid, gid): Owner) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", "/usr/bin:/bin").current_dir("/");
    if nix::unistd::geteuid().is_root() {
        command.uid(uid).gid(gid);
    }
    command
}

/// tar in this directory, with the archive on standard input or output.
pub fn tar(owner: Owner, dir: &Path) -> Command {
    let mut command = as_user("tar", owner);
    command.current_dir(dir).args(["--file=-", "--numeric-owner", "--xattrs", "--acls"]).stderr(Stdio::piped());
    command
}

/// Runs tar to its end.
pub fn finish(mut tar: Command) -> Result<()> {
    let output = tar.output().context("cannot run tar there")?;
    let message = String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("tar has failed").to_owned();
    ensure!(output.status.code() != Some(1), "{message}; stop the process that writes there, or try again");
    ensure!(output.status.success(), message);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_plain_tar_archive_is_unpacked_and_a_repeat_keeps_the_inode() {
        let top = tempfile::tempdir().unwrap();
        let owner = (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw());
        let [dir, log, packed] = ["run", "run/log", "packed"].map(|name| top.path().join(name));
        fs::create_dir(&dir).and_then(|()| fs::write(&log, "text")).unwrap();
        for (path, member) in [(&dir, "."), (&log, "log")] {
            let archive = Archive::of(path).unwrap();
            let mut command = tar(owner, &dir);
            command.args(["--create", "--format=posix", member]).stdout(File::create(&packed).unwrap());
            finish(command).unwrap();
            fs::remove_dir_all(&dir).unwrap();
            archive.unpack(owner, &packed, true).unwrap();
            let first = File::open(&log).unwrap();
            archive.unpack(owner, &packed, true).unwrap();
            assert_eq!(first.metadata().unwrap().nlink(), 1);
            assert_eq!(fs::read_to_string(&log).unwrap(), "text");
        }
    }

    #[test]
    fn after_a_reboot_the_newest_archive_of_a_shared_directory_wins() {
        let (top, owner) = (tempfile::tempdir().unwrap(), (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw()));
        let (dir, file) = (top.path().join("run"), top.path().join("run/log"));
        fs::create_dir(&dir).unwrap();
        let archive = Archive::of(&dir).unwrap();
        for (text, time_s) in [("early", 1000), ("late", 2000)] {
            fs::write(&file, text).unwrap();
            File::open(&file).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time_s)).unwrap();
            archive.pack(owner, &top.path().join(text), 1 << 20).unwrap();
        }
        for (order, has_rebooted, kept) in
            [(["early", "late"], true, "late"), (["late", "early"], true, "late"), (["early", "late"], false, "early")]
        {
            fs::remove_dir_all(&dir).unwrap();
            order.iter().for_each(|name| archive.unpack(owner, &top.path().join(name), has_rebooted).unwrap());
            assert_eq!(fs::read_to_string(&file).unwrap(), kept);
        }
    }
}
