//! Limits the guest's processes to the cgroups and CPUs that this node allows for guests.

use std::path::Path;

use anyhow::{Context, Result};
use mosix_criu::freezer::enter_or_gone;
use mosix_protocol::agent::Setup;
use mosix_sys::procfs::threads;

/// Puts the guest's processes into the groups that bound what a guest may use on this node.
pub(crate) fn join_cgroups(setup: &Setup, pids: &[i32]) -> Result<()> {
    for (dir, pid) in setup.cgroups.iter().flat_map(|dir| pids.iter().map(move |pid| (dir, *pid))) {
        enter_or_gone(Path::new(dir), pid)?;
    }
    Ok(())
}

/// Pins all threads of the guest's processes to the CPUs that guests may use.
pub(crate) fn pin(setup: &Setup, pids: &[i32]) -> Result<()> {
    if setup.cpus.is_empty() {
        return Ok(());
    }
    let mut set = nix::sched::CpuSet::new();
    for cpu in &setup.cpus {
        set.set(*cpu as usize).with_context(|| format!("no CPU {cpu}"))?;
    }
    for thread in pids.iter().flat_map(|pid| threads(*pid).unwrap_or_default()) {
        nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(thread), &set)?;
    }
    Ok(())
}
