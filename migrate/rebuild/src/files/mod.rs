//! Finds or creates, in this process, an open file description for each one of the images.
//!
//! | description | source |
//! |---|---|
//! | pipes, sockets, terminal and files that stayed at home | the originals: [`channels`] |
//! | other files, directories and devices | opened with the user's permissions: [`paths`] |
//! | listening TCP sockets and UDP sockets that a stub has kept | the originals: [`sockets`] |
//! | epoll sets, pidfds | created here |
//! | all others, and shared memory | restored by CRIU: [`donor`] |

mod channels;
mod donor;
mod paths;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
pub use channels::{Channels, Served};
use mosix_criu::Criu;
use mosix_criu::images::messages::{self, EventpollFile, FdTypes, RegFile, Vma};
use mosix_files::trees::{Homecoming, reopened};
use mosix_protocol::agent::Carried;
use mosix_sys::{fd_table, procfs, sys};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent};
pub(crate) use paths::Nameless;
use rustix::fs::{Mode, OFlags, SeekFrom};

use crate::images::{Process, Tree, is_polled_ring, status};

const OTHER_DONATED_KINDS: [FdTypes; 6] =
    [FdTypes::Eventfd, FdTypes::Signalfd, FdTypes::Netlinksk, FdTypes::Timerfd, FdTypes::Memfd, FdTypes::Uring];

/// What a descriptor or a mapping refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    /// By its ID in the images.
    File(u32),
    /// The same, opened in this access mode for a mapping, or as program or working directory.
    Mapped(u32, i32),
    /// Shared anonymous memory.
    Shared(u64),
}

impl Key {
    /// `None` for private anonymous memory.
    pub(crate) fn of(vma: &Vma, tree: &Tree) -> Option<Self> {
        let id = vma.shmid as u32;
        if vma.status & status::URING != 0 {
            tree.files.values().find(|file| file.uring.as_ref().is_some_and(|ring| ring.ino == vma.shmid)).map(|file| Self::File(file.id))
        } else if vma.status & status::FILE != 0 {
            Some(Self::Mapped(id, vma.fdflags.unwrap_or(0).cast_signed() & libc::O_ACCMODE))
        } else {
            (vma.status & status::ANON_SHARED != 0).then_some(Self::Shared(vma.shmid))
        }
    }

    pub(crate) fn program(process: &Process) -> Self {
        Self::Mapped(process.mm.exe_file_id, libc::O_RDONLY)
    }

    pub(crate) fn cwd(process: &Process) -> Self {
        Self::Mapped(process.fs.cwd_id, libc::O_PATH)
    }

    /// All that a process needs besides its descriptors.
    pub(crate) fn used_by(process: &Process, tree: &Tree) -> BTreeSet<Self> {
        process.mappings().filter_map(|vma| Self::of(vma, tree)).chain([Self::program(process), Self::cwd(process)]).collect()
    }
}

/// A change that the guest would notice, and so is made only when it will never run again.
type Change = Box<dyn Fn(&File) -> std::io::Result<()> + Send>;

#[derive(Default)]
pub(crate) struct Opened {
    files: BTreeMap<Key, File>,
    changes: Vec<(Key, Change)>,
}

impl Opened {
    pub(crate) fn get(&self, key: Key) -> Result<&File> {
        self.files.get(&key).with_context(|| format!("{key:?} of the images was not opened"))
    }

    fn add(&mut self, id: u32, file: impl Into<OwnedFd>) {
        self.files.insert(Key::File(id), file.into().into());
    }

    fn at_commit(&mut self, id: u32, change: impl Fn(&File) -> std::io::Result<()> + Send + 'static) {
        self.changes.push((Key::File(id), Box::new(change)));
    }

    /// Adds a description of home whose offset and flags only the guest knows.
    fn add_behind(&mut self, id: u32, file: impl Into<OwnedFd>, &RegFile { pos, flags, .. }: &RegFile) {
        self.add(id, file);
        self.at_commit(id, move |file| {
            rustix::fs::seek(file, SeekFrom::Start(pos))?;
            set_flags(file, flags.cast_signed())
        });
    }

