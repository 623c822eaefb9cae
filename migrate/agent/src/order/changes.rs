//! Delays a change of a file or a lock until home has the guest's earlier output. Whoever sees the change may look for that output, or write to the
//! same pipe or terminal.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mosix_files::{Hooks, is_in_execve};
use mosix_sys::{guest_tracer, procfs};

use super::outbound::Fence;
use super::pending_output::Probe;

/// Maximum delay of a recalled delegation, for which init may be waiting in a dump. After 2 s home admits the rival, which would find the file locked.
const RECALL_TIMEOUT: Duration = Duration::from_millis(750);
/// Maximum delay during an [absence](super::pending_output::Absence) of init, which may be waiting for a lock or a thread that the change occupies.
const ABSENCE_TIMEOUT: Duration = Duration::from_millis(10);

pub(crate) fn with_callback(hooks: Hooks, fence: Arc<Fence>, output: Arc<Probe>) -> Hooks {
    hooks.before_change(move |caller| {
        if !output.is_clear() {
            let begun = Instant::now();
            let blocks_init = |tid| begun.elapsed() >= ABSENCE_TIMEOUT && (output.is_init_absent() || blocks_scan(tid));
            fence.wait(|| caller.map_or_else(|| begun.elapsed() < RECALL_TIMEOUT, |tid| may_wait(tid) && !blocks_init(tid)));
        }
    })
}

/// Init cannot read the `stat` of a process whose execve(2) is closing a file.
fn blocks_scan(tid: i32) -> bool {
    is_in_execve(tid) && procfs::status(1).is_ok_and(|init| init.state == 'D')
}

/// Init does not answer while it stops the guest, or waits for CRIU. So only the guest's own calls may wait, and only while nobody stops its threads.
fn may_wait(tid: i32) -> bool {
    procfs::status(tid).is_ok_and(|status| guest_tracer::is_one(status.tracer) && !guest_tracer::is_stopping(status.tracer))
}
