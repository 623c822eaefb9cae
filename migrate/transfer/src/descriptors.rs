//! Free descriptors for a dump: CRIU briefly opens some in the process. A process near its limit (`ulimit -n`) gets a higher limit meanwhile.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use mosix_attributes::carried::Group;
use mosix_attributes::{Attribute, Cpus, Limit, set};
use mosix_criu::images::open_files::{self, give_back};
use mosix_sys::procfs::{fds, number, text};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

/// More descriptors than CRIU needs. Not a round number, because raised limits are recognised in the images by their value.
const SPARE_DESCRIPTORS: u64 = 23;

/// Limits that were raised, by process.
#[derive(Default)]
pub(super) struct RaisedLimits(BTreeMap<i32, Raised>);

#[derive(Clone, Copy)]
struct Raised {
    before: open_files::Limit,
    now: open_files::Limit,
}

impl RaisedLimits {
    /// Raises the limit of each process that has too few free descriptors. `attributes` records the original first: home would otherwise take
    /// its return for a change of the stub, and apply that during the next dump.
    ///
    /// # Errors
    /// A hard limit cannot be raised.
    pub(super) fn make(pids: &[i32], attributes: &Group) -> Result<Self> {
        let mut limits = Self::default();
        for &pid in pids {
            if let Err(error) = limits.raise(pid, attributes) {
                limits.restore(true);
                return Err(error);
            }
        }
        Ok(limits)
    }

    fn raise(&mut self, pid: i32, attributes: &Group) -> Result<()> {
        // A process that has just exited is skipped.
        let read = |name: &str| text(pid, name).unwrap_or_default();
        let Some(before) = limit_of(&read("limits")) else { return Ok(()) };
        // Most descriptor tables are far smaller than the limit, so the descriptors need not be counted.
        if raised(before, number(&read("status"), "FDSize").unwrap_or(u64::MAX)).is_none() {
            return Ok(());
        }
        let open = fds(pid).unwrap_or_default().len() as u64;
        let Some(now) = raised(before, open) else { return Ok(()) };
        attributes.leave(&[pid]);
        set_limit(pid, now).with_context(|| {
            let (most, more) = (before.hard, now.hard);
            format!("process {pid} has reached its limit of open files (ulimit -n {most}): it can move when it has closed some, or after `prlimit --pid {pid} --nofile={more}`")
        })?;
        self.0.insert(pid, Raised { before, now });
        Ok(())
    }

    /// Writes the original limits into the images in `dir`.
    pub(super) fn update_images(&self, dir: &Path) -> Result<()> {
        let raised: Vec<_> = self.0.values().map(|raised| (raised.now, raised.before)).collect();
        if raised.is_empty() { Ok(()) } else { Ok(give_back(dir, &raised)?) }
    }

    /// Restores the original limits after the dump. The fallback for a failed prlimit(2) works only if the process `runs`; otherwise its stub
    /// later gets the copy's limit, like all other settings.
    pub(super) fn restore(&self, runs: bool) {
        for (pid, Raised { before, .. }) in &self.0 {
            let own = Pid::from_raw(*pid)
                .map(|pid| prlimit(Some(pid), Resource::Nofile, Rlimit { current: Some(before.soft), maximum: Some(before.hard) }));
            if runs && !matches!(own, Some(Ok(_))) {
                let _ = set_limit(*pid, *before);
            }
        }
    }
}

fn set_limit(pid: i32, open_files::Limit { soft, hard }: open_files::Limit) -> std::io::Result<()> {
    set(pid, &Attribute::Limit(Limit { resource: libc::RLIMIT_NOFILE, soft, hard }), &Cpus::default())
}

/// The limit that leaves enough free descriptors when `open` are in use; `None` if the current limit does.
fn raised(limit: open_files::Limit, open: u64) -> Option<open_files::Limit> {
    let soft = limit.soft.saturating_add(SPARE_DESCRIPTORS);
    (open.saturating_add(SPARE_DESCRIPTORS) > limit.soft).then(|| open_files::Limit { soft, hard: limit.hard.max(soft) })
}

fn limit_of(limits: &str) -> Option<open_files::Limit> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let mut values = line.split_ascii_whitespace().map_while(|value| value.parse().ok());
    Some(open_files::Limit { soft: values.next()?, hard: values.next()? })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_limit_is_raised_and_restored_if_few_descriptors_are_free() {
        let mut child = Command::new("sh").args(["-c", "ulimit -S -n 12; exec sleep 1000 3</dev/null 4<&3 5<&3"]).spawn().unwrap();
        let pid = child.id().cast_signed();
        let soft = || limit_of(&text(pid, "limits").unwrap()).unwrap().soft;
        while !text(pid, "comm").unwrap().starts_with("sleep") {
            std::thread::yield_now();
        }
        let attributes = Group::new(Cpus::of(pid).unwrap());
        let original = attributes.settings(pid, pid).unwrap();
        let limits = RaisedLimits::make(&[pid], &attributes).unwrap();
        attributes.leave(&[pid]);
        assert_eq!(attributes.left()[&pid], original);
        assert_eq!(soft(), 12 + SPARE_DESCRIPTORS);
        limits.restore(true);
        assert_eq!(soft(), 12);
        let plenty = open_files::Limit { soft: 1024, hard: 4096 };
        assert_eq!((raised(plenty, 1024 - SPARE_DESCRIPTORS), raised(plenty, 1024).unwrap().hard), (None, 4096));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
