//! What home has been told of the guest's processes, and what there is to tell.
//!
//! Nothing stands in the way of a fork, setpgid(2) or execve(2): they are found by a look at /proc. A look is taken before any output goes to home, so that nobody
//! there can learn a number that does not exist there; and from time to time, for those who look at all processes. A process that only such a look has found is
//! told when the next one finds it, too: most are gone by then. The time between two looks doubles from [`LEAST_PAUSE`] to [`MOST_PAUSE`] while nothing happens.
//! A write to a [served PID file](crate::order::pid_files) causes a look, too. Other files and sockets may name a process before home has its number.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use mosix_protocol::agent::{COMMAND_LINE_BYTES, FromAgent, Kin};
use mosix_sys::path_text::{bytes_of, text_of};
use mosix_sys::procfs::Stat;

/// Time between looks while processes come and go.
pub(crate) const LEAST_PAUSE: Duration = Duration::from_millis(10);
/// And while nothing happens.
pub(crate) const MOST_PAUSE: Duration = Duration::from_millis(320);
/// So long after its start a process may be about to join its group or to run its program: it is looked at before each output.
const YOUTH: Duration = Duration::from_secs(1);
/// A process without a stub is reported again after this time, which doubles up to [`MAX_RETRIES`] times: its PID may be free at home by then.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const MAX_RETRIES: u32 = 12;
/// The programs that restore the guest are still there when it begins to run.
const RESTORER: &[u8] = b"criu";

/// As a process was when home was told of it last.
struct Told {
    seen: Seen,
    since: Instant,
    /// Home has no stub of it.
    unseen: bool,
    /// When it is reported again for that reason; `None` until home has answered.
    retry_at: Option<Instant>,
    retries: u32,
}

/// What one line of /proc/PID/stat says.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Seen {
    comm: Vec<u8>,
    ppid: i32,
    pgid: i32,
    sid: i32,
    is_stopped: bool,
    /// Where its arguments begin and its environment ends. execve(2) sets the second last, and `cmdline` is empty until then.
    arguments_at: [u64; 2],
}

/// Which processes a look is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Look {
    /// All that are there; and of those that home knows only young ones.
    Output,
    /// Those that have been there for a while.
    Now,
    /// All.
    Everything,
}

/// See the module's text.
#[derive(Default)]
pub(crate) struct Census {
    told: BTreeMap<i32, Told>,
    /// Found by the last look that was for none so young.
    noticed: BTreeSet<i32>,
}

impl Census {
    /// Home knows these.
    pub(crate) fn of(pids: impl IntoIterator<Item = i32>) -> Self {
        let known = |pid| Some((pid, Told::new(seen(pid)?)));
        Self { told: pids.into_iter().filter_map(known).collect(), noticed: BTreeSet::new() }
    }

    /// Something may change at any time in a process that has just been started.
    pub(crate) fn has_young(&self) -> bool {
        self.told.values().any(Told::is_young)
    }

    /// Those that were stopped at the last look.
    pub(crate) fn stopped(&self) -> impl Iterator<Item = i32> {
        self.told.iter().filter(|(_, told)| told.seen.is_stopped).map(|(pid, _)| *pid)
    }

    /// A process without a stub is to be reported again.
    pub(crate) fn has_retries(&self) -> bool {
        self.told.values().any(|told| told.retry_at.is_some())
    }

    /// Some have been found, and home has not been told.
    pub(crate) fn has_noticed(&self) -> bool {
        !self.noticed.is_empty()
    }

    /// What there is to tell: first the groups that were founded, then the processes of `here` that home does not know, parents first, then all other changes.
    pub(crate) fn look(&mut self, here: &[i32], look: Look) -> Vec<FromAgent> {
        let mut changed = Vec::new();
        for (pid, told) in self.told.iter_mut().filter(|(_, told)| look != Look::Output || told.is_young()) {
            changed.extend(told.change(*pid));
        }
        let (founded, changed): (Vec<Kin>, Vec<Kin>) = changed.into_iter().partition(|kin| kin.pgid == kin.pid);
        let new = here.iter().copied().filter(|pid| !self.told.contains_key(pid));
        let (now, later): (Vec<i32>, Vec<i32>) = new.partition(|pid| look != Look::Now || self.noticed.contains(pid));
        self.noticed = later.into_iter().collect();
        let born = in_order(now.into_iter().filter_map(|pid| Some((pid, seen(pid)?))).filter(|(_, seen)| seen.comm != RESTORER).collect());
        let again: Vec<Kin> = self.told.iter_mut().filter_map(|(pid, told)| told.retry(*pid, look)).collect();
        let born: Vec<Kin> = again.into_iter().chain(born.into_iter().map(|(pid, seen)| self.enter(pid, seen))).collect();
        let changes = |kin: Vec<Kin>| kin.into_iter().map(FromAgent::Changed);
        changes(founded).chain(born.into_iter().map(FromAgent::Born)).chain(changes(changed)).collect()
    }

