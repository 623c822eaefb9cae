//! The files of a job, as far as they can be seen: those that it has open or mapped, its working directories, paths among its arguments,
//! and its [temporary](super::temporary) files.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use mosix_api::stored::layout::{Layout, Use, UsedFile, Version};
use mosix_eligibility::facts::Group;
use nix::fcntl::{FcntlArg, fcntl};

use crate::images::is_copy;

/// Each node has its own copy of these.
const SYSTEM: [&str; 5] = ["/usr", "/bin", "/sbin", "/lib", "/lib64"];
/// A boot empties these.
const VOLATILE: [&str; 4] = ["/tmp", "/dev/shm", "/run/lock", "/run"];

fn version(found: &Metadata) -> Version {
    (found.len(), found.mtime(), found.mtime_nsec())
}

/// The attributes of a regular file or directory, fresh from its server, and whether it has one.
fn look(path: &Path) -> Option<(Metadata, bool)> {
    let known = fs::metadata(path).ok().filter(|found| found.is_file() || found.is_dir())?;
    let open = |flags| File::options().read(true).custom_flags(flags).open(path).ok();
    let is_remote = !mosix_files::is_local(open(libc::O_PATH)?);
    Some((is_remote.then(|| open(libc::O_NONBLOCK)?.metadata().ok()).flatten().unwrap_or(known), is_remote))
}

pub(super) fn used_by(group: &Group) -> Vec<UsedFile> {
    let mut all = BTreeMap::<PathBuf, Use>::new();
    let mut add = |path: Option<PathBuf>, how: Use| {
        if let Some(path) = path {
            all.entry(path).and_modify(|old| *old = how.max(*old)).or_insert(how);
        }
    };
    for member in group.members() {
        let (pid, maps) = (member.pid, mosix_sys::procfs::text(member.pid, "maps").unwrap_or_default());
        let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).ok();
        add(link("cwd"), Use::Place);
        for fd in &member.fds {
            let how = match () {
                () if fd.locks.iter().any(|lock| lock.contains("WRITE")) => Use::WriteLock,
                () if !fd.locks.is_empty() => Use::ReadLock,
                () if fd.mode & libc::S_IFMT == libc::S_IFDIR || fd.flags & (libc::O_APPEND | libc::O_PATH) != 0 => Use::Place,
                () => Use::Contents,
            };
            add(link(&format!("fd/{}", fd.fd)), how);
        }
        let code: Vec<&str> = mosix_sys::procfs::maps(&maps).filter(|map| map.is_executable()).map(|map| map.name).collect();
        for map in mosix_sys::procfs::maps(&maps).filter(|map| map.name.starts_with('/')) {
            let is_program =
                !map.writes_to_file() && (code.contains(&map.name) || map.name.starts_with("/usr/") || is_copy(map.name.as_ref()));
            add(fs::read_link(map.link(pid)).ok(), if is_program { Use::Program } else { Use::Contents });
        }
        member.maps.iter().for_each(|map| add(crate::links::semaphores::name_of(map), Use::Contents));
        let arguments = member.cmdline.iter().skip(1).filter_map(|word| word.rsplit('=').next()).filter(|word| word.starts_with('/'));
        // An output may not exist yet.
        arguments.map(Path::new).for_each(|path| add(path.ancestors().take(2).find_map(|it| it.canonicalize().ok()), Use::Argument));
    }
    let is_kernels = |path: &Path| ["/proc", "/sys", "/dev"].iter().any(|dir| path.starts_with(dir)) && !path.starts_with("/dev/shm");
    let named = all.into_iter().filter(|(path, _)| path.is_absolute() && path.parent().is_some() && !is_kernels(path) && !is_copy(path));
    named.filter_map(|(path, how)| describe(path, how)).collect()
}

fn describe(path: PathBuf, how: Use) -> Option<UsedFile> {
    let (found, is_remote) = look(&path)?;
    Some(UsedFile { path, how, id: (found.dev(), found.ino()), is_remote, version: version(&found) })
}

/// A directory that the job may write to later.
pub(super) fn possible(dir: PathBuf) -> Option<UsedFile> {
    // Below `/usr` only this use makes the nodes compare more than the name.
    describe(dir, Use::Contents)
}

/// Adds the temporary files that these processes of the job name, its root first. This searches their memory.
pub fn add_temporary_files(layout: &mut Layout, pids: &[i32]) {
    let mut named = super::temporary::named_by(pids, layout.uid);
    named.retain(|path| !is_copy(path) && layout.files.iter().all(|file| file.path != *path));
    layout.files.extend(named.into_iter().filter_map(|path| describe(path, Use::Argument)));
}

