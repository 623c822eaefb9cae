//! Keeps all shims of a node from taking locks for their guests while a write lock changes its owner.
//!
//! The gate is a file of root's. A shim holds a shared flock(2) on it during each lock call, and the one that hands a lock over an exclusive one.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use crate::lock;

/// Limit for the lock calls of other shims to end. They never block, so only a shim that is stopped takes longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_micros(200);

struct Gate {
    /// With the number of threads that are passing.
    shared: Mutex<(File, usize)>,
    exclusive: Mutex<File>,
}

static GATE: OnceLock<Gate> = OnceLock::new();
/// The stubs of the handovers that are under way.
static EXCEPTED: Mutex<Vec<i32>> = Mutex::new(Vec::new());

/// Makes this process use the gate at `path`, which is created if necessary.
///
/// # Errors
/// The file cannot be opened.
pub fn join(path: &Path) -> io::Result<()> {
    let open = || File::options().create(true).append(true).mode(0o600).open(path);
    let _ = GATE.set(Gate { shared: Mutex::new((open()?, 0)), exclusive: Mutex::new(open()?) });
    Ok(())
}

/// Runs a lock call for a guest, after any handover that is under way.
pub fn pass<T>(call: impl FnOnce() -> T) -> T {
    let Some(gate) = GATE.get() else { return call() };
    {
        let (file, passing) = &mut *lock(&gate.shared);
        while *passing == 0 && file.lock_shared().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {}
        *passing += 1;
    }
    let result = call();
    let (file, passing) = &mut *lock(&gate.shared);
    *passing -= 1;
    if *passing == 0 {
        let _ = file.unlock();
    }
    result
}

/// The same for a call of this stub.
pub fn pass_for<T>(stub: i32, call: impl FnOnce() -> T) -> T {
    if lock(&EXCEPTED).contains(&stub) { call() } else { pass(call) }
}

/// Runs a handover during which this stub releases its locks. Its process must be stopped.
pub(crate) fn close_except<T>(stub: i32, handover: impl FnOnce() -> T) -> T {
    lock(&EXCEPTED).push(stub);
    let result = close(handover);
    lock(&EXCEPTED).retain(|other| *other != stub);
    result
}

/// Runs a handover, which must not [`pass`].
pub(crate) fn close<T>(handover: impl FnOnce() -> T) -> T {
    let Some(gate) = GATE.get() else { return handover() };
    let (file, started) = (lock(&gate.exclusive), Instant::now());
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && started.elapsed() < CLOSE_TIMEOUT {
        std::thread::sleep(PAUSE);
    }
    let result = handover();
    let _ = file.unlock();
    result
}
