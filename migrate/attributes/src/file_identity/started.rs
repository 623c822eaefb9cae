//! Gives a program that is started away home's device numbers, before its first `stat`, and the other patches that a guest needs.
//!
//! The loader sets the thread pointer after it has mapped the C library, and before any of the library's code runs. The guest's supervisor holds that
//! call. No signal can interrupt it, because execve(2) has just removed all handlers.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_sys::visit::{Stopped, visit_blocked};
use mosix_sys::{Threads, procfs};

use super::{Carried, patch, table_of};
use crate::cpu_time::{self, is_filtered};
use crate::credits::Credits;
use crate::own::LIMIT;
use crate::patch::{Libraries, Plan, mapping};
use crate::resource_usage::Ledger;
use crate::side_file::SideFile as _;
use crate::signal_return::static_program::StaticPrograms;

/// The cache of libraries, which gains at most two for each program, is emptied after this many programs.
const PROGRAMS_PER_CACHE: u32 = 4096;

/// In the image directory, empty: home allows patches, although no process of the group can have one.
const ALLOWED: &str = "patch-started";

/// Patches the programs that a guest starts.
#[derive(Default)]
pub struct Patcher {
    libraries: Libraries,
    static_programs: StaticPrograms,
    programs: u32,
    credits: BTreeMap<i32, Credits>,
}

/// What [`Patcher::prepare`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Started {
    /// A program with glibc's shared library, which is patched as far as it has room.
    Patched,
    /// A static program, or one with another C library. Only the guest's filter can hold its `stat` calls.
    WithoutLibrary,
    /// A further thread, or a process with a seccomp filter of its own.
    Skipped,
}

/// Records in the image directory that home allows patches.
pub(crate) fn allow(dir: &Path) -> io::Result<()> {
    std::fs::write(dir.join(ALLOWED), [])
}

/// Whether the guest's home allows patches, according to the image directory.
#[must_use]
pub fn is_allowed(dir: &Path) -> bool {
    dir.join(ALLOWED).exists() || Carried::load(dir).is_ok_and(|all| all.values().any(|carried| carried.may_patch))
}

impl Patcher {
    /// One that also passes on the credits that were [saved](crate::credits::save) in `dir`, if there are any.
    #[must_use]
    pub fn with_credits(dir: &Path) -> Self {
        Self::default().and_credits(dir)
    }

    /// The same for one that exists.
    #[must_use]
    pub fn and_credits(self, dir: &Path) -> Self {
        Self { credits: Credits::load(dir).unwrap_or_default(), ..self }
    }

    /// Decodes the caller's own C library, which most programs share, so that a forked child need not.
    pub fn decode_own_library(&mut self) {
        self.libraries.plan(std::process::id().cast_signed());
    }

    /// Process `pid` waits in a call. `devices` are those of [`devices_of`](mosix_files::trees::identity::devices_of). Changes nothing if the process
    /// has no glibc, a thunk, further threads or a seccomp filter of its own.
    ///
    /// # Errors
    /// Its C library is not as expected, or its memory cannot be written.
    pub fn patch(&mut self, pid: i32, devices: &[(u64, u64)]) -> io::Result<()> {
        self.prepare(pid, devices).map(drop)
    }

    /// The same, and returns how the program gets home's numbers.
    ///
    /// # Errors
    /// As [`Self::patch`].
    pub fn prepare(&mut self, pid: i32, devices: &[(u64, u64)]) -> io::Result<Started> {
        self.start(pid, devices, None)
    }

    /// The same, but no patch is left out. If the process must map memory for them, `resume` is called, and must let its call run.
    ///
    /// # Errors
    /// As [`Self::patch`], or a patch is impossible.
    pub fn prepare_all(&mut self, pid: i32, devices: &[(u64, u64)], mut resume: impl FnMut() + Send) -> io::Result<Started> {
        self.start(pid, devices, Some(&mut resume))
    }

    fn start(&mut self, pid: i32, devices: &[(u64, u64)], resume: Option<&mut (dyn FnMut() + Send)>) -> io::Result<Started> {
        self.programs += 1;
        if self.programs == PROGRAMS_PER_CACHE {
            *self = Self { credits: std::mem::take(&mut self.credits), ..Self::default() };
        }
        if procfs::number(&procfs::text(pid, "status")?, "Threads") != Some(1) || is_filtered(pid) {
            return Ok(Started::Skipped);
        }
        let Some(plan) = self.libraries.plan(pid) else {
            // Static programs can have other data in their padding, which is no reason to leave their `stat` calls uncorrected.
            let _ = self.static_programs.hook_of(pid).map(|hook| hook.install(pid));
            return Ok(Started::WithoutLibrary);
        };
        let credits = self.credits.get(&pid).filter(|credits| credits.belong_to(pid));
        install(pid, &plan, devices, credits)?;
        let Some(resume) = resume else { return Ok(Started::Patched) };
        if let Some(what) = plan.missing() {
            return Err(io::Error::other(format!("{what} cannot be patched in its C library")));
        }
        let ledger = plan.usage.as_ref().zip(credits.and_then(|credits| credits.usage.as_ref()));
        let map = |stopped: &mut Stopped| {
            if let Some((address, complete)) = &plan.with_mapping {
                mapping::create_in(stopped, pid, *address)?;
                install(pid, complete, devices, credits)?;
            }
            ledger.map_or(Ok(()), |(sites, table)| Ledger::inherit(stopped, pid, sites, table))
        };
        if plan.with_mapping.is_some() || ledger.is_some() {
            visit_blocked(pid, Threads::One, LIMIT, resume, |stopped| Ok(map(stopped))).map_err(io::Error::other)??;
        }
        Ok(Started::Patched)
    }
}

fn install(pid: i32, plan: &Plan, devices: &[(u64, u64)], credits: Option<&Credits>) -> io::Result<()> {
    if let Some((hooks, credits)) = plan.clocks.as_ref().zip(credits) {
        cpu_time::install(pid, hooks, |_| credits.clocks.clone())?;
    }
    if let Some(places) = plan.stat.clone()
        && table_of(pid, &places)?.is_none()
    {
        patch(pid, &Carried { places, may_patch: true, alias: None, open: BTreeMap::new() }, devices)?;
    }
    plan.signals.iter().try_for_each(|hook| hook.install(pid))?;
    plan.statfs.iter().try_for_each(|corrections| corrections.install(pid))?;
    plan.paths.iter().try_for_each(|checks| checks.install(pid))
}
