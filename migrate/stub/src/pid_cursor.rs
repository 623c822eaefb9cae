//! Chooses the PID of an unprivileged fork through `ns_last_pid`, the last PID that the kernel has allocated.
//!
//! While that cursor is set, every new process and thread of the machine takes a PID that a guest has or will soon have, and leaves the guest's
//! process without a stub. So the cursor is restored as soon as one PID is taken, by a thread that nothing preempts.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::sys::RealTime;

const PATH: &str = "/proc/sys/kernel/ns_last_pid";
/// The shims take turns by a lock on this file, which only root can open.
const LOCK: &str = "/proc/sys/kernel/cad_pid";
/// A turn usually takes less than a millisecond, but its shim may be stopped.
const MAX_LOCK_WAIT: Duration = Duration::from_millis(50);
/// Maximum time for which the cursor waits for a fork. The stub may be throttled, or its call may have failed.
const MAX_FORK_WAIT: Duration = Duration::from_millis(20);
const POLL_PAUSE: Duration = Duration::from_micros(20);

/// The right to set the cursor. Of two shims that did so together, one would restore the other's value.
pub(crate) struct Cursor {
    file: File,
    _turn: File,
    wanted: i32,
}

impl Cursor {
    /// Waits for the other shims. The fork is to get the PID `wanted`.
    pub(crate) fn lock(wanted: i32, deadline: Instant) -> io::Result<Self> {
        let (file, turn) = (File::options().read(true).write(true).open(PATH)?, File::open(LOCK)?);
        let until = deadline.min(Instant::now() + MAX_LOCK_WAIT);
        loop {
            match turn.try_lock() {
                Err(TryLockError::WouldBlock) if Instant::now() < until => std::thread::sleep(POLL_PAUSE),
                Ok(()) | Err(TryLockError::WouldBlock) => return Ok(Self { file, _turn: turn, wanted }),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    }

    /// Gives the machine's next fork the wanted PID. `None` if the cursor cannot be set.
    pub(crate) fn steer(&self) -> Option<Steered<'_>> {
        let (_priority, before) = (RealTime::enter(), self.read()?);
        self.write(self.wanted - 1).then(|| Steered { cursor: self, before, _priority })
    }

    fn read(&self) -> Option<i32> {
        let mut text = [0; 16];
        let length = self.file.read_at(&mut text, 0).ok()?;
        str::from_utf8(&text[..length]).ok()?.trim().parse().ok()
    }

    fn write(&self, last: i32) -> bool {
        self.file.write_all_at(last.to_string().as_bytes(), 0).inspect_err(|error| tracing::warn!("cannot write {PATH}: {error}")).is_ok()
    }
}

/// Restores the cursor when it is dropped.
pub(crate) struct Steered<'a> {
    cursor: &'a Cursor,
    before: i32,
    _priority: Option<RealTime>,
}

impl Steered<'_> {
    /// Waits for the next fork, and restores the cursor.
    pub(crate) fn finish(self) {
        let until = Instant::now() + MAX_FORK_WAIT;
        while self.cursor.read() == Some(self.cursor.wanted - 1) && Instant::now() < until {
            std::thread::sleep(POLL_PAUSE);
        }
    }
}

impl Drop for Steered<'_> {
    fn drop(&mut self) {
        self.cursor.write(self.before);
    }
}
