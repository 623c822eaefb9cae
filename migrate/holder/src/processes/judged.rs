//! Checks at the freeze that a process can still be split off. It runs while its memory is copied, and may fork or open something meanwhile.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use mosix_eligibility::eligible::Plan;
use mosix_eligibility::facts::{Fingerprint, descendants};
use mosix_eligibility::judging::{JudgeError, judge_guest, judge_held_guest};
use mosix_protocol::local::MoveError;
use mosix_runtime::sys::has_ended;

/// A process of a guest with its descendants, as they were when the split began.
pub(super) struct Judged {
    pub(super) plan: Plan,
    init: i32,
    /// Taken before the plan was made.
    seen: Option<Vec<Fingerprint>>,
}

impl Judged {
    /// Both PIDs are this node's.
    pub(super) fn of(pid: i32, init: i32) -> Result<Self, JudgeError> {
        let seen = fingerprints(pid);
        Ok(Self { plan: judge_guest(pid, init)?, init, seen })
    }

    /// To be called while CRIU holds the processes.
    pub(super) fn still_holds(&self) -> Result<()> {
        let root = self.plan.root.pid;
        let living: BTreeSet<i32> = descendants(root)?.into_iter().filter(|pid| !has_ended(*pid)).collect();
        ensure!(
            living == self.plan.members().map(|member| member.pid).collect(),
            MoveError::transient("a descendant of the process has just started or exited; try again")
        );
        if self.seen.is_none() || self.seen != fingerprints(root) {
            let now = judge_held_guest(root, self.init)?;
            let are_known = now.channels.iter().all(|channel| self.plan.channels.iter().any(|known| known.key == channel.key));
            ensure!(
                are_known && !now.has_network,
                MoveError::transient("the process opened a pipe, socket or shared file while it was being frozen; try again")
            );
        }
        Ok(())
    }
}

fn fingerprints(root: i32) -> Option<Vec<Fingerprint>> {
    descendants(root).ok()?.into_iter().filter(|pid| !has_ended(*pid)).map(|pid| Fingerprint::of(pid).ok()).collect()
}