/// On another node: fails unless that has all files of the job that are not below `taken`.
pub fn expect_shared(layout: &Layout, taken: &[PathBuf]) -> Result<()> {
    ensure!(!layout.has_network, "the job has sockets or FIFOs that work only at its home");
    let is_same_kernel = layout.boot == crate::store::kernel_boot();
    for file in layout.files.iter().filter(|file| !taken.iter().any(|dir| file.path.starts_with(dir))) {
        let (name, is_system) = (file.path.display(), SYSTEM.iter().any(|dir| file.path.starts_with(dir)));
        let is_same = |(found, is_remote): (Metadata, bool)| match is_system {
            true => file.how < Use::Contents || version(&found) == file.version,
            false => found.ino() == file.id.1 && (is_remote || file.is_remote || is_same_kernel && found.dev() == file.id.0),
        };
        let hint = if is_system { "install the same software" } else { "`handover --take` copies directories" };
        ensure!(look(&file.path).is_some_and(is_same), "it does not share {name} with the job's home: {hint}");
        ensure!(file.how < Use::ReadLock, "the job has a lock on {name}, which cannot pass to another node");
    }
    Ok(())
}

/// Before a restore: fails if the job would find its files missing or locked, or, unless `may_differ`, changed.
pub(crate) fn expect_as_saved(layout: &Layout, may_differ: bool) -> Result<()> {
    let needed = || layout.files.iter().filter(|file| file.how >= Use::Place);
    let find = |UsedFile { path, .. }: &UsedFile| {
        let saved = layout.archives.iter().map(|archive| &archive.path).find(|saved| path.starts_with(saved));
        let remedy =
            saved.map_or("mount its file system".into(), |it| format!("get all saved files of {} with `resume --force`", it.display()));
        look(path).with_context(|| format!("{} is missing: put it back, or {remedy}", path.display()))
    };
    // Missing files are reported first, because the job cannot do without them.
    for (file, (found, _)) in needed().zip(needed().map(find).collect::<Result<Vec<_>>>()?) {
        let name = file.path.display();
        // Taking a lock file often truncates it.
        let is_empty = found.len() == 0 && file.version.0 == 0;
        let has_changed = if file.how >= Use::Contents { version(&found) != file.version } else { found.len() < file.version.0 };
        if has_changed && found.is_file() && !is_empty && !may_differ {
            bail!("{name} has changed since the job was saved. With `resume --force` the job continues at its old offset");
        }
        ensure!(file.how < Use::ReadLock || can_lock(&file.path, file.how == Use::WriteLock)?, "another process has locked {name}");
    }
    Ok(())
}

/// Whether a file or directory without which the job cannot resume is missing at or below this path.
pub(crate) fn misses_file_below(layout: &Layout, top: &Path) -> bool {
    layout.files.iter().any(|file| file.how >= Use::Place && file.path.starts_with(top) && look(&file.path).is_none())
}

/// What a reboot would delete: the user's directories in `/tmp` or on a tmpfs that the job uses, and its other files there.
pub(crate) fn volatile(layout: &Layout) -> Vec<PathBuf> {
    let is_users = |path: &&Path| fs::metadata(path).is_ok_and(|found| found.uid() == layout.uid);
    let highest = |file: &UsedFile| {
        let base = VOLATILE.iter().map(Path::new).find(|dir| file.path.starts_with(dir)).or_else(|| memory_mount(file))?;
        let below = file.path.ancestors().take_while(|path| *path != base);
        Some(below.filter(is_users).last().or(file.path.is_file().then_some(&file.path))?.to_owned())
    };
    let mut all: Vec<PathBuf> = layout.files.iter().filter_map(highest).collect();
    all.sort();
    all.dedup_by(|inner, outer| inner.starts_with(outer));
    all
}

/// Whether a reboot deletes this file or directory.
pub(crate) fn is_volatile(path: &Path) -> bool {
    VOLATILE.iter().any(|dir| path.starts_with(dir)) || is_on_tmpfs(path)
}

fn is_on_tmpfs(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
}

/// The mount point of the tmpfs that has this file, unless that is the root of a diskless node.
fn memory_mount(file: &UsedFile) -> Option<&Path> {
    let is_tmpfs = is_on_tmpfs(&file.path);
    let is_inside = |dir: &&Path| is_tmpfs && fs::metadata(dir).is_ok_and(|found| found.dev() == file.id.0);
    file.path.ancestors().take_while(is_inside).last().filter(|mount| mount.parent().is_some())
}

/// CRIU would wait for the lock.
fn can_lock(path: &Path, is_exclusive: bool) -> Result<bool> {
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let l_type = if is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK } as i16;
    let mut range = libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(&file, FcntlArg::F_OFD_GETLK(&mut range))?;
    let whole = if is_exclusive { file.try_lock() } else { file.try_lock_shared() };
    Ok(i32::from(range.l_type) == libc::F_UNLCK && !matches!(whole, Err(fs::TryLockError::WouldBlock)))
}
