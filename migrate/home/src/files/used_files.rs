//! Keeps the program, working directory and open files of each stub like those of its remote process.
//!
//! Home asks the holder right after it has served an execve(2) or an open(2) for writing, and then at growing intervals. The guest never waits for that.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use mosix_protocol::agent::paths::{Class, class_of};
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening, UsedFiles};
use mosix_runtime::shared_connections;
use mosix_stub::ShownFiles;
use mosix_sys::procfs;
use mosix_wire::frame;
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::{FileEvent, home_trees};
use crate::{Event, Home, handle_of};

/// Time for the guest to complete a call that home has answered.
const MIN_INTERVAL: Duration = Duration::from_millis(2);
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum while a stub shows such a file, which others may be waiting for.
const MAX_INTERVAL_IN_USE: Duration = Duration::from_secs(1);
/// For a guest that keeps opening files, comparisons take at most 1/N of the time.
const TIME_DIVISOR: u32 = 30;
/// One slow comparison must not stop the next ones for longer.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// A group's use of the served directories.
#[derive(Default)]
pub struct Activity {
    pub(super) served: Vec<PathBuf>,
    /// Notified when the guest executes a file, or opens one for writing.
    pub(super) opens: Arc<Notify>,
}

/// Runs until the stream fails, and then closes the shown files, which would keep deleted ones on the disk.
pub(crate) async fn follow(home: &Home, group: u64, holder: &str) -> Result<Infallible> {
    let ended = compare_repeatedly(home, group, holder).await;
    let stubs: Vec<i32> =
        home.deputies.borrow().iter().filter(|(_, deputy)| deputy.info.borrow().group == group).map(|(pid, _)| *pid).collect();
    for pid in stubs {
        let changes = ShownFiles {
            closed: procfs::fds(pid).unwrap_or_default().into_iter().filter(|fd| ShownFiles::has(pid, *fd)).collect(),
            ..ShownFiles::default()
        };
        if let Some(deputy) = handle_of(home, pid).filter(|_| !changes.closed.is_empty()) {
            let _ = deputy.send(Event::File(FileEvent::Show(pid, Box::new(changes), oneshot::channel().0))).await;
        }
    }
    ended
}

async fn compare_repeatedly(home: &Home, group: u64, holder: &str) -> Result<Infallible> {
    let is_member = |pid: &i32| home.deputies.borrow().get(pid).is_some_and(|deputy| deputy.info.borrow().group == group);
    let first = home.deputies.borrow().keys().copied().find(is_member);
    let deputy = first.and_then(|pid| handle_of(home, pid)).context("the group has exited")?;
    let tell = async |event| deputy.send(Event::File(event)).await.ok().context("the group has exited");
    let (reply, activity) = oneshot::channel();
    tell(FileEvent::Activity(reply)).await?;
    let activity = Arc::new(activity.await?);
    let mut stream = shared_connections::ask(&home.node, holder, &Opening::OpenFiles { group, files: Vec::new() }).await?;
    let (mut interval, mut not_before) = (MAX_INTERVAL, Instant::now());
    // The last changes of each stub. If they are found again, the stub cannot make them.
    let mut ordered = BTreeMap::new();
    loop {
        let started = Instant::now();
        frame::write_frame(&mut stream, &true).await?;
        let mut all: Vec<UsedFiles> = frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await?;
        all.retain(|used| is_member(&used.pid));
        let shared = activity.clone();
        let found: Vec<_> = spawn_blocking(move || all.iter().map(|used| (used.pid, compare(used, &shared.served))).collect()).await?;
        let is_in_use = found.iter().any(|(_, (_, is_in_use))| *is_in_use);
        let before: BTreeMap<i32, ShownFiles> = std::mem::take(&mut ordered);
        for (pid, (changes, _)) in found.into_iter().filter(|(_, (changes, _))| *changes != ShownFiles::default()) {
            if before.get(&pid) != Some(&changes) || !changes.closed.is_empty() {
                let (done, is_done) = oneshot::channel();
                tell(FileEvent::Show(pid, Box::new(changes.clone()), done)).await?;
                if is_done.await.is_err() {
                    continue;
                }
            }
            ordered.insert(pid, changes);
        }
        if interval == MIN_INTERVAL {
            not_before = Instant::now() + (started.elapsed() * TIME_DIVISOR).min(MAX_PAUSE);
        }
        interval = (interval * 4).min(if is_in_use { MAX_INTERVAL_IN_USE } else { MAX_INTERVAL });
        if timeout(interval, activity.opens.notified()).await.is_ok() {
            interval = MIN_INTERVAL;
            sleep(interval.max(not_before.saturating_duration_since(Instant::now()))).await;
        }
    }
}

/// The changes for a stub, and whether it then shows open files. May wait for a disk.
fn compare(used: &UsedFiles, served: &[PathBuf]) -> (ShownFiles, bool) {
    // These paths would name other files outside of it.
    if mosix_sys::container::differs(used.pid, "mnt") {
        return (ShownFiles::default(), false);
    }
    let path = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
    let target = |link: &str| fs::read_link(format!("/proc/{}/{link}", used.pid)).unwrap_or_default();
    let fds: Vec<(i32, PathBuf)> =
        procfs::fds(used.pid).unwrap_or_default().into_iter().map(|fd| (fd, target(&format!("fd/{fd}")))).collect();
    let wanted: BTreeSet<PathBuf> = used.open.iter().map(|bytes| path(bytes)).collect();
    let (kept, closed): (Vec<_>, Vec<_>) =
        fds.iter().filter(|(fd, _)| ShownFiles::has(used.pid, *fd)).partition(|(_, path)| wanted.contains(path));
    let missing = wanted.iter().filter(|path| fds.iter().all(|(_, open)| open != *path) && is_local_file(path));

    let mut changes = ShownFiles {
        closed: closed.into_iter().map(|(fd, _)| *fd).collect(),
        opened: missing.take(ShownFiles::FDS.len() - kept.len()).cloned().collect(),
        directory: Some(path(&used.directory)).filter(|new| *new != target("cwd") && is_homes(new) && new.is_dir()),
        ..ShownFiles::default()
    };
    // Only for a served file can home make the guest wait for the exit of the stub, before the guest overwrites the program.
    let (old, is_served) = (target("exe"), |program: &Path| home_trees::contain(served, program));
    let is_shown = |new: &Path| is_served(new) || is_served(&old) && class_of(new, libc::S_IFREG) == Class::Identical;
    changes.program = Some(path(&used.program)).filter(|new| *new != old && is_shown(new) && new.is_file());
    let is_in_use = kept.len() + changes.opened.len() > 0;
    (changes, is_in_use)
}

fn is_homes(path: &Path) -> bool {
    path.is_absolute() && class_of(path, libc::S_IFREG) != Class::Local
}

/// NFS keeps a name for a deleted file that is in use, so the guest could not remove its directory. Shared memory has its own service.
fn is_local_file(path: &Path) -> bool {
    let open = || File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path);
    let is_local = |file: File| file.metadata().is_ok_and(|found| found.is_file()) && mosix_files::is_local(&file);
    is_homes(path) && !path.starts_with("/dev") && open().is_ok_and(is_local)
}
