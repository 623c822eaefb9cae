//! Opens files by their paths. A user can replace any part of a path during the move, so no symbolic link is followed, and a file must be one that
//! the process could open, owns, or had open at home.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use mosix_criu::images::messages::RegFile;
use mosix_criu::images::{processes_in, unnamed};
use mosix_files::trees::nameless;
use mosix_sys::{container, fd_table};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::thread::{CapabilitySet, CapabilitySets, Gid, capabilities, set_capabilities, set_thread_groups};

use super::{Key, Sources, flags_of, of_stubs, reopen, seek};
use crate::images::{Process, Tree};

/// The files that no path leads to, by their names in the images.
pub(crate) struct Nameless(BTreeMap<Vec<u8>, File>);

impl Nameless {
    /// Opens deleted files and shared semaphores, and edits the images for them.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let shim = fd_table::own().cast_unsigned();
        let Some(member) = processes_in(dir)?.into_iter().find(|pid| container::differs(*pid, "mnt")) else {
            return Self::open_for(dir, shim);
        };
        on_thread(|| {
            let images = File::open(dir)?;
            container::enter_root(member)?;
            nix::unistd::fchdir(images)?;
            Self::open_for(Path::new("."), shim)
        })
    }

    fn open_for(dir: &Path, shim: u32) -> Result<Self> {
        let recorded = nameless::recorded(dir)?;
        let original = |inode, path: &[u8]| recorded.iter().find(|file| file.inode == inode && file.path == path)?.open(None).ok();
        let deleted = unnamed::open_or_make_all(dir, shim, original)?;
        let mut all: BTreeMap<_, _> =
            deleted.into_iter().map(|file| (format!("/proc/{shim}/fd/{}", file.as_raw_fd()).into(), file)).collect();
        let unlinked = recorded.into_iter().filter_map(|file| Some((file.key.clone()?, file)));
        for (key, file) in unlinked.chain(mosix_shm::departure::listed(dir)?.into_iter().map(|object| (object.key, object.original))) {
            all.insert(key.into(), file.open(None).with_context(|| format!("cannot open {}", String::from_utf8_lossy(&file.path)))?);
        }
        Ok(Self(all))
    }
}

pub(super) fn open_all(tree: &Tree, process: &Process, keys: &BTreeSet<Key>, sources: &Sources<'_>) -> Result<Vec<(Key, File)>> {
    let open_each = || {
        container::enter_root(process.pid)?;
        let user = User::enter(process)?;
        let open = |key: &Key| {
            let (Key::File(id) | Key::Mapped(id, _)) = *key else { return Err(anyhow!("{key:?} has no path")) };
            let wanted = tree.regular(id)?;
            let file = open(tree, &user, &sources.nameless, *key, wanted).and_then(|file| match wanted.fown.signum.cast_signed() {
                0 => Ok(file),
                signal => Ok(mosix_sys::sys::set_io_signal(&file, signal).map(|()| file)?),
            });
            Ok((*key, file.with_context(|| format!("cannot open {}", String::from_utf8_lossy(&wanted.name)))?))
        };
        keys.iter().map(open).collect()
    };
    on_thread(|| sources.locks.map_or_else(open_each, |locks| locks.unguarded(open_each)))
}

/// For work that changes the IDs or the root directory of its thread.
fn on_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, work)?.join().map_err(|_| anyhow!("a thread has panicked"))?
    })
}

