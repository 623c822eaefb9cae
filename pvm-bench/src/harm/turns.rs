//! Lets two benchmarks share a machine. A run with balancing off uses one node, so it fits beside any other; the other runs take turns.

use std::fs::{File, TryLockError};
use std::path::Path;

use mosix_lab::StopFlag;

use super::SETTLE;
use crate::{Result, failed};

/// Waits for the lock on `path`, which lasts until the file is closed.
pub(super) fn take(path: &Path, stop: &StopFlag) -> Result<File> {
    let what = || format!("locking {}", path.display());
    let file = File::options().create(true).append(true).open(path).map_err(failed(what()))?;
    loop {
        stop.check()?;
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(SETTLE),
            Err(TryLockError::Error(error)) => return Err(failed(what())(error)),
        }
    }
}
