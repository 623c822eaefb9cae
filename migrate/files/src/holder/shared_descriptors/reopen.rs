//! Gives a process that is back home the real file in place of a served one, if it locks the file all the time.
//!
//! At home the data of a served file is native, but each lock call still goes to the stub, and takes a hundred times as long as the kernel's own. Record locks
//! cannot be handed from one process to another without a gap. No handover is needed, though, at a moment when the file has no lock: so the process is stopped
//! as it returns from an unlock, and made to open the file itself.
//!
//! After that the file is an ordinary one, with which the process moves only while it holds no lock. Files whose locks are held for long therefore stay served, and so do
//! those outside home's trees: by their names other nodes might find other files. So does a file that is not cached, is mapped, is shared with a
//! relative, or cannot be opened by name.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use mosix_sys::{Stopped, Threads, VisitError, fd_table, visit_blocked};
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{FlockOperation, flock};

use super::handles::Holder;
use super::unlock_rate::UnlockRate;
use crate::holder::maps;
use crate::lock;

/// Visits for one file. Each restarts the time limits of waits such as epoll_wait(2).
const MAX_VISITS: u32 = 16;
/// For the threads of the process to stop.
const VISIT_TIMEOUT: Duration = Duration::from_secs(1);
/// For its calls; practically none, because all descriptors or none must be replaced.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Decides when to try. Has one entry for each served file at most.
#[derive(Default)]
pub(crate) struct Unlocks(Mutex<BTreeMap<u16, Attempts>>);

#[derive(Default)]
struct Attempts {
    rate: UnlockRate,
    visits: u32,
}

impl Unlocks {
    /// Counts an unlock of the whole file. Returns whether to try to reopen it now.
    pub(crate) fn note(&self, node: u16, now: Instant) -> bool {
        let mut all = lock(&self.0);
        let attempts = all.entry(node).or_default();
        attempts.rate.note(now) && attempts.visits < MAX_VISITS
    }

    /// Counts an attempt that has stopped the process.
    pub(crate) fn visited(&self, node: u16) {
        lock(&self.0).entry(node).and_modify(|attempts| attempts.visits += 1);
    }
}

/// Replaces the descriptors of a served file in process `pid`, one of whose threads waits for `answer`. `real` is the file at home, opened anew; `holders` lists
/// the descriptors that lead to the served one. On any obstacle the process keeps them. Returns whether it was stopped.
pub(crate) fn reopen(pid: i32, node: u16, real: &File, holders: impl Fn() -> Vec<Holder> + Sync, answer: impl FnOnce()) -> bool {
    let replaceable = || {
        let holders = holders();
        let is_shared = |(at, one): (usize, &Holder)| {
            holders[..at].iter().any(|other| mosix_sys::sys::is_same_description((pid, one.fd), (pid, other.fd)))
        };
        // Separate descriptions could not keep a common position, and a mapping would keep the served file in use.
        let is_private = holders.iter().all(|holder| holder.pid == pid) && !holders.iter().enumerate().any(is_shared);
        let is_free = is_private && !maps::anybody(|pid| maps::has_mapped(pid, node)) && !is_locked(real);
        Some((path_in(pid, real).filter(|_| is_free)?, holders))
    };
    if replaceable().is_none() {
        answer();
        return false;
    }
    let replace = |stopped: &mut Stopped| {
        stopped.extend(REPLACE_TIMEOUT);
        replaceable().map_or(Ok(()), |(path, holders)| replace(stopped, pid, real, &path, &holders))
    };
    std::thread::scope(|scope| {
        let (interrupted, is_interrupted) = channel::<()>();
        let visit = || visit_blocked(pid, Threads::All, VISIT_TIMEOUT, || drop(interrupted), replace);
        let _ = std::thread::Builder::new().spawn_scoped(scope, visit);
        // The thread can stop only when it has its answer, and would take the next lock within microseconds. A failure drops the sender, too.
        let _ = is_interrupted.recv();
        answer();
    });
    true
}

/// The name by which a process finds the file.
fn path_in(pid: i32, real: &File) -> Option<PathBuf> {
    let path = fs::read_link(fd_table::link(real.as_raw_fd())).ok()?;
    is_same(real, Path::new(&format!("/proc/{pid}/root")).join(path.strip_prefix("/").ok()?)).then_some(path)
}