    fn enter(&mut self, pid: i32, seen: Seen) -> Kin {
        let kin = seen.kin(pid, true);
        self.told.insert(pid, Told::new(seen));
        kin
    }

    /// It has ended, or home cannot be told of it now.
    pub(crate) fn forget(&mut self, pid: i32) {
        self.told.remove(&pid);
    }

    /// Home has no stub of it.
    pub(crate) fn not_seen(&mut self, pid: i32) {
        if let Some(told) = self.told.get_mut(&pid) {
            told.unseen = true;
            told.retry_at = (told.retries < MAX_RETRIES).then(|| Instant::now() + RETRY_PAUSE * 2_u32.pow(told.retries));
        }
    }

    /// Home has created its stub after all.
    pub(crate) fn seen(&mut self, pid: i32) {
        if let Some(told) = self.told.get_mut(&pid) {
            (told.unseen, told.retry_at) = (false, None);
        }
    }

    /// A stub at home gets what is sent to it there.
    pub(crate) fn is_seen(&self, pid: i32) -> bool {
        self.told.get(&pid).is_some_and(|told| !told.unseen)
    }
}

impl Told {
    fn new(seen: Seen) -> Self {
        Self { seen, since: Instant::now(), unseen: false, retry_at: None, retries: 0 }
    }

    /// A look at everything precedes the exit of the last stub, and so is the last chance.
    fn retry(&mut self, pid: i32, look: Look) -> Option<Kin> {
        self.retry_at.take_if(|due| look == Look::Everything || look == Look::Now && *due <= Instant::now())?;
        self.retries += 1;
        Some(seen(pid)?.kin(pid, true))
    }

    fn is_young(&self) -> bool {
        self.since.elapsed() < YOUTH
    }

    fn change(&mut self, pid: i32) -> Option<Kin> {
        let now = seen(pid)?;
        let runs_another = (&now.comm, now.arguments_at) != (&self.seen.comm, self.seen.arguments_at);
        let has_moved = (now.pgid, now.sid) != (self.seen.pgid, self.seen.sid);
        self.seen = now;
        (runs_another || has_moved).then(|| self.seen.kin(pid, runs_another))
    }
}

impl Seen {
    fn kin(&self, pid: i32, with_arguments: bool) -> Kin {
        let read = || fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut command_line = if with_arguments { read() } else { Vec::new() };
        command_line.truncate(COMMAND_LINE_BYTES);
        Kin { pid, ppid: self.ppid, pgid: self.pgid, sid: self.sid, comm: self.comm.clone(), command_line }
    }
}

/// `None` if it has ended.
fn seen(pid: i32) -> Option<Seen> {
    // The name must keep its exact bytes.
    let stat = Stat::parse(text_of(fs::read(format!("/proc/{pid}/task/{pid}/stat")).ok()?)).filter(|stat| !stat.has_exited())?;
    let (comm, arguments_at) =
        (bytes_of(stat.name()).into_owned(), [stat.arguments().unwrap_or_default().start, stat.environment().unwrap_or_default().end]);
    let is_stopped = stat.state() == 'T' || stat.state() == 't' && mosix_sys::guest_tracer::is_stopped(pid) == Some(true);
    Some(Seen { comm, ppid: stat.ppid()?, pgid: stat.pgid()?, sid: stat.session()?, is_stopped, arguments_at })
}

/// Parents before their children, and leaders of groups before their brothers.
fn in_order(mut new: Vec<(i32, Seen)>) -> Vec<(i32, Seen)> {
    let mut ordered = Vec::new();
    while !new.is_empty() {
        let waiting: BTreeSet<i32> = new.iter().map(|(pid, _)| *pid).collect();
        let (mut ready, rest): (Vec<_>, Vec<_>) = new.into_iter().partition(|(_, seen)| !waiting.contains(&seen.ppid));
        if ready.is_empty() {
            // They were not all read at the same time, so there may be a circle.
            ordered.extend(rest);
            break;
        }
        ready.sort_by_key(|(pid, seen)| (seen.pgid != *pid, *pid));
        ordered.extend(ready);
        new = rest;
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(ppid: i32, pgid: i32) -> Seen {
        Seen { comm: b"x".to_vec(), ppid, pgid, sid: 1, is_stopped: false, arguments_at: [0; 2] }
    }

    #[test]
    fn parents_come_before_children_and_leaders_before_members() {
        let new = vec![(20, process(21, 20)), (21, process(5, 22)), (22, process(5, 22)), (30, process(31, 1)), (31, process(30, 1))];
        let pids: Vec<i32> = in_order(new).into_iter().map(|(pid, _)| pid).collect();
        assert_eq!(pids, [22, 21, 20, 30, 31]);
    }

    #[test]
    fn a_running_process_is_seen_with_its_parent_and_arguments() {
        let own = seen(std::process::id().cast_signed()).unwrap();
        assert!(own.ppid == nix::unistd::getppid().as_raw() && !own.arguments_at.contains(&0));
        assert_eq!(seen(i32::MAX), None);
    }
}
