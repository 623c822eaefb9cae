//! Delays the release of a lock until home has the guest's earlier output. The next owner may write to the same pipe or terminal at once.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mosix_files::Hooks;
use mosix_sys::procfs;

use crate::fence::{self, Fence, Need};

/// Maximum delay of a recalled delegation, for which init may be waiting in a dump. After 2 s home admits the rival, which would find the file locked.
const RECALL_TIMEOUT: Duration = Duration::from_millis(750);

pub(super) fn with_callback(hooks: Hooks, fence: Arc<Mutex<Fence>>) -> Hooks {
    hooks.before_unlock(move |caller| {
        let begun = Instant::now();
        fence::wait(&fence, Need::Output, || caller.map_or_else(|| begun.elapsed() < RECALL_TIMEOUT, may_wait));
    })
}

/// Init does not answer while it waits for CRIU. So neither CRIU may wait, which has no seccomp filter, nor a thread that it wants to stop.
fn may_wait(tid: i32) -> bool {
    procfs::text(tid, "status")
        .is_ok_and(|status| procfs::field(&status, "Seccomp") != Some("0") && procfs::field(&status, "TracerPid") == Some("0"))
}
