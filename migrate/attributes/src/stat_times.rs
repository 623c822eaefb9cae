//! The start time and the CPU times in `/proc/PID/stat`, which a restore resets. Java and psutil take a new start time for a reused PID, and
//! then refuse to signal the process.
//!
//! The source records them as the processes see them; the destination's agent covers each file with one that has them.
//!
//! A process that was started away has the start time of its stub, which a rebuild keeps.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use mosix_sys::procfs::Stat;
use serde::{Deserialize, Serialize};

/// In the image directory: JSON, [`Times`] by PID at home.
const FILE: &str = "stat-times";
/// Numbers of fields in proc_pid_stat(5): the one behind the name, the first CPU time, and the start time.
const STATE: usize = 3;
const CPU: usize = 14;
const START: usize = 22;

/// In clock ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Times {
    /// Since home's boot.
    pub start: u64,
    /// User and system time of the process, and then of its waited-for children.
    pub cpu: [u64; 4],
}

impl Times {
    fn of(stat: &Stat, start: Option<u64>) -> Option<Self> {
        let cpu = [stat.user_ticks()?, stat.system_ticks()?, stat.child_user_ticks()?, stat.child_system_ticks()?];
        Some(Self { start: start.or(stat.start_ticks())?, cpu })
    }

    /// The kernel's `line` with this start time, and with these CPU times added.
    #[must_use]
    pub fn apply(&self, line: &[u8]) -> Vec<u8> {
        let (name, rest) = line.split_at(line.windows(2).rposition(|pair| pair == b") ").map_or(line.len(), |end| end + 2));
        let field = |(number, text): (usize, &str)| match (number.checked_sub(CPU).and_then(|index| self.cpu.get(index)), text.parse()) {
            (Some(before), Ok(since)) => before.saturating_add(since).to_string(),
            _ if number == START => self.start.to_string(),
            _ => text.to_owned(),
        };
        let fields: Vec<String> = (STATE..).zip(String::from_utf8_lossy(rest).split(' ')).map(field).collect();
        [name, fields.join(" ").as_bytes()].concat()
    }
}

/// Records the times of these stopped processes and of their parents. Does nothing unless the caller is in their PID and time namespaces: the
/// kernel shifts each start time by the reader's clock. `starts` replace the kernel's start times.
///
/// # Errors
/// The file cannot be written.
pub fn store(processes: &[i32], starts: &BTreeMap<i32, u64>, dir: &Path) -> io::Result<()> {
    let namespaces = |pid: &str| ["pid", "time"].map(|kind| fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok());
    if processes.first().is_none_or(|first| namespaces(&first.to_string()) != namespaces("self")) {
        return Ok(());
    }
    let mut stats: BTreeMap<i32, Stat> = processes.iter().filter_map(|pid| Some((*pid, Stat::read(pid).ok()?))).collect();
    // psutil disowns a parent that is younger than its child.
    let parents: Vec<i32> = stats.values().filter_map(Stat::ppid).filter(|parent| !stats.contains_key(parent)).collect();
    stats.extend(parents.into_iter().filter_map(|pid| Some((pid, Stat::read(pid).ok()?))));
    let times: BTreeMap<i32, Times> =
        stats.iter().filter_map(|(pid, stat)| Some((*pid, Times::of(stat, starts.get(pid).copied())?))).collect();
    fs::write(dir.join(FILE), serde_json::to_vec(&times)?)
}

/// The times that [`store`] has recorded; none if the source is older.
///
/// # Errors
/// The file exists and cannot be read.
pub fn stored(dir: &Path) -> io::Result<BTreeMap<i32, Times>> {
    match fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        text => Ok(serde_json::from_slice(&text?)?),
    }
}

/// Whether the library at this path tells processes apart by their start times.
#[must_use]
pub fn is_reader(path: &[u8]) -> bool {
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    mosix_sys::programs::START_TIME_READERS.iter().any(|start| name.starts_with(start.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_times_change_whatever_the_name() {
        let line = |middle: &str| [b"7 (a) \xff 1) S 4 5 6 7 -1 9 10 11 12 13 ", middle.as_bytes(), b" 23 24\n"].concat();
        let times = Times { start: 9, cpu: [100, 200, 300, 400] };
        assert_eq!(times.apply(&line("14 15 16 17 18 19 20 21 22")), line("114 215 316 417 18 19 20 21 9"));
        assert_eq!(times.apply(b""), b"");
    }
}
