//! Finds out whether the guest has been asleep since the last scans. It has then changed nothing, and a scan would only cost the node CPU time.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use mosix_sys::procfs;

/// Scans that follow the last use of a CPU. Some checks are made only at every fourth scan.
const SCANS_AFTER_USE: u32 = 8;
/// Every n-th scan is made anyway, for changes from outside: a process may come back from the cgroup of a failed split.
const FULL_SCAN_EVERY: u32 = 32;

pub(super) struct Rest {
    /// The `cpu.stat` of the guest's cgroup. Without it no scan is skipped.
    statistics: Option<File>,
    used_us: Option<u64>,
    /// Scans since that has changed.
    scans: u32,
}

impl Rest {
    pub(super) fn new(cgroup: &Path) -> Self {
        Self { statistics: File::open(cgroup.join("cpu.stat")).ok(), used_us: None, scans: 0 }
    }

    /// Whether the scan that is due can be skipped. The kernel counts the time of a running thread at its next tick, so the next call notices that.
    pub(super) fn skips_scan(&mut self) -> bool {
        let used_us = self.read();
        let has_rested = used_us.is_some() && std::mem::replace(&mut self.used_us, used_us) == used_us;
        self.scans = if has_rested { self.scans.wrapping_add(1) } else { 0 };
        self.scans >= SCANS_AFTER_USE && !self.scans.is_multiple_of(FULL_SCAN_EVERY)
    }

    fn read(&self) -> Option<u64> {
        let mut text = [0; 64];
        let length = self.statistics.as_ref()?.read_at(&mut text, 0).ok()?;
        procfs::list(str::from_utf8(&text[..length]).ok()?.lines().next()?.strip_prefix("usage_usec")?).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_are_skipped_only_while_the_guest_uses_no_cpu() {
        let cgroup = tempfile::tempdir().unwrap();
        let mut without_file = Rest::new(cgroup.path());
        let write = |used_us| std::fs::write(cgroup.path().join("cpu.stat"), format!("usage_usec {used_us}\nuser_usec 0\n")).unwrap();
        write(0);
        let mut rest = Rest::new(cgroup.path());
        for used_us in [7, 8] {
            write(used_us);
            let made: Vec<u32> = (0..2 * FULL_SCAN_EVERY).filter(|_| !rest.skips_scan()).collect();
            assert_eq!(made, (0..SCANS_AFTER_USE).chain([FULL_SCAN_EVERY]).collect::<Vec<_>>());
        }
        assert!((0..FULL_SCAN_EVERY).all(|_| !without_file.skips_scan()));
    }
}
