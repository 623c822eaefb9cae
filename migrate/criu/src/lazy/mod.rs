//! The pager: supplies pages to restored processes that already run.
//!
//! CRIU restores a process without the pages that the page map marks as lazy, and hands its userfaultfd to a server that listens at `lazy-pages.socket`.
//! This is that server ([`serve_remote`]). It fetches the pages of a post-copy from another node.
//!
//! `plan` checks which pages may come later ([`check_deferred`]), `memory` serves one process by its [`Account`], `remote` fetches
//! pages, `socket` speaks with CRIU, `server` is the loop.
//!
//! While pages are missing the process must not be dumped again.
//!
//! # What must not happen
//!
//! When the last copy of a userfaultfd is closed the kernel gives the process zeros for what is missing, without a word. So a server that fails keeps
//! the descriptors ([`Unfinished`]) until its caller has killed the guest. The server's own process may be killed, too. So another process,
//! which does nothing else, has copies ([`Keep`]).
//!
//! # Events
//!
//! The mappings of a process that runs may change at any time. One thread reads all events before it places anything, so the [`Account`] is right
//! whenever a page is placed, as far as the events allow. Two more gaps remain, as in CRIU's own server. MADV_GUARD_INSTALL
//! has no event: if the guard is removed during the fill, the old contents can come back instead of zeros. And a child can miss the pages that
//! another thread of its parent unmaps during the fork.
//!
//! Pages that processes of a tree shared are not shared afterwards.
//!
//! Source: `criu/uffd.c` of CRIU 4.2.1.

mod memory;
mod plan;
mod remote;
mod server;
mod socket;

use std::fmt;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use mosix_sys::userfaultfd::Account;
use mosix_sys::userfaultfd::missing::Piece;
pub use plan::check_deferred;
use remote::Remote;
pub use remote::{MAX_REQUEST_BYTES, PageSource, Request};
use server::{Expected, Loop};

use crate::images::file::{Image, Kind};
use crate::images::messages::Mm;
use crate::images::pagemap::Run;
use crate::images::{PAGE_BYTES, verify};

/// Puts a copy of a process's userfaultfd where it outlives this process, before the first page of that process is supplied. While there is a copy,
/// threads that need pages after the server's end wait for ever instead of reading zeros; so the copies are to be closed when the server has done its work.
pub type Keep = Box<dyn FnMut(BorrowedFd<'_>) -> io::Result<()> + Send>;

/// What was done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Report {
    /// Pages copied, for all processes.
    pub copied_pages: u64,
    /// Times that a thread had to wait for a page.
    pub faults: u64,
    /// Pages of zeros supplied where nothing was.
    pub zero_pages: u64,
    /// Forks while pages were missing.
    pub forks: u64,
    /// Pages whose mapping had gone without notice.
    pub vanished_pages: u64,
    /// From CRIU's word that all is restored until everything was in.
    pub filled_in: Duration,
    /// The longest time from reading a fault until its page was placed.
    pub longest_fault: Duration,
}

/// Why pages cannot be supplied.
#[derive(Debug, thiserror::Error)]
pub enum LazyError {
    /// From the system.
    #[error("cannot supply pages: {0}")]
    Io(io::Error),
    /// CRIU ended before everything was restored.
    #[error("the restore was aborted before it completed")]
    Abandoned,
    /// The caller dropped [`Filling`] before everything was restored.
    #[error("the restore was cancelled")]
    Cancelled,
    /// The restore did not come to its end.
    #[error("the restore did not finish within {0:?}")]
    Deadline(Duration),
    /// A task that the caller did not tell of.
    #[error("CRIU restores process {0}, whose pages are not known")]
    Unexpected(i32),
    /// No task for pages.
    #[error("CRIU did not restore process {0}, which has pages that come later")]
    Absent(i32),
}

