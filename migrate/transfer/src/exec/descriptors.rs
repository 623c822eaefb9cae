//! The open files of a new program: channels to home, and files that are opened by name.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use mosix_api::stored::layout::Descriptor;
use mosix_eligibility::eligible::{ChannelKind, Plan};
use mosix_sys::procfs;
use mosix_sys::sys::is_same_description;
use rustix::fs::{Mode, OFlags, SeekFrom, fcntl_getfl, fcntl_setfl};
use rustix::io::fcntl_dupfd_cloexec;
use serde::{Deserialize, Serialize};

use crate::exec::named_path;

/// Maximum number of descriptors. Each is compared with all others.
const MAX_DESCRIPTORS: usize = 64;
/// `O_LARGEFILE` as the kernel has it. It sets this flag in each open(2), but not for a new pipe.
const LARGE_FILE: i32 = 0o100_000;
/// The flags that open(2) can restore.
const FLAGS: i32 = libc::O_ACCMODE | libc::O_APPEND | libc::O_NONBLOCK | libc::O_SYNC | libc::O_DIRECTORY | LARGE_FILE;
/// Major number of `/dev/null`, `/dev/zero` and `/dev/urandom`.
const MEMORY_DEVICES: u32 = 1;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Descriptors(Vec<Description>);

/// An open file description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Description {
    fds: Vec<i32>,
    source: Source,
    flags: i32,
    position: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Source {
    /// A pipe or a served file, with the key of its channel.
    Channel(String),
    /// The guest's terminal, by one of its names.
    Terminal(Vec<u8>),
    Named(Vec<u8>),
}

/// A description, and the numbers that it is to get.
pub(crate) type Opened = (OwnedFd, Vec<i32>);

impl Descriptors {
    pub(crate) fn of(plan: &Plan) -> Result<Self> {
        let (pid, mut all) = (plan.root.pid, Vec::<Description>::new());
        let fds = procfs::fds(pid)?;
        ensure!(fds.len() <= MAX_DESCRIPTORS, "it has many open files");
        for fd in fds {
            if let Some(known) = all.iter_mut().find(|known| is_same_description((pid, known.fds[0]), (pid, fd))) {
                known.fds.push(fd);
                continue;
            }
            let info = procfs::fdinfo(pid, fd)?;
            let flags =
                procfs::open_flags(&info).filter(|flags| flags & !FLAGS == 0).with_context(|| format!("descriptor {fd} has rare flags"))?;
            let (source, position) = (source(plan, Descriptor { pid, fd }, flags)?, procfs::number(&info, "pos").unwrap_or(0));
            all.push(Description { fds: vec![fd], source, flags, position });
        }
        Ok(Self(all))
    }

    /// Other processes keep changing the positions of the files that they share, and the guest follows them.
    pub(crate) fn take_shared_positions(&mut self, earlier: &Self) {
        for (now, then) in self.0.iter_mut().zip(&earlier.0).filter(|(now, _)| matches!(now.source, Source::Channel(_))) {
            now.position = then.position;
        }
    }

    /// A duplicate whose number the program does not need.
    pub(crate) fn out_of_the_way(&self, file: BorrowedFd<'_>) -> Result<OwnedFd> {
        let highest = self.0.iter().flat_map(|description| &description.fds).max();
        Ok(fcntl_dupfd_cloexec(file, highest.map_or(0, |fd| fd + 1))?)
    }

