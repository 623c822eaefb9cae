//! Delays the release of a lock until home has the guest's earlier output. The next owner may write to the same pipe or terminal at once.

use std::sync::{Arc, Mutex};

use mosix_files::Hooks;
use mosix_sys::procfs;

use crate::fence::{self, Fence, Need};

pub(super) fn with_callback(hooks: Hooks, fence: Arc<Mutex<Fence>>) -> Hooks {
    hooks.before_unlock(move |caller| fence::wait(&fence, Need::Output, || caller.is_none_or(may_wait)))
}

/// Init does not answer while it waits for CRIU. So neither CRIU may wait, which has no seccomp filter, nor a thread that it wants to stop.
fn may_wait(tid: i32) -> bool {
    procfs::text(tid, "status")
        .is_ok_and(|status| procfs::field(&status, "Seccomp") != Some("0") && procfs::field(&status, "TracerPid") == Some("0"))
}
