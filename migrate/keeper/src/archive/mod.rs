//! Directories and files that are saved with a job. [`crate::copy`] packs and unpacks them as the job's user.

mod original;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Seek;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use mosix_api::stored::archive::{Archive, Identity, Owner};
use mosix_api::stored::manifest::History;
use mosix_sys::procfs;
use rustix::fs::{Mode, OFlags, XattrFlags, fchmod, fsetxattr, fstat, mkdirat, open, openat};
use rustix::io::Errno;

pub(crate) use self::original::Saved;
use self::original::identity;
use crate::copy::{Bundle, Outcome, Rule, Tree, User};

const ACCESS_ACL: &str = "system.posix_acl_access";
/// The mode of a leading directory from its creation until it has its owner. It lets the next attempt complete the work.
const UNFINISHED: Mode = Mode::SVTX;

/// Path of the archive with this index.
pub(crate) fn file_in(images: &Path, index: usize) -> PathBuf {
    images.join(format!("files-{index}.tar"))
}

/// Describes what is at this path now.
pub fn describe(path: &Path) -> Result<Archive> {
    let all: Vec<_> =
        path.ancestors().map(fs::metadata).collect::<Result<_, _>>().with_context(|| format!("cannot read {}", path.display()))?;
    let directories = all.iter().rev().skip(1).filter(|it| it.is_dir()).map(|it| ((it.uid(), it.gid()), it.mode() & 0o7777)).collect();
    let mut acls: Vec<_> = path.ancestors().filter(|dir| dir.parent().is_some()).map(access_acl).collect();
    acls.reverse();
    Ok(Archive { path: path.to_owned(), directories, is_directory: path.is_dir(), acls, groups: None, original: identity(path) })
}

/// Packs and unpacks with the groups of this process.
pub(crate) fn with_groups_of(archive: Archive, pid: i32) -> Result<Archive> {
    let status = procfs::text(pid, "status").with_context(|| format!("cannot read the groups of process {pid}"))?;
    let ids = |name| procfs::list::<u32>(procfs::field(&status, name).unwrap_or_default());
    Ok(Archive { groups: Some(ids("Gid").take(1).chain(ids("Groups")).collect()), ..archive })
}

pub(crate) fn user(archive: &Archive, owner: Owner) -> User {
    User::new(owner, archive.groups.as_deref())
}

fn tree(archive: &Archive) -> Tree {
    archive.single_file().map_or_else(|| Tree::directory(&archive.path), |(dir, name)| Tree::file(dir, name))
}

/// Writes the archive, unless it would exceed `limit` bytes. Returns its size.
pub fn pack(archive: &Archive, owner: Owner, to: &Path, limit: u64) -> Result<u64> {
    let file = File::create(to).with_context(|| format!("cannot create {}", to.display()))?;
    let history = History { groups: archive.groups.clone(), ..History::default() };
    user(archive, owner).run(|| crate::copy::pack(&tree(archive), history, file, limit))?;
    Ok(to.metadata()?.len())
}

/// Adds the files that are missing. If the machine `has_rebooted`, older files are replaced, too: they come from the archive of a job that
/// was saved earlier. Files with equal contents keep their inodes.
fn unpack(archive: &Archive, owner: Owner, from: &Path, has_rebooted: bool) -> Result<()> {
    if let Some(found) = fs::symlink_metadata(&archive.path).ok().filter(|_| has_rebooted && !archive.is_directory) {
        expect_owner(found.uid(), owner.0).with_context(|| cannot_unpack(archive))?;
    }
    apply(archive, owner, &open_bundle(archive, owner, from)?, if has_rebooted { Rule::KeepNewer } else { Rule::KeepAll }).map(drop)
}

/// Fails if another user has put something in the place of the `original`.
fn expect_same_owner(archive: &Archive, owner: Owner, original: Option<Identity>) -> Result<()> {
    let saved = archive.directories.last().filter(|_| archive.is_directory).map_or(owner.0, |((uid, _), _)| *uid);
    let is_new = if original.is_some() { identity(&archive.path) != original } else { archive.is_directory };
    let found = fs::symlink_metadata(&archive.path).ok().filter(|_| is_new);
    found.map_or(Ok(()), |found| expect_owner(found.uid(), saved)).with_context(|| cannot_unpack(archive))
}

pub(crate) fn open_bundle(archive: &Archive, owner: Owner, from: &Path) -> Result<Bundle> {
    let open = || {
        let file = File::open(from)?;
        Bundle::open(&file)?.map_or_else(|| convert(owner, file, archive.single_file().map(|(_, name)| name)), Ok)
    };
    open().with_context(|| cannot_unpack(archive))
}

pub(crate) fn apply(archive: &Archive, owner: Owner, bundle: &Bundle, rule: Rule<'_>) -> Result<Outcome> {
    make_directories(archive)
        .and_then(|()| user(archive, owner).run(|| crate::copy::unpack(bundle, &tree(archive), rule)))
        .with_context(|| cannot_unpack(archive))
}

fn cannot_unpack(archive: &Archive) -> String {
    format!("cannot unpack {}", archive.path.display())
}

fn make_directories(archive: &Archive) -> Result<()> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut dir = open("/", flags, Mode::empty())?;
    for (index, (name, ((uid, gid), mode))) in archive.path.iter().skip(1).zip(&archive.directories).enumerate() {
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
            if let Some(Some(acl)) = archive.acls.get(index) {
                fsetxattr(&dir, ACCESS_ACL, acl, XattrFlags::empty())
                    .or_else(|errno| if errno == Errno::NOTSUP { Ok(()) } else { Err(errno) })?;
            }
            fchmod(&dir, Mode::from_raw_mode(*mode))?;
        }
    }
    Ok(())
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
            let archive = describe(path).unwrap();
            let mut command = tar(owner, &dir);
            command.args(["--create", "--format=posix", member]).stdout(File::create(&packed).unwrap());
            finish(command).unwrap();
            fs::remove_dir_all(&dir).unwrap();
            unpack(&archive, owner, &packed, true).unwrap();
            let first = File::open(&log).unwrap();
            unpack(&archive, owner, &packed, true).unwrap();
            assert_eq!(first.metadata().unwrap().nlink(), 1);
            assert_eq!(fs::read_to_string(&log).unwrap(), "text");
        }
    }

    #[test]
    fn after_a_reboot_the_newest_archive_of_a_shared_directory_wins() {
        let (top, owner) = (tempfile::tempdir().unwrap(), (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw()));
        let (dir, file) = (top.path().join("run"), top.path().join("run/log"));
        fs::create_dir(&dir).unwrap();
        let archive = describe(&dir).unwrap();
        for (text, time_s) in [("early", 1000), ("late", 2000)] {
            fs::write(&file, text).unwrap();
            File::open(&file).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time_s)).unwrap();
            pack(&archive, owner, &top.path().join(text), 1 << 20).unwrap();
        }
        for (order, has_rebooted, kept) in
            [(["early", "late"], true, "late"), (["late", "early"], true, "late"), (["early", "late"], false, "early")]
        {
            fs::remove_dir_all(&dir).unwrap();
            order.iter().for_each(|name| unpack(&archive, owner, &top.path().join(name), has_rebooted).unwrap());
            assert_eq!(fs::read_to_string(&file).unwrap(), kept);
        }
    }
}
