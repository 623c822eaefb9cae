//! Home's end of the served descriptors that the guest's kernel caches: makes the guest's writes, and reports what the [`Watch`] has found of others'.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel, sync_channel};
use std::thread;

use super::calls::execute;
use crate::home::directories::descriptions::Descriptions;
use crate::home::directories::watch::Watch;
use crate::protocol::{Answer, Done, Versions, What};
use crate::trees::protocol::PUSHED;

/// File systems whose files change only by this kernel (`f_type` of statfs(2)): ext, XFS, Btrfs, F2FS, ZFS, tmpfs.
const LOCAL: [u64; 6] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x0102_1994];

type Job = Box<dyn FnOnce() + Send>;

/// The cached files of one guest.
#[derive(Debug)]
pub struct Originals {
    watch: Arc<Watch>,
    descriptions: Arc<Descriptions>,
    /// To the thread that writes. It ends with this.
    writer: Sender<Job>,
    /// The last change in a [`Self::push`].
    pushed: AtomicU64,
}

impl Originals {
    /// Watches the files of these descriptions. The guest must not have read them yet. For a guest with trees use
    /// [`Trees::originals`](crate::trees::Trees::originals), which orders the changes of both.
    ///
    /// # Errors
    /// One cannot be looked at, or there can be no more threads.
    pub fn watch(descriptions: &[(u16, BorrowedFd<'_>)]) -> io::Result<Self> {
        Self::join(Arc::new(Watch::new(Vec::new())), descriptions)
    }

    pub(crate) fn join(watch: Arc<Watch>, descriptions: &[(u16, BorrowedFd<'_>)]) -> io::Result<Self> {
        let (writer, jobs) = channel::<Job>();
        let (tell, started) = sync_channel(1);
        thread::Builder::new().name("guest-writes".into()).spawn(move || {
            let _ = tell.send(rustix::thread::gettid().as_raw_pid());
            jobs.into_iter().for_each(|job| job());
        })?;
        let descriptions = watch.descriptions(descriptions, started.recv().map_err(io::Error::other)?)?;
        Ok(Self { watch, descriptions, writer, pushed: AtomicU64::new(0) })
    }

    /// Does what the guest wants with a description if that may change the file.
    ///
    /// # Errors
    /// See [`execute`].
    pub fn write(&self, id: u16, file: impl Deref<Target = File> + Send + 'static, what: What) -> Result<Done, i32> {
        let (tell, done) = sync_channel(1);
        let descriptions = self.descriptions.clone();
        let job = move || {
            let result = descriptions.write(id, || execute(&file, &what));
            // It may have been closed meanwhile, and must not outlive that.
            drop(file);
            let _ = tell.send(result);
        };
        self.writer.send(Box::new(job)).map_err(|_| libc::EIO)?;
        done.recv().unwrap_or(Err(libc::EIO))
    }

    /// The versions of all files, with every change whose write(2) has returned.
    pub fn versions(&self) -> Versions {
        self.watch.newest();
        self.descriptions.poll();
        // The poll may have found a write whose event has come since. That must not outdate the guest's cache a second time.
        self.watch.newest();
        self.descriptions.versions()
    }

    /// The last change that has been found. Never blocks.
    pub fn newest(&self) -> u64 {
        self.descriptions.newest()
    }

    /// The versions, if the guest has not been sent them yet. Call this after [`Trees::push`](crate::trees::Trees::push), and for the same purpose.
    pub fn push(&self) -> Option<Answer> {
        let newest = self.newest();
        (self.pushed.swap(newest, Ordering::Relaxed) < newest)
            .then(|| Answer { id: PUSHED, result: Ok(Done::Versions(self.descriptions.versions())) })
    }

    /// Readable when somebody may have changed a file. `None`: the kernel does not tell of all.
    pub fn events(&self) -> Option<BorrowedFd<'_>> {
        self.watch.events().filter(|_| !self.descriptions.lack_events())
    }
}

/// Whether a file changes only by this kernel.
#[must_use]
pub fn is_local(file: impl AsFd) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|found| LOCAL.contains(&(found.f_type as u64)))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::protocol::Place;

    #[test]
    fn everybody_elses_writes_are_changes_and_ones_own_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let open = |name: &str| File::options().read(true).write(true).create(true).truncate(false).open(dir.path().join(name)).unwrap();
        let (file, again, other) = (open("a"), open("a"), open("b"));
        let originals = Originals::watch(&[(1, file.as_fd()), (2, again.as_fd()), (3, other.as_fd())]).unwrap();
        if originals.events().is_none() {
            return println!("skipped: no fanotify");
        }
        let versions = || originals.versions().files.into_iter().map(|(_, version)| version).collect::<Vec<_>>();
        assert_eq!(versions(), [0, 0, 0]);
        let write = || What::Write { at: Place::At(3), bytes: vec![1; 9] };
        let shared = Arc::new(file.try_clone().unwrap());
        assert_eq!(originals.write(1, shared.clone(), write()), Ok(Done::Count(9)));
        assert_eq!(versions(), [0, 0, 0], "its own");
        for _ in 0..100 {
            let before = versions();
            // The same bytes, in the same step of the clock as one of its own.
            originals.write(1, shared.clone(), write()).unwrap();
            again.write_all_at(&[1; 9], 3).unwrap();
            let after = versions();
            assert!(after[0] > before[0] && after[0] == after[1] && after[2] == before[2], "{before:?} {after:?}");
        }
        let before = versions();
        (&other).write_all(b"x").unwrap();
        let after = versions();
        assert!(after[0] == before[0] && after[2] > before[2]);
    }
}
