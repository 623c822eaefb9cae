//! Gives a program that is started away home's device numbers, before its first `stat`, and the thunk that restarts held calls.
//!
//! The loader sets the thread pointer after it has mapped the C library, and before any of the library's code runs. The guest's supervisor holds that
//! call. No signal can interrupt it, because execve(2) has just removed all handlers.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_sys::procfs;

use super::{Carried, Places, carried_in, patch, table_of};
use crate::cpu_time::{Libraries, is_filtered};
use crate::signal_return::Hook;

/// The cache of libraries, which gains at most two for each program, is emptied after this many programs.
const PROGRAMS_PER_CACHE: u32 = 4096;

/// Patches the programs that a guest starts.
#[derive(Default)]
pub struct Patcher {
    libraries: Libraries,
    programs: u32,
}

/// Whether the guest's home allows patches, according to the image directory.
#[must_use]
pub fn is_allowed(dir: &Path) -> bool {
    carried_in(dir).is_ok_and(|all| all.values().any(|carried| carried.may_patch))
}

impl Patcher {
    /// Process `pid` waits in a call. `devices` are those of [`devices_of`](mosix_files::trees::identity::devices_of). Changes nothing if the process
    /// has no glibc, a thunk, further threads or a seccomp filter of its own.
    ///
    /// # Errors
    /// Its C library is not as expected, or its memory cannot be written.
    pub fn patch(&mut self, pid: i32, devices: &[(u64, u64)]) -> io::Result<()> {
        self.programs += 1;
        if self.programs == PROGRAMS_PER_CACHE {
            *self = Self::default();
        }
        if procfs::number(&procfs::text(pid, "status")?, "Threads") != Some(1) || is_filtered(pid) {
            return Ok(());
        }
        let Some((sites, paddings)) = self.libraries.sites_of(pid) else { return Ok(()) };
        if let Some(places) = Places::among(&sites, &paddings)
            && table_of(pid, &places)?.is_none()
        {
            patch(pid, &Carried { places, may_patch: true, alias: None, open: BTreeMap::new() }, devices)?;
        }
        Hook::new(&sites, &paddings).map_or(Ok(()), |hook| hook.install(pid))
    }
}
