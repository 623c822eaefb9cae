//! Directories and files that are saved with a job. GNU tar packs and unpacks them as the job's user, so that links give no further access.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::fs::{Mode, OFlags, fchmod, mkdirat, open, openat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// Other jobs may be writing to a directory while it is packed.
const PACK_ATTEMPTS: u32 = 8;

/// Exit status 1 of tar, with its message: the archive is no exact copy.
#[derive(Debug, thiserror::Error)]
#[error("{0}; stop the process that writes there, or try again")]
struct FileChanged(String);

/// User and group.
pub type Owner = (u32, u32);

/// What a tar archive beside the images holds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Archive {
    /// An absolute path without symbolic links.
    #[serde(with = "mosix_wire::checkpoint::any_path")]
    pub path: PathBuf,
    /// The owner and mode of each directory that leads to it, itself included, from the top.
    directories: Vec<(Owner, u32)>,
    is_directory: bool,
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
        Ok(Self { path: path.to_owned(), directories, is_directory: path.is_dir() })
    }

    /// The directory in which tar works, and the name of the top entry.
    fn place(&self) -> (&Path, &OsStr) {
        self.path.parent().zip(self.path.file_name()).filter(|_| !self.is_directory).unwrap_or((&self.path, ".".as_ref()))
    }

    /// Writes the archive, unless it would exceed `limit` bytes. Returns its size.
    pub fn pack(&self, owner: Owner, to: &Path, limit: u64) -> Result<u64> {
        for _ in 1..PACK_ATTEMPTS {
            match self.pack_once(owner, to, limit) {
                Err(error) if error.is::<FileChanged>() => {}
                result => return result,
            }
        }
        self.pack_once(owner, to, limit)
    }

    fn pack_once(&self, owner: Owner, to: &Path, limit: u64) -> Result<u64> {
        use std::io::Read;
        let (dir, name) = self.place();
        let ((reader, writer), mut command, mut file) = (std::io::pipe()?, tar(owner, dir), File::create(to)?);
        command.args(["--create", "--format=posix", "--sparse", "--"]).arg(name).stdout(writer);
        let packing = std::thread::spawn(|| finish(command));
        let written = std::io::copy(&mut reader.take(limit), &mut file)?;
        let packed = packing.join().map_err(|_| anyhow::anyhow!("a thread has panicked"))?;
        ensure!(written < limit, "{} needs more than the {} MiB of disk space that are left", self.path.display(), limit >> 20);
        packed.map(|()| written).with_context(|| format!("cannot pack {}", self.path.display()))
    }

    /// Whether it holds a directory, not a single file.
    pub fn is_directory(&self) -> bool {
        self.is_directory
    }

    /// Adds the files that are missing. If the machine `has_rebooted`, older files are replaced, too: they come from the archive of a job that
    /// was saved earlier.
    pub(crate) fn unpack(&self, owner: Owner, from: &Path, has_rebooted: bool) -> Result<()> {
        let unpack = || {
            let found = fs::symlink_metadata(&self.path).ok().filter(|_| has_rebooted && !self.is_directory);
            found.map_or(Ok(()), |found| expect_owner(found.uid(), owner.0))?;
            let existing = if has_rebooted { "--keep-newer-files" } else { "--skip-old-files" };
            let dir = self.make_directories()?;
            let mut command = tar(owner, format!("/proc/self/fd/{}", dir.as_raw_fd()).as_ref());
            command.args(["--extract", "--preserve-permissions", "--warning=no-ignore-newer", existing]).stdin(File::open(from)?);
            finish(command)?;
            anyhow::Ok(rustix::fs::syncfs(dir)?)
        };
        unpack().with_context(|| format!("cannot unpack {}", self.path.display()))
    }

    fn make_directories(&self) -> Result<OwnedFd> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut dir = open("/", flags, Mode::empty())?;
        for (name, ((uid, gid), mode)) in self.path.iter().skip(1).zip(&self.directories) {
            let is_new = mkdirat(&dir, name, Mode::empty())
                .map(|()| true)
                .or_else(|errno| if errno == Errno::EXIST { Ok(false) } else { Err(errno) })?;
            let is_public = rustix::fs::fstat(&dir)?.st_mode & libc::S_IWOTH != 0;
            dir = openat(&dir, name, flags, Mode::empty())?;
            if is_public {
                expect_owner(rustix::fs::fstat(&dir)?.st_uid, *uid)?;
            }
            // The owner of its parent may have put another directory in its place.
            if is_new && rustix::fs::fstat(&dir)?.st_mode & 0o777 == 0 {
                std::os::unix::fs::fchown(&dir, Some(*uid), Some(*gid))?;
                fchmod(&dir, Mode::from_raw_mode(*mode))?;
            }
        }
        Ok(dir)
    }

    /// Empties a directory that was unpacked for a job that never ran.
    pub fn undo(&self, owner: Owner) {
        let _ = as_user("find", owner).arg(&self.path).args(["-xdev", "-mindepth", "1", "-delete"]).stderr(Stdio::null()).status();
    }
}

/// In a directory such as `/tmp`, any user can take a name that is free.
fn expect_owner(found: u32, saved: u32) -> Result<()> {
    ensure!([0, saved].contains(&found), "user {found} has taken its name: remove or rename that file or directory");
    Ok(())
}

/// Fails unless a directory can be unpacked here without replacing anything.
pub fn expect_vacant(dir: &Path) -> Result<()> {
    let is_vacant =
        fs::symlink_metadata(dir).map_or(true, |found| found.is_dir() && fs::read_dir(dir).is_ok_and(|mut all| all.next().is_none()));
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
    ensure!(output.status.code() != Some(1), FileChanged(message));
    ensure!(output.status.success(), message);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_directory_is_packed_again_if_a_file_changes_meanwhile() {
        use std::io::{Read, Write};
        let (top, owner) = (tempfile::tempdir().unwrap(), (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw()));
        let (dir, log, packed) = (top.path().join("run"), top.path().join("run/log"), top.path().join("packed"));
        fs::create_dir(&dir).and_then(|()| fs::write(&log, vec![1; 4 << 20])).unwrap();
        // The first attempt writes to a pipe, which holds it up in the middle of the file.
        nix::unistd::mkfifo(&packed, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let archive = Archive::of(&dir).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| archive.pack(owner, &packed, 8 << 20).unwrap());
            let mut pipe = File::open(&packed).unwrap();
            pipe.read_exact(&mut vec![0; 1 << 20]).unwrap();
            File::options().append(true).open(&log).unwrap().write_all(b"more").unwrap();
            fs::remove_file(&packed).unwrap();
            std::io::copy(&mut pipe, &mut std::io::sink()).unwrap();
        });
        fs::remove_dir_all(&dir).unwrap();
        archive.unpack(owner, &packed, true).unwrap();
        assert!(fs::read(&log).unwrap().ends_with(b"\x01more"));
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
