//! Finds the changes of a guest's processes that no held call shows: their names, their command lines, and their stops.
//!
//! A young process is examined before each output, because it is about to execute its program. All others are examined by the periodic scan.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use mosix_protocol::agent::{COMMAND_LINE_BYTES, FromAgent};
use mosix_sys::path_text::{bytes_of, text_of};
use mosix_sys::procfs::Stat;

/// For how long a process is young.
const YOUTH: Duration = Duration::from_secs(1);

/// What one line of `/proc/PID/stat` says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Seen {
    comm: Vec<u8>,
    /// Where its arguments begin and its environment ends. execve(2) sets the second last, and `cmdline` is empty until then.
    arguments_at: [u64; 2],
    is_stopped: bool,
}

/// Each process as it was last seen, and when it was created or restored.
#[derive(Default)]
pub(super) struct Names(BTreeMap<i32, (Seen, Instant)>);

impl Names {
    /// Their stubs have the present names.
    pub(super) fn of(pids: impl IntoIterator<Item = i32>) -> Self {
        Self(pids.into_iter().filter_map(|pid| Some((pid, (seen(pid)?, Instant::now())))).collect())
    }

    /// The stub of a new process has the name of its parent's stub.
    pub(super) fn add(&mut self, pid: i32, parent: i32) {
        self.0.insert(pid, (self.0.get(&parent).map(|(seen, _)| seen.clone()).unwrap_or_default(), Instant::now()));
    }

    pub(super) fn forget(&mut self, pid: i32) {
        self.0.remove(&pid);
    }

    /// Those that were stopped when they were last seen.
    pub(super) fn stopped(&self) -> impl Iterator<Item = i32> {
        self.0.iter().filter(|(_, (seen, _))| seen.is_stopped).map(|(pid, _)| *pid)
    }

    /// The messages for home.
    pub(super) fn changes(&mut self, only_young: bool) -> Vec<FromAgent> {
        let change = |(pid, (last, _)): (&i32, &mut (Seen, Instant))| {
            let before = std::mem::replace(last, seen(*pid)?);
            (before.comm != last.comm || before.arguments_at != last.arguments_at).then(|| {
                let mut command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                command_line.truncate(COMMAND_LINE_BYTES);
                FromAgent::Renamed { pid: *pid, comm: last.comm.clone(), command_line }
            })
        };
        self.0.iter_mut().filter(|(_, (_, since))| !only_young || since.elapsed() < YOUTH).filter_map(change).collect()
    }
}

/// `None` if it has exited.
fn seen(pid: i32) -> Option<Seen> {
    // The name must keep its exact bytes.
    let stat = Stat::parse(text_of(fs::read(format!("/proc/{pid}/task/{pid}/stat")).ok()?)).filter(|stat| !stat.has_exited())?;
    let arguments_at = [stat.arguments().unwrap_or_default().start, stat.environment().unwrap_or_default().end];
    let is_stopped = stat.state() == 'T' || stat.state() == 't' && mosix_sys::guest_tracer::is_stopped(pid) == Some(true);
    Some(Seen { comm: bytes_of(stat.name()).into_owned(), arguments_at, is_stopped })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_the_stub_lacks_is_reported() {
        let own = std::process::id().cast_signed();
        assert_eq!(Names::of([own]).changes(false), []);
        let mut names = Names::default();
        [own, i32::MAX].into_iter().for_each(|pid| names.add(pid, 0));
        assert!(
            matches!(&names.changes(true)[..], [FromAgent::Renamed { pid, command_line, .. }] if *pid == own && !command_line.is_empty())
        );
        assert_eq!(names.changes(true), []);
    }
}
