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

    /// Adds the files that are missing.
    pub(crate) fn unpack(&self, owner: Owner, from: &Path) -> Result<()> {
        let unpack = || {
            let dir = self.make_directories()?;
            let mut command = tar(owner, format!("/proc/self/fd/{}", dir.as_raw_fd()).as_ref());
            command.args(["--extract", "--preserve-permissions", "--skip-old-files"]).stdin(File::open(from)?);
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
            dir = openat(&dir, name, flags, Mode::empty())?;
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
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("tar has failed"));
    Ok(())
}
