//! Tracks which pid ranges the shims of a node use: a shim holds a lock on byte N of a shared file while it uses range N. The kernel releases the
//! locks of a shim that ends.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, fcntl};

const NAME: &str = "numbers.lock";
/// The waiting thread also keeps leases, and the other shim may be stopped.
const MAX_WAIT: Duration = Duration::from_millis(250);
const PAUSE: Duration = Duration::from_micros(200);

/// This shim's claims, and a view of those of other shims.
#[derive(Debug)]
pub(super) struct Claims {
    path: PathBuf,
    /// Opened on first use: a guest's shim has no claims.
    file: OnceCell<File>,
}

impl Claims {
    pub(super) fn in_folder(dir: &Path) -> Self {
        Self { path: dir.join(NAME), file: OnceCell::new() }
    }

    /// Opens the lock file if needed. Without it, shims may share a range although others are free.
    fn file(&self) -> Option<&File> {
        if self.file.get().is_none() {
            let opened = File::options().read(true).write(true).create(true).truncate(false).open(&self.path);
            let file = opened.inspect_err(|error| tracing::debug!("{}: {error}", self.path.display())).ok()?;
            return Some(self.file.get_or_init(|| file));
        }
        self.file.get()
    }

    /// Claims the range that `choose` returns. No other shim chooses at the same time, unless it takes longer than [`MAX_WAIT`].
    pub(super) fn claim(&self, choose: impl FnOnce() -> i32) -> i32 {
        let (Some(file), begun) = (self.file(), Instant::now()) else { return choose() };
        while file.try_lock().is_err() && begun.elapsed() < MAX_WAIT {
            std::thread::sleep(PAUSE);
        }
        let range = choose();
        self.lock(libc::F_RDLCK, range);
        let _ = file.unlock();
        range
    }

    pub(super) fn release(&self, range: i32) {
        self.lock(libc::F_UNLCK, range);
    }

    fn lock(&self, kind: libc::c_int, range: i32) {
        if let Some(file) = self.file() {
            // An error means that the range may be shared.
            let _ = fcntl(file, FcntlArg::F_OFD_SETLK(&description(kind, range, 1)));
        }
    }

    /// The ranges below `count` that other shims use.
    pub(super) fn of_others(&self, count: i32) -> BTreeSet<i32> {
        let (mut found, mut open) = (BTreeSet::new(), vec![(0, count)]);
        while let (Some((start, end)), Some(file)) = (open.pop(), self.file()) {
            // The kernel reports an arbitrary conflicting lock, so both sides of it are searched.
            let mut lock = description(libc::F_WRLCK, start, end - start);
            let is_told = start < end && fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok();
            if is_told && lock.l_type != libc::F_UNLCK as i16 {
                let first = (lock.l_start as i32).max(start);
                let last = if lock.l_len == 0 { end } else { ((lock.l_start + lock.l_len) as i32).min(end) };
                found.extend(first..last);
                open.extend([(start, first), (last, end)]);
            }
        }
        found
    }
}

fn description(kind: libc::c_int, start: i32, length: i32) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start.into(),
        l_len: length.into(),
        // Required for open file description locks.
        l_pid: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shim_sees_what_the_others_use() {
        let dir = tempfile::tempdir().unwrap();
        let [one, other, third] = [(); 3].map(|()| Claims::in_folder(dir.path()));
        for range in [2, 3, 9] {
            assert_eq!(one.claim(|| range), range);
        }
        other.claim(|| 5);
        other.claim(|| 3);
        assert_eq!(third.of_others(32), [2, 3, 5, 9].into());
        assert_eq!((one.of_others(32), other.of_others(9)), ([3, 5].into(), [2, 3].into()));
        one.release(3);
        assert_eq!(third.of_others(32), [2, 3, 5, 9].into());
        drop(other);
        assert_eq!(third.of_others(32), [2, 9].into(), "a shim that ends leaves none");
    }
}
