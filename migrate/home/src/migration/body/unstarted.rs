//! The body of a placed job that has run nothing of its program. The destination [executes it again](mosix_transfer::exec), so nothing is dumped.
//!
//! Home describes the process in its offer. It then freezes the process, and confirms that the description still holds. From there on the commit
//! protocol makes sure that exactly one of the two runs, as in any move.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use mosix_api::control::Downtime;
use mosix_attributes::inside::{self, Inside};
use mosix_criu::freezer::Freezer;
use mosix_files::trees::reopened;
use mosix_protocol::agent::Carried;
use mosix_protocol::local::MoveError;
use mosix_protocol::placement::Unstarted;
use mosix_sys::cgroup::Cgroup;
use mosix_sys::fail_point::FailPoint;
use mosix_sys::hold::Hold;
use mosix_transfer::exec::Exec;
use mosix_transfer::send::{Check, Sent};
use mosix_transfer::{files, remote_flush};

use super::Body;
use super::plan_check::{StillAsPlanned, placed};

impl Body {
    /// Whether the process is held before its first instruction.
    pub(crate) fn precedes_program(&self) -> bool {
        Hold::find(self.pid).is_some_and(|hold| hold.precedes_program() && hold.is_unreleased())
    }

    /// Describes such a process for its destination. `dir` is used meanwhile. Blocks for some milliseconds.
    ///
    /// # Errors
    /// CRIU must move the process.
    pub(crate) fn describe(&self, dir: &Path) -> Result<(Exec, Unstarted)> {
        let (pid, exec) = (self.pid, Exec::capture(&self.plan)?);
        ensure!(inside::ask_anyway(pid) == Some(Inside::default()), "it has keys, or has restricted itself");
        remote_flush::flush(&[pid])?;
        files::make_dir(dir)?;
        let store = || {
            ensure!(self.attributes.store_unstarted(pid, dir)?, "it has a personality, a memory policy or a control of speculation");
            exec.store(dir)?;
            reopened::record_unstarted(pid, dir)?;
            Ok(files::read_all(dir)?)
        };
        let stored = store();
        std::fs::remove_dir_all(dir)?;
        Ok((exec, Unstarted::new(stored?, Carried { max_tid: pid, served: placed(&self.plan), ..Carried::default() })))
    }

    /// Freezes the process that `exec` describes. Blocks. After an error the process runs on.
    pub(crate) fn freeze_unstarted(&self, exec: &Exec) -> Result<Sent> {
        FailPoint::Copied.reach();
        let (freezer, since) = (Freezer::create(&self.freezer.dir)?, Instant::now());
        let freeze = || {
            self.freezer.enter(&freezer, &[])?;
            freezer.freeze()?;
            ensure!(Cgroup::new(freezer.dir()).wait_frozen(self.deadline)?, "the process cannot be frozen");
            FailPoint::Stopped.reach();
            self.attributes.leave(&[self.pid]);
            let is_unstarted = Hold::find(self.pid).is_some_and(|hold| hold.precedes_program() && hold.is_in_effect());
            ensure!(is_unstarted, MoveError::transient("the process has begun to run at home"));
            StillAsPlanned::new(self).held()?;
            exec.confirm(&self.plan).with_context(|| MoveError::transient("the process has changed"))?;
            FailPoint::Dumped.reach();
            Ok(Sent { since, record: Downtime { frozen_because: "executed at the destination".into(), ..Downtime::default() } })
        };
        freeze().inspect_err(|_| drop(self.thaw()))
    }
}