fn open(tree: &Tree, user: &User, nameless: &Nameless, key: Key, wanted: &RegFile) -> Result<File> {
    let (flags, position) = if let Key::Mapped(_, flags) = key { (flags, 0) } else { (wanted.flags.cast_signed(), wanted.pos) };
    ensure!(wanted.fown.pid == 0, "it has an owner for signals (F_SETOWN)");
    if let Some(file) = nameless.0.get(&wanted.name) {
        return Ok(seek(reopen(file, flags)?, position)?);
    }
    ensure!(wanted.name.starts_with(b"/"), "it is a mapping of a shared or locked file");
    let of_process = wanted.name.strip_prefix(b"/proc/").and_then(|rest| str::from_utf8(rest).ok()?.split('/').next()?.parse().ok());
    if let Some(pid) = of_process {
        mosix_sys::procfs::remove_overlays(tree.process(pid).context("it describes a process outside the group")?.pid);
    }
    let open_with = |flags: i32| -> io::Result<File> {
        let how = OFlags::from_bits_retain(flags.cast_unsigned()) | OFlags::CLOEXEC;
        Ok(openat2(CWD, &wanted.name[..], how, Mode::empty(), ResolveFlags::NO_SYMLINKS)?.into())
    };
    let find = || open_with(libc::O_PATH | libc::O_NOFOLLOW);
    let open_found = |path: File| match flags {
        _ if flags & libc::O_PATH != 0 => Ok(path),
        // fcntl(2) reports this flag.
        _ if flags & libc::O_NOFOLLOW != 0 && path.metadata()?.is_file() => open_with(flags),
        _ => reopen(&path, flags),
    };
    let file = match user.unprivileged(|| find().and_then(open_found)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let path = find()?;
            ensure!(path.metadata()?.uid() == user.uid || is_open_in_stub(tree, &path, wanted, flags), error);
            reopen(&path, flags)?
        }
        result => result?,
    };
    ensure!(matches!(key, Key::File(_)) || is_same_build(&file, wanted)?, "home has another build of it");
    Ok(seek(file, position)?)
}

fn is_open_in_stub(tree: &Tree, path: &File, wanted: &RegFile, flags: i32) -> bool {
    let id = |found: io::Result<std::fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
    let is_it = |found| id(found) == id(path.metadata());
    let is_cwd = || tree.processes.iter().any(|process| is_it(std::fs::metadata(format!("/proc/{}/cwd", process.pid))));
    flags & libc::O_PATH != 0 && is_cwd()
        || of_stubs(tree, &wanted.name).any(|own| is_it(own.metadata()) && (flags_of(&own) ^ flags) & (libc::O_ACCMODE | libc::O_PATH) == 0)
}

/// Compares the size and the build ID of a program or library.
fn is_same_build(file: &File, wanted: &RegFile) -> io::Result<bool> {
    // The last word may be padded.
    let Some((_, words)) = wanted.build_id.split_last().filter(|(_, words)| !words.is_empty()) else { return Ok(true) };
    let (id, mut head): (Vec<u8>, _) = (words.iter().flat_map(|word| word.to_ne_bytes()).collect(), Vec::new());
    // Linkers put the ID near the start, and CRIU looks at the first MiB.
    for more in [1 << 10, 1 << 20] {
        file.take(more).read_to_end(&mut head)?;
        if head.windows(id.len()).any(|bytes| bytes == id) {
            return Ok(wanted.size.is_none_or(|size| file.metadata().is_ok_and(|found| found.len() == size)));
        }
    }
    Ok(false)
}

/// This thread has the file system IDs of a process, and must not be used for anything else afterwards.
struct User {
    uid: u32,
    all: CapabilitySets,
    effective: CapabilitySet,
}

impl User {
    fn enter(process: &Process) -> io::Result<Self> {
        let (all, wanted) = (capabilities(None)?, &process.leader.credentials);
        set_thread_groups(&wanted.groups.iter().map(|gid| Gid::from_raw(*gid)).collect::<Vec<_>>())?;
        nix::unistd::setfsgid(wanted.fsgid.into());
        nix::unistd::setfsuid(wanted.fsuid.into());
        set_capabilities(None, all)?;
        let effective = CapabilitySet::from_bits_retain(wanted.cap_eff.first().copied().unwrap_or(0).into()) & all.effective;
        Ok(Self { uid: wanted.fsuid, all, effective })
    }

    fn unprivileged<T>(&self, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        set_capabilities(None, CapabilitySets { effective: self.effective, ..self.all })?;
        let result = work();
        set_capabilities(None, self.all)?;
        result
    }
}
