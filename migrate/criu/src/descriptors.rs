//! Free descriptors for a dump: CRIU briefly opens some in the process. A process near its limit (`ulimit -n`) gets a higher limit while it is
//! stopped.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use mosix_sys::procfs::{self, fds, number, text};
use mosix_sys::sys::set_open_files_limit;

use crate::images::ImageError;
use crate::images::open_files::{Limit, give_back};

/// More descriptors than CRIU needs.
const SPARE_DESCRIPTORS: u64 = 23;

/// The processes' own limits.
#[derive(Default)]
pub(crate) struct RaisedLimits(BTreeMap<i32, Limit>);

impl RaisedLimits {
    /// Raises the limit of a process if it has too few free descriptors.
    pub(crate) fn raise(&mut self, pid: i32) -> io::Result<()> {
        // A process that has just exited is skipped.
        let read = |name: &str| text(pid, name).unwrap_or_default();
        let Some(own) = limit_of(&read("limits")) else { return Ok(()) };
        let is_near = |open: u64| open.saturating_add(SPARE_DESCRIPTORS) > own.soft;
        // Most descriptor tables are far smaller than the limit, so the descriptors need not be counted.
        if !number(&read("status"), "FDSize").is_none_or(is_near) || !is_near(fds(pid).unwrap_or_default().len() as u64) {
            return Ok(());
        }
        let soft = own.soft.saturating_add(SPARE_DESCRIPTORS);
        set_open_files_limit(pid, soft, own.hard.max(soft)).map_err(|_| {
            let remedy = format!("it can move when it has closed some, or after `prlimit --pid {pid} --nofile=:{soft}`");
            io::Error::other(format!("process {pid} has reached its limit of open files (ulimit -n {}): {remedy}", own.hard))
        })?;
        self.0.insert(pid, own);
        Ok(())
    }

    /// Writes the own limits into the images in `dir`.
    pub(crate) fn update_images(&self, dir: &Path) -> Result<(), ImageError> {
        let own: BTreeMap<_, _> = self.0.iter().filter_map(|(pid, own)| Some((procfs::innermost_pid(*pid)?, *own))).collect();
        if own.is_empty() { Ok(()) } else { give_back(dir, &own) }
    }

    /// Gives the processes their own limits again. One that has been killed needs none.
    pub(crate) fn restore(&mut self) {
        std::mem::take(&mut self.0).into_iter().for_each(|(pid, own)| drop(set_open_files_limit(pid, own.soft, own.hard)));
    }
}

fn limit_of(limits: &str) -> Option<Limit> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    let mut values = line.split_ascii_whitespace().map_while(|value| value.parse().ok());
    Some(Limit { soft: values.next()?, hard: values.next()? })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_limit_is_raised_and_restored_if_few_descriptors_are_free() {
        for (own, raised) in [(12, 12 + SPARE_DESCRIPTORS), (100, 100)] {
            let mut shell = Command::new("sh");
            if nix::unistd::geteuid().is_root() {
                shell.uid(65534).gid(65534);
            }
            let mut child = shell.args(["-c", &format!("ulimit -S -n {own}; exec sleep 1000")]).spawn().unwrap();
            let (pid, mut limits) = (child.id().cast_signed(), RaisedLimits::default());
            let soft = || limit_of(&text(pid, "limits").unwrap()).unwrap().soft;
            while !text(pid, "comm").unwrap().starts_with("sleep") {
                std::thread::yield_now();
            }
            limits.raise(pid).unwrap();
            assert_eq!(soft(), raised);
            limits.restore();
            assert_eq!(soft(), own);
            child.kill().and_then(|()| child.wait()).unwrap();
        }
    }
}
