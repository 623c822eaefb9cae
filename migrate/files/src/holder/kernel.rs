//! What is asked of the kernel about our own files.
//!
//! It answers some of that only when requests have been served, and does not let go of a thread that waits for that, even if it is killed. While a thread keeps
//! the FUSE device open the kernel waits for the server, and everybody who has a file of it open for the kernel: nobody could end. So one thread does all such
//! calls. It has a table of descriptors of its own, with nothing but a second way to the device. When the server is killed the first is closed, which ends all
//! requests that had been read from it, and so this thread's wait.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread;
use std::time::Duration;

use mosix_sys::procfs::{self, Stat};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::shared_descriptors::handles::Copy;
use crate::sys;

/// How often the kernel is told a size that it does not take.
const MAX_TRIES: usize = 100;
/// FUSE_NOTIFY_INVAL_INODE.
const INVALIDATE: i32 = 2;
/// FUSE_NOTIFY_INVAL_ENTRY.
const INVALIDATE_NAME: i32 = 3;

/// The way to that thread. It ends with this.
pub(crate) struct Kernel {
    tasks: Sender<(Task, SyncSender<()>)>,
    tid: u32,
}

enum Task {
    /// A message of the FUSE protocol.
    Notify(Vec<u8>),
    SettleSize(Copy),
    SettleSizeOf(u64),
    LookUp(PathBuf),
}

impl Kernel {
    /// For the file system that is served by this device. [`Self::settle_size_of`] and [`Self::look_up`] need a descriptor of it.
    pub(crate) fn open(device: BorrowedFd<'_>, system: Option<OwnedFd>) -> io::Result<Self> {
        let device = sys::clone_device(device)?;
        let (tasks, queue) = channel::<(Task, SyncSender<()>)>();
        let (tell, started) = sync_channel(1);
        thread::Builder::new().name("kernel".into()).spawn(move || {
            let is_alone = sys::keep_only(&system.iter().chain([&device]).collect::<Vec<_>>());
            let goes_on = is_alone.is_ok();
            let _ = tell.send(is_alone.map(|()| rustix::thread::gettid().as_raw_pid().cast_unsigned()));
            for (task, done) in queue.into_iter().take_while(|_| goes_on) {
                match task {
                    // An error means that the kernel does not know the file, or serves it no more.
                    Task::Notify(message) => drop(rustix::io::write(&device, &message)),
                    Task::SettleSize(copy) => settle_size(CWD, &format!("/proc/{}/fd/{}", copy.pid, copy.fd), AtFlags::empty()),
                    Task::LookUp(path) => {
                        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
                        // An error means that it has been renamed again.
                        let _ = system.as_ref().map(|system| statx(system, &path, flags, StatxFlags::empty()));
                    }
                    Task::SettleSizeOf(inode) => {
                        // An error means that the kernel does not know the file.
                        if let Some(Ok(file)) = system.as_ref().map(|system| sys::open_node(system, inode)) {
                            settle_size(file.as_fd(), "", AtFlags::EMPTY_PATH);
                        }
                    }
                }
                let _ = done.send(());
            }
        })?;
        Ok(Self { tasks, tid: started.recv().map_err(io::Error::other)?? })
    }

    /// The thread that makes the calls.
    pub(crate) fn tid(&self) -> u32 {
        self.tid
    }

    /// A wait for a locked page is uninterruptible, but so can be one for an answer of this server.
    pub(crate) fn may_wait_for_page(&self) -> bool {
        let tid = self.tid.cast_signed();
        let place = || procfs::text(tid, "wchan").unwrap_or_default();
        let before = place();
        let is_blocked = Stat::of_thread(tid, tid).is_ok_and(|stat| stat.state() == 'D');
        is_blocked && before != "request_wait_answer" && before == place()
    }

    /// Drops all that is cached of a file; what was written there through a mapping goes home first. That waits for the pages that are just
    /// being read, and the result tells of its end.
    pub(crate) fn drop_contents(&self, inode: u64) -> Receiver<()> {
        self.begin(Task::Notify(invalidation(inode, 0)))
    }

    /// Drops the attributes of a file.
    pub(crate) fn drop_attributes(&self, inode: u64) {
        let _ = self.begin(Task::Notify(invalidation(inode, -1))).recv();
    }