// With `#[from]` the error chain would repeat the cause, which the message contains.
impl From<io::Error> for LazyError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// A server that failed. Processes that miss pages wait for them for ever, until they are killed or, by [`Self::close`], read zeros. When this value is merely
/// dropped the descriptors stay open for the life of the calling process: better a guest that hangs than one that computes with zeros.
#[derive(Debug)]
pub struct Unfinished {
    /// Why.
    pub error: LazyError,
    /// Of the processes that may run and miss pages.
    descriptors: ManuallyDrop<Vec<OwnedFd>>,
    may_have_run: bool,
}

impl Unfinished {
    /// False if CRIU has not come to the end of the restore, and now cannot.
    pub fn may_have_run(&self) -> bool {
        self.may_have_run
    }

    /// Closes the descriptors. Kill the processes first.
    pub fn close(self) {
        drop(ManuallyDrop::into_inner(self.descriptors));
    }
}

impl fmt::Display for Unfinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

/// A server at work, on a thread of its own. Dropped before the restore is finished it ends; later it goes on to the end by itself, but of an error nobody
/// hears, and the processes wait for ever: [`Self::join`] it.
#[derive(Debug)]
pub struct Filling {
    thread: JoinHandle<Result<Report, Box<Unfinished>>>,
    /// The server gives up when this is closed.
    _caller: UnixStream,
}

/// Listens in the folder of the images, and serves the restore that is going to be started from it, with pages from `source`. `processes` are all
/// those of the images, each with its lazy runs. `limit` is for the time until everything is restored, and includes what the caller's
/// [`crate::Stage::PostRestore`] takes. The folder must be accessible for the caller and CRIU only. `keep` gets each userfaultfd; if it fails for one
/// that CRIU sends, so does the server.
///
/// # Errors
/// The socket cannot be opened.
pub fn serve_remote(
    images_dir: &Path,
    processes: &[(i32, Vec<Run>)],
    source: Box<dyn PageSource>,
    limit: Duration,
    keep: Keep,
) -> Result<Filling, LazyError> {
    let expected: Expected = processes.iter().map(|(pid, runs)| (*pid, initial_state(images_dir, *pid, runs))).collect();
    let listener = socket::listen(images_dir)?;
    let (ours, theirs) = UnixStream::pair()?;
    let mut work = Loop::new(listener, theirs, expected, limit, keep, Remote::new(source));
    let run = move || match work.run() {
        Ok(report) => Ok(report),
        Err(error) => {
            let descriptors = work.give_up();
            let may_have_run = descriptors.is_some();
            Err(Box::new(Unfinished { error, descriptors: ManuallyDrop::new(descriptors.unwrap_or_default()), may_have_run }))
        }
    };
    Ok(Filling { thread: std::thread::Builder::new().name("lazy-pages".into()).spawn(run)?, _caller: ours })
}

fn initial_state(images_dir: &Path, pid: i32, runs: &[Run]) -> Account {
    let mut account = Account::default();
    for run in runs {
        account.missing.insert(Piece { start: run.start, length_bytes: run.pages * PAGE_BYTES, source: run.start });
    }
    // A zombie has no such image, and CRIU reports one that is damaged.
    let mm: Mm = Image::open(&images_dir.join(format!("mm-{pid}.img")), Kind::Mm).and_then(|image| image.only()).unwrap_or_default();
    for vma in verify::mappings(&mm) {
        // CRIU registers only the mappings that miss pages.
        if account.missing.first_within(vma.start, vma.end).is_some() {
            account.add_mapping(vma.start..vma.end);
        }
    }
    account
}

impl Filling {
    /// Waits until everything is in.
    ///
    /// # Errors
    /// Processes may be left that miss pages; see [`Unfinished`].
    pub fn join(self) -> Result<Report, Box<Unfinished>> {
        let lost = |_| {
            Err(Box::new(Unfinished {
                error: io::Error::other("the page server failed").into(),
                descriptors: ManuallyDrop::default(),
                may_have_run: true,
            }))
        };
        self.thread.join().unwrap_or_else(lost)
    }
}
