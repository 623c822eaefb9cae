//! Gives a program that a guest executes the [credits](crate::credits) of its process.
//!
//! The loader sets the thread pointer after it has mapped the C library, and before any of the library's code runs. The guest's supervisor holds that
//! call.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_sys::visit::{Stopped, visit_blocked};
use mosix_sys::{Threads, procfs};

use crate::cpu_time::{self, is_filtered};
use crate::credits::Credits;
use crate::own::LIMIT;
use crate::patch::{Libraries, Plan, mapping};
use crate::resource_usage::Ledger;
use crate::side_file::SideFile as _;

/// The cache of libraries, which gains at most two for each program, is emptied after this many programs.
const PROGRAMS_PER_CACHE: u32 = 4096;

/// Patches the programs that a guest starts.
#[derive(Default)]
pub struct Patcher {
    libraries: Libraries,
    programs: u32,
    credits: BTreeMap<i32, Credits>,
}

impl Patcher {
    /// One with the credits that were [saved](crate::credits::save) in `dir`, if there are any.
    #[must_use]
    pub fn with_credits(dir: &Path) -> Self {
        Self { credits: Credits::load(dir).unwrap_or_default(), ..Self::default() }
    }

    /// Process `pid` waits in that call. Changes nothing if it has no credits, no glibc, further threads or a seccomp filter of its own.
    ///
    /// If it must map memory, `resume` is called, and must let its call run. Without `resume`, the patches that need that are left out.
    ///
    /// # Errors
    /// Its C library is not as expected, or its memory cannot be written.
    pub fn patch(&mut self, pid: i32, resume: Option<&mut (dyn FnMut() + Send)>) -> io::Result<()> {
        let Some(credits) = self.credits.get(&pid).filter(|credits| credits.belong_to(pid)) else { return Ok(()) };
        self.programs += 1;
        if self.programs.is_multiple_of(PROGRAMS_PER_CACHE) {
            self.libraries = Libraries::default();
        }
        if procfs::number(&procfs::text(pid, "status")?, "Threads") != Some(1) || is_filtered(pid) {
            return Ok(());
        }
        let Some(plan) = self.libraries.plan(pid) else { return Ok(()) };
        let install = |plan: &Plan| plan.clocks.iter().try_for_each(|hooks| cpu_time::install(pid, hooks, |_| credits.clocks.clone()));
        install(&plan)?;
        let Some(resume) = resume else { return Ok(()) };
        if let Some(what) = plan.missing() {
            return Err(io::Error::other(format!("{what} cannot be patched in its C library")));
        }
        let ledger = plan.usage.as_ref().zip(credits.usage.as_ref());
        let map = |stopped: &mut Stopped| {
            if let Some((address, complete)) = &plan.with_mapping {
                mapping::create_in(stopped, pid, *address)?;
                install(complete)?;
            }
            ledger.map_or(Ok(()), |(sites, table)| Ledger::inherit(stopped, pid, sites, table))
        };
        if plan.with_mapping.is_some() || ledger.is_some() {
            visit_blocked(pid, Threads::One, LIMIT, resume, |stopped| Ok(map(stopped))).map_err(io::Error::other)??;
        }
        Ok(())
    }
}