    /// Drops names, each of a directory, and continues in the background after `timeout`. The kernel just asks again, so an open file keeps its
    /// path if that is the same.
    pub(crate) fn drop_names(&self, names: &[(u64, &[u8])], timeout: Duration) {
        let begin = |&(directory, name): &(u64, &[u8])| self.begin(Task::Notify(invalidation_of_name(directory, name)));
        let ends: Vec<_> = names.iter().map(begin).collect();
        let _ = ends.last().map(|end| end.recv_timeout(timeout));
    }

    /// Has the kernel ask for the size of a file, and take the answer: it ignores one if anything else happens to the file meanwhile, and would then read only as
    /// far as the file reached before.
    pub(crate) fn settle_size(&self, copy: Copy) -> Receiver<()> {
        self.begin(Task::SettleSize(copy))
    }

    /// The same by the kernel's number of the file.
    pub(crate) fn settle_size_of(&self, inode: u64) -> Receiver<()> {
        self.begin(Task::SettleSizeOf(inode))
    }

    /// Looks up a path from the root of the file system, in the background.
    pub(crate) fn look_up(&self, path: PathBuf) {
        self.begin(Task::LookUp(path));
    }

    fn begin(&self, task: Task) -> Receiver<()> {
        let (done, end) = sync_channel(1);
        let _ = self.tasks.send((task, done));
        end
    }
}

/// `struct fuse_out_header` with a notification.
fn notification(code: i32, contents: &[u8]) -> Vec<u8> {
    const HEAD: usize = 16;
    let length = u32::try_from(HEAD + contents.len()).unwrap_or(0);
    [&length.to_ne_bytes()[..], &code.to_ne_bytes(), &[0; 8], contents].concat()
}

/// `struct fuse_notify_inval_inode_out` for a whole file, or without contents from -1.
fn invalidation(inode: u64, from: i64) -> Vec<u8> {
    notification(INVALIDATE, &[inode.to_ne_bytes(), from.to_ne_bytes(), [0; 8]].concat())
}

/// `struct fuse_notify_inval_entry_out` and the name.
fn invalidation_of_name(folder: u64, name: &[u8]) -> Vec<u8> {
    /// FUSE_EXPIRE_ONLY.
    const EXPIRE: u32 = 1;
    let length = u32::try_from(name.len()).unwrap_or(0);
    notification(INVALIDATE_NAME, &[&folder.to_ne_bytes()[..], &length.to_ne_bytes(), &EXPIRE.to_ne_bytes(), name, &[0]].concat())
}

fn settle_size(place: BorrowedFd<'_>, path: &str, flags: AtFlags) {
    let size = |how: AtFlags| statx(place, path, how | flags, StatxFlags::SIZE).map(|found| found.stx_size);
    settle(|| size(AtFlags::STATX_FORCE_SYNC).ok(), || size(AtFlags::STATX_DONT_SYNC).ok());
}

/// Asks for the size `at_home` until the `cached` one is no older than the first answer, and returns that. While the guest appends without a pause
/// the two are never equal, but the cached size then lies between two answers.
fn settle(mut at_home: impl FnMut() -> Option<u64>, mut cached: impl FnMut() -> Option<u64>) -> Option<u64> {
    let first = at_home()?;
    let mut last = first;
    for _ in 0..MAX_TRIES {
        let known = cached()?;
        if known != last {
            last = at_home()?;
        }
        if known == last || (first..=last).contains(&known) {
            return Some(known);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    fn settle(at_home: &[u64], cached: &[u64]) -> Option<u64> {
        let (mut at_home, mut cached) = (at_home.iter().copied(), cached.iter().copied());
        super::settle(|| at_home.next(), || cached.next())
    }

    #[test]
    fn a_size_settles_while_the_guest_appends() {
        assert_eq!(settle(&[100], &[100]), Some(100));
        assert_eq!(settle(&[100, 110], &[105]), Some(105));
    }

    #[test]
    fn a_size_from_before_the_change_is_not_accepted() {
        assert_eq!(settle(&[100, 110, 120], &[55, 115]), Some(115));
        assert_eq!(settle(&[0, 10], &[105, 10]), Some(10));
    }
}