/// Whether anybody has a lock of any kind on the file, or that cannot be found out.
fn is_locked(file: &File) -> bool {
    let mut whole = libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    let has_no_record = fcntl(file, FcntlArg::F_OFD_GETLK(&mut whole)).is_ok() && i32::from(whole.l_type) == libc::F_UNLCK;
    // flock(2) cannot be queried.
    !has_no_record || flock(file, FlockOperation::NonBlockingLockExclusive).and_then(|()| flock(file, FlockOperation::Unlock)).is_err()
}

/// Opens all descriptions first: with only some replaced, the process's locks would conflict with those of its stub.
fn replace(stopped: &mut Stopped, pid: i32, real: &File, path: &Path, holders: &[Holder]) -> Result<(), VisitError> {
    let mut opened = Vec::new();
    for holder in holders {
        match open_like(stopped, path, *holder)? {
            Ok(new) => opened.push(new),
            Err(_) => break,
        }
    }
    // Another file may have got the name just then.
    let is_complete = opened.len() == holders.len() && opened.iter().all(|(new, _)| is_same(real, format!("/proc/{pid}/fd/{new}")));
    for (holder, (new, flags)) in holders.iter().zip(opened) {
        if is_complete {
            // Closes the served file, which this server's other threads report to home. It cannot fail: both descriptors are open.
            let _ = stopped.call(libc::SYS_dup3, &[new, holder.fd as u64, flags & libc::O_CLOEXEC as u64])?;
        }
        let _ = stopped.call(libc::SYS_close, &[new])?;
    }
    Ok(())
}

/// Has the process open the real file, with its own rights, and with the flags and position of a served descriptor. Returns the new one, and these flags.
fn open_like(stopped: &mut Stopped, path: &Path, holder: Holder) -> Result<io::Result<(u64, u64)>, VisitError> {
    let Some((flags, position)) = holder.state() else { return Ok(Err(io::ErrorKind::NotFound.into())) };
    let name = [path.as_os_str().as_bytes(), &[0]].concat();
    let opened = stopped.with_scratch(|stopped, scratch| match mosix_sys::sys::write_memory(holder.pid, scratch, &name) {
        Ok(()) => stopped.call(libc::SYS_openat, &[libc::AT_FDCWD as u64, scratch, flags]),
        Err(error) => Ok(Err(error)),
    })?;
    if let Ok(new) = opened {
        // A regular file accepts every position that it has had.
        let _ = stopped.call(libc::SYS_lseek, &[new, position, libc::SEEK_SET as u64])?;
    }
    Ok(opened.map(|new| (new, flags)))
}

fn is_same(file: &File, path: impl AsRef<Path>) -> bool {
    let identity = |found: io::Result<fs::Metadata>| found.ok().map(|found| (found.dev(), found.ino()));
    identity(file.metadata()).is_some_and(|own| Some(own) == identity(fs::metadata(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_unlocks_lead_to_attempts_and_these_become_rarer() {
        let (unlocks, start) = (Unlocks::default(), Instant::now());
        let attempts =
            |node, every_ms: u64| (0..1000).filter(|step| unlocks.note(node, start + Duration::from_millis(step * every_ms))).count();
        assert_eq!((attempts(1, 100), attempts(2, 1)), (0, 7));
        (0..MAX_VISITS).for_each(|_| unlocks.visited(2));
        assert!(!(0..1000).any(|step| unlocks.note(2, start + Duration::from_millis(60_000 + step))), "it has been stopped often enough");
    }

    #[test]
    fn locks_of_every_kind_are_seen() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let (file, other) = (named.as_file(), named.reopen().unwrap());
        assert!(!is_locked(file));
        flock(&other, FlockOperation::LockShared).unwrap();
        assert!(is_locked(file));
        flock(&other, FlockOperation::Unlock).unwrap();
        let one_byte = libc::flock { l_type: libc::F_RDLCK as i16, l_whence: 0, l_start: 1 << 30, l_len: 1, l_pid: 0 };
        fcntl(&other, FcntlArg::F_SETLK(&one_byte)).unwrap();
        assert!(is_locked(file));
    }
}
