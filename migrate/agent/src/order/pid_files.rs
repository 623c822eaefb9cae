//! Delays a write that names a new process until that has its stub: whoever reads a PID file or a lock file at home may signal the process next.
//!
//! Delaying each write after a fork would create a stub for every short child. So only short writes count, and only if they contain the PID as text.

use std::fs::File;
use std::sync::Arc;

use antidote::Mutex;
use mosix_files::Hooks;
use mosix_protocol::agent::Numbers;

use super::outbound::{Fence, Need};
use crate::processes::pid_range::{self, CURSOR};

/// Makes the file server examine each write. The new processes of the first job have their PIDs from `range`.
pub(crate) fn with_callbacks(hooks: Hooks, fence: Arc<Fence>, range: Numbers) -> Hooks {
    let range = Arc::new(Mutex::new(range));
    hooks.before_write(before_write(fence, range.clone())).on_job(move |next| *range.lock() = next)
}

fn before_write(fence: Arc<Fence>, range: Arc<Mutex<Numbers>>) -> impl Fn(i32, &[u8]) + Send + Sync {
    let cursor = File::open(CURSOR).ok();
    // The newest PID at the last wait.
    let reported = Mutex::new(None);
    move |_, bytes| {
        let range = *range.lock();
        if !range.named_in(bytes).any(|pid| mosix_sys::sys::kill(pid, 0).is_ok()) {
            return;
        }
        let mut reported = reported.lock();
        let newest = cursor.as_ref().and_then(pid_range::read);
        if std::mem::replace(&mut *reported, newest) != newest {
            fence.wait(Need::Stubs, || true);
        }
    }
}
