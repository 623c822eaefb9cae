//! What must be done and read before a dump, while the processes still run.

use std::path::Path;

use anyhow::{Result, bail};
use mosix_attributes::carried::Group;
use mosix_attributes::inside;
use mosix_attributes::oom::{self, OwnScores};
use mosix_eligibility::eligible::restraints;
use mosix_stub::stub_image::is_stub;

use crate::cpu_limit::CpuLimited;
use crate::remote_flush;

/// Flushes written files while the process still runs, which leaves little of this for the blackout. The result of `brake` is kept during the long steps
/// that need no visit.
///
/// # Errors
/// The flush fails, a process has nearly used up its CPU time, or it has restricted itself since the eligibility check in a way that cannot be restored.
pub(crate) fn inspect_running<T>(pids: &[i32], attributes: &Group, brake: impl FnOnce() -> T) -> Result<LiveState> {
    mosix_files::check_mapped_locks(pids)?;
    prepare_partial_calls(pids);
    let brake = brake();
    remote_flush::flush(pids)?;
    attributes.examine(pids);
    drop(brake);
    let live_state = LiveState { limited: CpuLimited::among(pids)?, oom_scores: attributes.oom_scores() };
    let programs: Vec<i32> = pids.iter().copied().filter(|pid| !is_stub(*pid)).collect();
    let inside = inside::ask(&programs);
    attributes.make_room(pids);
    if let Some(why) = inside.values().flat_map(restraints).next() {
        bail!("{why}");
    }
    Ok(live_state)
}

/// Gives the processes room for the code that continues the system calls which the stop ends.
fn prepare_partial_calls(pids: &[i32]) {
    for pid in pids.iter().filter(|pid| !is_stub(**pid)) {
        // A process that cannot be visited has ended, or cannot be dumped either.
        if let Err(error) = mosix_sys::partial::make_room(*pid) {
            tracing::debug!("{error}");
        }
    }
}

/// State that the copies need and that can only be read while the processes run.
#[derive(Default)]
pub(crate) struct LiveState {
    limited: CpuLimited,
    oom_scores: OwnScores,
}

impl LiveState {
    /// Stores the state in the image folder `dir`. The processes must be frozen.
    pub(crate) fn update_images(&self, dir: &Path) -> Result<()> {
        self.limited.update_images(dir)?;
        if !self.oom_scores.is_empty() {
            mosix_criu::images::oom::give_back(dir, oom::FIRST, |pid| self.oom_scores.of(pid))?;
        }
        Ok(())
    }
}
