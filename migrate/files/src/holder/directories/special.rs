//! Lookups of FIFOs, sockets and device files.
//!
//! The guest's kernel opens these, or connects to them, without asking the file system, and so reaches an object of the wrong node. The lookup of the name is
//! the only sign of that. Such names are therefore never cached, and each lookup is passed to a callback before it is answered.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fuser::{Errno, ReplyEntry};
use serde::{Deserialize, Serialize};

use super::answers::show;
use super::guest::Guest;
use super::job::Caller;
use super::names::Shown;
use crate::holder::requests::{Then, ToJob, Unanswered};
use crate::lock;
use crate::protocol::Done;

/// Called for each lookup of a FIFO, socket or device file in a served tree. It runs in the process of the [`Server`](crate::Server), and must not block.
pub type OnSpecialFile = Arc<dyn Fn(SpecialLookup) + Send + Sync>;

/// File types that the guest's kernel handles without the file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpecialKind {
    /// A named pipe.
    Fifo,
    /// The name of a Unix socket.
    Socket,
    /// A character device.
    CharacterDevice,
    /// A block device.
    BlockDevice,
}

impl SpecialKind {
    pub(super) fn of(mode: u32) -> Option<Self> {
        match mode & libc::S_IFMT {
            libc::S_IFIFO => Some(Self::Fifo),
            libc::S_IFSOCK => Some(Self::Socket),
            libc::S_IFCHR => Some(Self::CharacterDevice),
            libc::S_IFBLK => Some(Self::BlockDevice),
            _ => None,
        }
    }
}

/// A lookup that is not answered yet. Its thread sleeps in the system call, and cannot be stopped, until this is dropped.
pub struct SpecialLookup {
    tid: u32,
    path: PathBuf,
    kind: SpecialKind,
    rdev: u64,
    is_home_only: bool,
    reply: Unanswered,
}

impl SpecialLookup {
    pub(crate) fn new(tid: u32, path: PathBuf, kind: SpecialKind, rdev: u64, is_home_only: bool, then: Then) -> Self {
        Self { tid, path, kind, rdev, is_home_only, reply: Unanswered::new(then, Ok(Done::Nothing)) }
    }

    /// The calling thread, in the guest's PID namespace; 0 for a caller outside it.
    pub fn tid(&self) -> u32 {
        self.tid
    }

    /// The file's absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The file's type.
    pub fn kind(&self) -> SpecialKind {
        self.kind
    }

    /// `st_rdev` of a device file.
    pub fn rdev(&self) -> u64 {
        self.rdev
    }

    /// Whether the name is one of [`declare_home_only`](super::mount_points::declare_home_only). Its `kind` means nothing then.
    pub fn is_home_only(&self) -> bool {
        self.is_home_only
    }

    /// Answers the lookup normally, as dropping it does.
    pub fn proceed(self) {}

    /// Fails the lookup. If the kernel was revalidating a name, it looks the name up once more, unless the error is `EINTR` or `ENOMEM`.
    pub fn fail(mut self, errno: i32) {
        self.reply.fail(errno);
    }
}

impl Drop for SpecialLookup {
    fn drop(&mut self) {
        self.reply.answer();
    }
}

impl fmt::Debug for SpecialLookup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpecialLookup").field("tid", &self.tid).field("path", &self.path).field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// Answers a lookup by thread `tid` with a node that is held for the kernel.
pub(super) fn answer_lookup(guest: &Arc<Guest>, (user, tid): (Caller, u32), shown: Shown, reply: ReplyEntry) {
    let home_only = guest.mount_points.home_only(shown.node);
    let is_home_only = home_only.is_some();
    let kind = SpecialKind::of(shown.attributes.mode).or(is_home_only.then_some(SpecialKind::BlockDevice));
    let Some(kind) = kind else { return show(guest, &shown, reply) };
    let (job, guest) = (guest.job(user.job), guest.clone());
    let path_of = |node| guest.place(node, None).map(|place| place.path).unwrap_or_default();
    let path = home_only.map_or_else(|| path_of(shown.node), |(directory, name)| [path_of(directory), name].join(&b'/'));
    let request = ToJob::SpecialFile { tid: job.thread(tid).unwrap_or(0), path, kind, rdev: shown.attributes.device.into(), is_home_only };
    let answer = move |result| match result {
        Ok(_) => show(&guest, &shown, reply),
        Err(errno) => {
            lock(&guest.names).release(shown.node, 1);
            reply.error(Errno::from_i32(errno));
        }
    };
    job.ask_then(request, Box::new(answer));
}
