//! Free descriptors for a dump: CRIU opens some in the process for a moment. One that has as many as its limit allows (`ulimit -n`) gets a higher limit meanwhile.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use mosix_attributes::{Attribute, Cpus, Limit, set};
use mosix_criu::images::open_files::{self, give_back};
use mosix_ptrace::procfs::{numbers, text};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

/// More than is ever needed, and no round number: limits that were raised are recognised by it.
const NEEDED: u64 = 23;

/// Limits that were raised, by process.
#[derive(Default)]
pub(super) struct Spare(BTreeMap<i32, Raised>);

#[derive(Clone, Copy)]
struct Raised {
    before: open_files::Limit,
    now: open_files::Limit,
}

impl Spare {
    /// # Errors
    /// A hard limit cannot be raised.
    pub(super) fn make(pids: &[i32]) -> Result<Self> {
        let mut spare = Self::default();
        for &pid in pids {
            if let Err(error) = spare.raise(pid) {
                spare.give_back(true);
                return Err(error);
            }
        }
        Ok(spare)
    }

    fn raise(&mut self, pid: i32) -> Result<()> {
        // One that has just ended needs nothing.
        let read = |name: &str| text(pid, name).unwrap_or_default();
        let Some(before) = limit_of(&read("limits")) else { return Ok(()) };
        // Most have a table with room for few.
        if raised(before, table_size(&read("status"))).is_none() {
            return Ok(());
        }
        let open = numbers(&format!("/proc/{pid}/fd")).unwrap_or_default().len() as u64;
        let Some(now) = raised(before, open) else { return Ok(()) };
        set_limit(pid, now).with_context(|| {
            let (most, more) = (before.hard, now.hard);
            format!("process {pid} has as many files open as it may (ulimit -n {most}): it can move when it has closed some, or after `prlimit --pid {pid} --nofile={more}`")
        })?;
        self.0.insert(pid, Raised { before, now });
        Ok(())
    }

    /// Has the copies begin with the limits from before.
    pub(super) fn settle(&self, dir: &Path) -> Result<()> {
        let raised: Vec<_> = self.0.values().map(|raised| (raised.now, raised.before)).collect();
        if raised.is_empty() { Ok(()) } else { Ok(give_back(dir, &raised)?) }
    }

    /// The dump is over. A process that does not run cannot help with it; then its stub gets the limit of the copy later, as all its settings.
    pub(super) fn give_back(&self, runs: bool) {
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

/// The limit that leaves enough descriptors beside `open` ones; `None` if it is that already.
fn raised(limit: open_files::Limit, open: u64) -> Option<open_files::Limit> {
    let soft = limit.soft.saturating_add(NEEDED);
    (open.saturating_add(NEEDED) > limit.soft).then(|| open_files::Limit { soft, hard: limit.hard.max(soft) })
}

fn limit_of(limits: &str) -> Option<open_files::Limit> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let mut values = line.split_ascii_whitespace().map_while(|value| value.parse().ok());
    Some(open_files::Limit { soft: values.next()?, hard: values.next()? })
}

/// For how many descriptors it has a table.
fn table_size(status: &str) -> u64 {
    status.lines().find_map(|line| line.strip_prefix("FDSize:")?.trim().parse().ok()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn who_has_no_descriptor_left_gets_some_for_a_while() {
        let mut child = Command::new("sh").args(["-c", "ulimit -S -n 12; exec sleep 1000 3</dev/null 4<&3 5<&3"]).spawn().unwrap();
        let pid = child.id().cast_signed();
        let soft = || limit_of(&text(pid, "limits").unwrap()).unwrap().soft;
        while !text(pid, "comm").unwrap().starts_with("sleep") {
            std::thread::yield_now();
        }
        let spare = Spare::make(&[pid]).unwrap();
        assert_eq!(soft(), 12 + NEEDED);
        spare.give_back(true);
        assert_eq!(soft(), 12);
        let plenty = open_files::Limit { soft: 1024, hard: 4096 };
        assert_eq!((raised(plenty, 1024 - NEEDED), raised(plenty, 1024).unwrap().hard), (None, 4096));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