    /// Applies the changes, and closes the files.
    pub(crate) fn commit(self) {
        for (key, change) in &self.changes {
            if let Err(error) = self.get(*key).and_then(|file| Ok(change(file)?)) {
                tracing::warn!("cannot restore the options of {key:?} of a rebuilt process: {error}");
            }
        }
    }
}

pub(crate) struct Sources<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) carried: &'a Carried,
    pub(crate) channels: Channels,
    pub(crate) nameless: Nameless,
    pub(crate) locks: Option<&'a Homecoming>,
    pub(crate) criu: &'a Criu,
    pub(crate) kerndat: Option<&'a Path>,
}

pub(crate) fn open(tree: &Tree, mut sources: Sources<'_>) -> Result<Opened> {
    let (mut opened, mut donated) = (Opened::default(), BTreeSet::new());
    let locked = sources.locks.map_or(Some(Vec::new()), Homecoming::descriptions).context("other processes compete for its write lock")?;
    for (pid, fd, file) in locked {
        let id = tree.process(pid).and_then(|process| process.file_at(fd)).context("the images lack a locked file")?;
        opened.add_behind(id, file.try_clone()?, tree.regular(id)?);
    }
    for process in &tree.processes {
        let mut by_path = Key::used_by(process, tree);
        by_path.retain(|key| match *key {
            Key::Mapped(id, _) if tree.regular(id).is_ok() => true,
            Key::Mapped(id, _) => {
                donated.insert(id);
                false
            }
            Key::File(_) | Key::Shared(_) => false,
        });
        for descriptor in &process.descriptors {
            let file = tree.file(descriptor.id)?;
            // The stub creates it, because its thread belongs to the creator.
            if let Some(ring) = file.uring.as_ref().filter(|_| is_polled_ring(file)) {
                ensure!(ring.sqes.iter().all(|byte| *byte == 0), "it has used an io_uring that has a polling thread");
                let is_shared =
                    tree.processes.iter().any(|other| other.pid != process.pid && other.descriptors.iter().any(|it| it.id == file.id));
                ensure!(!is_shared, "its processes share an io_uring that has a polling thread");
                continue;
            }
            let is_known = opened.files.contains_key(&Key::File(file.id)) || donated.contains(&file.id);
            if is_known || sources.channels.provide(tree, sources.carried, (process.pid, descriptor.fd.cast_signed()), file, &mut opened)? {
                continue;
            }
            if file.reg.is_some() {
                by_path.insert(Key::File(file.id));
            } else if !create(tree, file, &mut opened)
                .with_context(|| format!("descriptor {} of process {}", descriptor.fd, process.pid))?
            {
                donated.insert(file.id);
            }
        }
        by_path.retain(|key| !opened.files.contains_key(key));
        opened.files.extend(paths::open_all(tree, process, &by_path, &sources)?);
    }
    reopened::verify_at(sources.dir, |pid, link| Some(link_to(opened.get(key_of(tree, tree.process(pid)?, link)?).ok()?)))?;
    donor::restore(tree, &donated, &sources, &mut opened)?;
    tree.processes.iter().try_for_each(|process| check_epoll(tree, process, &opened))?;
    Ok(opened)
}

/// Adds an object that is neither a channel nor has a path. Returns false if CRIU is to restore it.
fn create(tree: &Tree, file: &messages::File, opened: &mut Opened) -> Result<bool> {
    let (new, flags) = if let Some(epoll) = &file.epfd {
        (Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?.0, epoll.flags)
    } else if let Some(pidfd) = &file.pidfd {
        (sys::pidfd_open(tree.process(pidfd.nspid).context("it refers to a thread, or a process that has exited")?.pid)?, pidfd.flags)
    } else if let Some(socket) = &file.isk {
        return sockets::provide_inet(tree, file.id, socket, opened);
    } else if let Some(socket) = &file.usk {
        return sockets::expect_private(tree, socket).map(|()| false);
    } else if file.pipe.is_some() || OTHER_DONATED_KINDS.contains(&file.r#type()) {
        return Ok(false);
    } else {
        bail!("a file of this kind, such as a FIFO or a namespace, cannot be given to a stub");
    };
    set_flags(&new, flags.cast_signed())?;
    opened.add(file.id, new);
    Ok(true)
}