    /// Opens the channels and the terminal, which are still root's.
    pub(crate) fn open_channels(&self, ends: &[(String, BorrowedFd<'_>)]) -> Result<Vec<Opened>> {
        let (mut opened, mut used) = (Vec::new(), Vec::new());
        for description in &self.0 {
            let file = match &description.source {
                Source::Named(_) => continue,
                Source::Terminal(path) => description.open(Path::new(OsStr::from_bytes(path)))?,
                Source::Channel(key) => {
                    let (_, end) = ends.iter().find(|(own, _)| own == key).with_context(|| format!("{key} has no channel"))?;
                    let is_same_mode = (fcntl_getfl(end)?.bits().cast_signed() ^ description.flags) & (libc::O_ACCMODE | LARGE_FILE) == 0;
                    if key.starts_with("pipe:") && is_same_mode && !used.contains(&key) && is_pipe(*end) {
                        used.push(key);
                        fcntl_setfl(end, description.oflags())?;
                        end.try_clone_to_owned()?
                    } else {
                        description.open(Path::new(&format!("/proc/self/fd/{}", end.as_raw_fd())))?
                    }
                }
            };
            opened.push((self.out_of_the_way(file.as_fd())?, description.fds.clone()));
        }
        Ok(opened)
    }

    /// Opens the other files. The caller has the credentials of the user, who could have replaced any part of a path.
    pub(crate) fn open_named(&self) -> Result<Vec<Opened>> {
        let mut opened = Vec::new();
        for description in &self.0 {
            if let Source::Named(path) = &description.source {
                let file = description.open(Path::new(OsStr::from_bytes(path)))?;
                opened.push((self.out_of_the_way(file.as_fd())?, description.fds.clone()));
            }
        }
        Ok(opened)
    }

    /// Checks that a process has these descriptors and no others.
    pub(crate) fn verify(&self, pid: i32) -> Result<()> {
        let (mut wanted, mut found): (Vec<i32>, _) = (self.0.iter().flat_map(|one| one.fds.clone()).collect(), procfs::fds(pid)?);
        wanted.sort_unstable();
        found.sort_unstable();
        ensure!(found == wanted, "the program would get the descriptors {found:?} instead of {wanted:?}");
        Ok(())
    }
}

impl Description {
    fn oflags(&self) -> OFlags {
        OFlags::from_bits_retain(self.flags.cast_unsigned())
    }

    fn open(&self, path: &Path) -> Result<OwnedFd> {
        let open = || {
            // A pipe or a FIFO would wait for its other end.
            let file = rustix::fs::open(path, self.oflags() | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?;
            fcntl_setfl(&file, self.oflags())?;
            if self.position != 0 {
                rustix::fs::seek(&file, SeekFrom::Start(self.position))?;
            }
            rustix::io::Result::Ok(file)
        };
        open().with_context(|| format!("cannot open {} as descriptor {}", path.display(), self.fds[0]))
    }
}

fn is_pipe(file: BorrowedFd<'_>) -> bool {
    rustix::fs::fstat(file).is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFIFO)
}

fn source(plan: &Plan, descriptor: Descriptor, flags: i32) -> Result<Source> {
    let Descriptor { pid, fd } = descriptor;
    let link = format!("/proc/{pid}/fd/{fd}");
    if let Some(channel) = plan.channels.iter().find(|channel| channel.fds.contains(&descriptor)) {
        return match channel.kind {
            ChannelKind::PipeIn | ChannelKind::PipeOut { .. } | ChannelKind::Served { locks: false, .. } => {
                Ok(Source::Channel(channel.key.clone()))
            }
            _ => bail!("descriptor {fd} is a socket, or has a lock"),
        };
    }
    if plan.tty.as_ref().is_some_and(|tty| tty.fds.contains(&descriptor)) {
        return Ok(Source::Terminal(named_path(link)?));
    }
    let found = fs::metadata(&link)?;
    let is_plain = found.is_file() || found.file_type().is_char_device() && libc::major(found.rdev()) == MEMORY_DEVICES;
    let needed = [0o4, 0o2, 0o6, 0o6][(flags & libc::O_ACCMODE) as usize];
    let granted = if found.uid() == plan.root.uid { found.mode() >> 6 } else { found.mode() };
    ensure!(is_plain && granted & needed == needed, "its user may be unable to open descriptor {fd} again");
    Ok(Source::Named(named_path(link)?))
}