/// The epoll sets that this process fills: CRIU has recorded their entries by the descriptors of the first process that has them.
pub(crate) fn epoll_sets<'a>(tree: &'a Tree, process: &'a Process) -> Vec<(i32, &'a EventpollFile)> {
    let first = |id: u32| tree.processes.iter().find_map(|it| Some((it.pid, it.descriptors.iter().find(|one| one.id == id)?.fd)));
    let sets = process.descriptors.iter().filter_map(|one| Some((one, tree.files.get(&one.id)?.epfd.as_deref()?)));
    sets.filter(|(one, _)| first(one.id) == Some((process.pid, one.fd))).map(|(one, set)| (one.fd.cast_signed(), set)).collect()
}

/// The sets are filled when it is too late to refuse, so this is tried beforehand.
fn check_epoll(tree: &Tree, process: &Process, opened: &Opened) -> Result<()> {
    for (_, set) in epoll_sets(tree, process) {
        let (trial, mut seen) = (Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?, BTreeSet::new());
        for entry in &set.tfd {
            let id = process
                .file_at(entry.tfd.cast_signed())
                .filter(|_| seen.insert(entry.tfd))
                .context("its epoll set has a closed descriptor")?;
            if is_polled_ring(tree.file(id)?) {
                continue;
            }
            let file = opened.get(Key::File(id))?;
            ensure!(trial.add(file, EpollEvent::empty()).and_then(|()| trial.delete(file)).is_ok(), "its epoll set has a regular file");
        }
    }
    Ok(())
}

/// What this link below `/proc/PID` will refer to.
fn key_of(tree: &Tree, process: &Process, link: &str) -> Option<Key> {
    match link.split_once('/') {
        Some(("fd", fd)) => process.file_at(fd.parse().ok()?).map(Key::File),
        Some((_, range)) => {
            let start = u64::from_str_radix(range.split_once('-')?.0, 16).ok()?;
            Key::of(process.mappings().find(|vma| vma.start == start)?, tree)
        }
        None => Some(Key::cwd(process)),
    }
}

/// Duplicates of the descriptors of the stubs whose links in `/proc` begin with `prefix`.
fn of_stubs<'a>(tree: &'a Tree, prefix: &'a [u8]) -> impl Iterator<Item = File> + 'a {
    let all =
        tree.processes.iter().flat_map(|process| procfs::fds(process.pid).unwrap_or_default().into_iter().map(|fd| (process.pid, fd)));
    let link = |(pid, fd): (i32, i32)| std::fs::read_link(format!("/proc/{pid}/fd/{fd}")).unwrap_or_default();
    all.filter(move |one| link(*one).as_os_str().as_encoded_bytes().starts_with(prefix))
        .filter_map(|(pid, fd)| sys::fd_of(pid, fd).ok().map(File::from))
}

fn link_to(file: &impl AsRawFd) -> String {
    fd_table::link(file.as_raw_fd())
}

fn flags_of(file: impl std::os::fd::AsFd) -> i32 {
    rustix::fs::fcntl_getfl(file).map_or(-1, |flags| flags.bits().cast_signed())
}

fn set_flags(file: impl std::os::fd::AsFd, flags: i32) -> std::io::Result<()> {
    Ok(rustix::fs::fcntl_setfl(file, OFlags::from_bits_retain(flags.cast_unsigned()))?)
}

/// A new description of the same file. Opening never waits, and creates nothing.
fn reopen(file: &impl AsRawFd, flags: i32) -> std::io::Result<File> {
    let unwanted = libc::O_NOFOLLOW | libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC;
    let flags = flags & !unwanted & if flags & libc::O_TMPFILE == libc::O_TMPFILE { !libc::O_TMPFILE } else { !0 };
    let how = OFlags::from_bits_retain(flags.cast_unsigned()) | OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
    let new = File::from(rustix::fs::open(link_to(file), how, Mode::empty())?);
    if flags & libc::O_PATH == 0 {
        set_flags(&new, flags)?;
    }
    Ok(new)
}

fn seek(file: File, position: u64) -> std::io::Result<File> {
    if position != 0 {
        rustix::fs::seek(&file, SeekFrom::Start(position))?;
    }
    Ok(file)
}
