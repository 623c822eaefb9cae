//! Shows this home's other processes to guests, so that a program that waits for a process or looks for a service finds it from any node.
//!
//! A holder gets the processes of the guest's user before the guest runs there, and changes within a fraction of a second ([`Opening::Processes`]).
//! Signals that the guest sends to these processes are re-sent here by the sender's stub.
//!
//! The list has the processes of the guest's session first, then the oldest. A guest gets none if it was CPU-bound when it left, and for most of
//! its life. Changes arrive later if many login sessions have processes away, because their shims share the time for scans.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use mosix_commit::MigrationId;
use mosix_model::NodeId;
use mosix_protocol::agent::{COMMAND_LINE_BYTES, HomeProcess, MAX_HOME_PROCESSES, PROGRAM_BYTES, ProcessNews, SentSignal};
use mosix_protocol::local::sessions_dir;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening, ProcessReply};
use mosix_runtime::routes;
use mosix_runtime::shared_connections::{self, Connection};
use mosix_runtime::sys::has_ended;
use mosix_sys::procfs::{Stat, TICKS_PER_S, field, list, memory_bytes, numbers, status, text, threads};
use mosix_wire::frame;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::time::ClockId;
use nix::unistd::Pid;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::{spawn_blocking, spawn_local};

use super::kills::Origin;
use crate::Event;
use crate::Home;
use crate::migration::MigrationEvent;

/// Interval between scans of all processes.
const INTERVAL: Duration = Duration::from_millis(250);
/// A scan of very many processes is slow: all shims of the node together spend at most 1/N of a CPU on scans.
const SCAN_TIME_DIVISOR: u32 = 50;
/// A process below this age may still call exec, so each scan reads it again.
const YOUNG_AGE: Duration = Duration::from_secs(1);
/// New processes are reported only from this age on: most have ended by then.
const MIN_AGE: Duration = Duration::from_millis(100);
/// Runnable time below which a process may only have been starting up, whatever part of its life that is.
const START_UP: Duration = Duration::from_millis(250);
/// The pid that the kernel allocated last.
const CURSOR: &str = "/proc/sys/kernel/ns_last_pid";
/// MOSIX's own programs, which serve this node only and are not shown.
const OWN_PROGRAMS: [&[u8]; 3] = [b"mosixd", b"mosix-shim", b"mosix-agent"];

/// All processes of this home; one scan serves all groups.
#[derive(Default)]
pub(crate) struct Processes {
    last: Mutex<Option<Scan>>,
    /// Publishes each changed snapshot to the tasks that report to holders.
    changes: watch::Sender<Arc<Snapshot>>,
    /// The task that scans for changes is running.
    is_watched: Cell<bool>,
}

struct Scan {
    /// When the next scan is due.
    next: Instant,
    found: Arc<Snapshot>,
}

#[derive(Default)]
struct Snapshot {
    cursor: Option<i32>,
    all: BTreeMap<i32, Arc<ProcessEntry>>,
    /// Pids that are not shown: kernel threads, zombies, MOSIX's own programs, and processes of containers and guests.
    others: BTreeSet<i32>,
}

#[derive(Debug, PartialEq, Eq)]
struct ProcessEntry {
    process: HomeProcess,
    session: i32,
    /// Start time, since boot.
    started: Duration,
}

impl Processes {
    /// Returns the last snapshot if the next scan is not due, and it `suffices`.
    async fn scan(&self, state_dir: &Path, suffices: impl Fn(&Snapshot) -> bool) -> Arc<Snapshot> {
        let mut last = self.last.lock().await;
        if let Some(scan) = last.as_ref().filter(|scan| Instant::now() < scan.next && suffices(&scan.found)) {
            return scan.found.clone();
        }
        let before = last.take().map(|scan| scan.found).unwrap_or_default();
        let known = before.clone();
        // CPU time, because one wait for a busy CPU would stop the reports for minutes.
        let scanning = move || {
            let begun = clock(ClockId::CLOCK_THREAD_CPUTIME_ID);
            (known.now(), clock(ClockId::CLOCK_THREAD_CPUTIME_ID).saturating_sub(begun))
        };
        let (found, cost) = spawn_blocking(scanning).await.unwrap_or_default();
        let found = found.map_or(before, Arc::new);
        let shims = u32::try_from(routes::shims(&sessions_dir(state_dir)).len()).unwrap_or(u32::MAX).max(1);
        let pause = INTERVAL.max(cost.saturating_mul(SCAN_TIME_DIVISOR.saturating_mul(shims)));
        *last = Some(Scan { next: Instant::now() + pause, found: found.clone() });
        found
    }
}

/// Subscribes to changed snapshots. Scanning continues as long as there is a subscriber.
fn changes(home: &Rc<Home>) -> watch::Receiver<Arc<Snapshot>> {
    let changes = home.processes.changes.subscribe();
    if !home.processes.is_watched.replace(true) {
        let home = home.clone();
        spawn_local(async move {
            let Processes { changes, is_watched, .. } = &home.processes;
            while changes.receiver_count() > 0 {
                let found = home.processes.scan(&home.node.config.state_dir, |_| true).await;
                changes.send_if_modified(|known| !Arc::ptr_eq(&std::mem::replace(known, found.clone()), &found));
                tokio::time::sleep(INTERVAL).await;
            }
            is_watched.set(false);
        });
    }
    changes
}

impl Snapshot {
    /// Takes a new snapshot; `None` if nothing has changed or `/proc` cannot be read.
    fn now(&self) -> Option<Self> {
        let cursor = fs::read_to_string(CURSOR).ok().and_then(|text| text.trim().parse().ok());
        let uptime = uptime();
        let is_young = |entry: &ProcessEntry| uptime.saturating_sub(entry.started) < YOUNG_AGE;
        let lives = |pid: &i32| kill(Pid::from_raw(*pid), None) != Err(Errno::ESRCH);
        let is_calm = cursor.is_some() && cursor == self.cursor && !self.all.values().any(|entry| is_young(entry));
        if is_calm && self.all.keys().all(lives) {
            return None;
        }
        let mut found = Self { cursor, ..Self::default() };
        for pid in numbers("/proc").ok()? {
            let known = self.all.get(&pid).filter(|entry| !is_young(entry)).cloned();
            match known.or_else(|| if self.others.contains(&pid) { None } else { ProcessEntry::read(pid).map(Arc::new) }) {
                Some(entry) => drop(found.all.insert(pid, entry)),
                None => drop(found.others.insert(pid)),
            }
        }
        Some(found)
    }
}

impl ProcessEntry {
    fn read(pid: i32) -> Option<Self> {
        let mut entry = Self::parse(pid, &text(pid, "stat").ok()?, &text(pid, "status").ok()?)?;
        let process = &mut entry.process;
        process.command_line = memory_bytes(pid, "cmdline").unwrap_or_default();
        process.command_line.truncate(COMMAND_LINE_BYTES);
        let program = fs::read_link(format!("/proc/{pid}/exe")).map(|path| path.into_os_string().into_vec());
        process.program = program.ok().filter(|path| path.len() < PROGRAM_BYTES).unwrap_or_default();
        Some(entry)
    }

    /// Parses `/proc/PID/stat` and `status`; `None` unless this is a live process that a user has started here.
    fn parse(pid: i32, stat: &str, status: &str) -> Option<Self> {
        let stat = Stat::parse(stat).filter(|stat| !stat.has_exited() && !stat.is_kernel_thread())?;
        let comm = stat.name().as_bytes().to_vec();
        let line = |name| field(status, name).map(list::<u32>);
        let three = |name| {
            let mut values = line(name)?;
            Some([values.next()?, values.next()?, values.next()?])
        };
        // A process with several pids is in a nested pid namespace.
        if line("NSpid").is_some_and(|numbers| numbers.count() > 1) {
            return None;
        }
        let (pgid, session) = (stat.pgid()?, stat.session()?);
        if OWN_PROGRAMS.contains(&comm.as_slice()) {
            return None;
        }
        let process = HomeProcess { pid, pgid, uids: three("Uid")?, gids: three("Gid")?, comm, ..HomeProcess::default() };
        Some(Self { process, session, started: Duration::from_millis(stat.start_ticks()? * 1000 / TICKS_PER_S) })
    }
}

/// Whether a process is awake, and has been runnable for most of its life. A program that watches other processes mostly sleeps, so a CPU-bound one
/// need not see them. Otherwise the parallel jobs of one user would be shown to each other on every node.
pub(crate) fn is_cpu_bound(pid: i32) -> bool {
    let of_thread = |tid: &i32| {
        let times = text(pid, &format!("task/{tid}/schedstat")).ok()?;
        let mut times = times.split_ascii_whitespace().map_while(|time| time.parse::<u64>().ok());
        // Running, and waiting for a CPU.
        Some(Duration::from_nanos(times.next()? + times.next()?))
    };
    let threads = threads(pid).unwrap_or_default();
    let wanted: Duration = threads.iter().filter_map(of_thread).sum();
    let start = Stat::read(pid).ok().and_then(|stat| stat.start_ticks());
    let age = start.map(|start| uptime().saturating_sub(Duration::from_millis(start * 1000 / TICKS_PER_S)));
    wanted >= START_UP && age.is_some_and(|age| wanted * 2 > age) && threads.iter().any(|tid| status(*tid).is_ok_and(|it| it.state != 'S'))
}

fn uptime() -> Duration {
    clock(ClockId::CLOCK_BOOTTIME)
}

fn clock(id: ClockId) -> Duration {
    id.now().map_or(Duration::ZERO, Duration::from)
}

/// A group that is about to be held by a node.
pub(crate) struct Subject {
    pub(crate) stamp: MigrationId,
    pub(crate) holder: NodeId,
    /// User, parent and session of the root process.
    pub(crate) user: u32,
    pub(crate) parent: i32,
    pub(crate) session: i32,
    /// The leaders of the root's process group and session, until their exits are reported. The holder always has placeholders for them.
    pub(crate) leaders: RefCell<Vec<i32>>,
    /// The group is shown only its parent; see [`is_cpu_bound`].
    pub(crate) is_cpu_bound: bool,
    /// For a job of a burst: the name of the other jobs of its session. They are not shown, because that would take a process for each pair.
    pub(crate) siblings: Option<Vec<u8>>,
}

impl Subject {
    /// Changes for a holder that knows the processes `told`. `is_own` tells whether a process belongs to the group itself.
    fn news(&self, found: &Snapshot, told: &BTreeSet<i32>, is_own: impl Fn(i32) -> bool) -> ProcessNews {
        let uptime = uptime();
        let ended: Vec<i32> = told.iter().copied().filter(|pid| !found.all.contains_key(pid)).collect();
        let is_wanted = |entry: &&Arc<ProcessEntry>| {
            let HomeProcess { pid, uids: [user, ..], .. } = entry.process;
            let is_settled = told.is_empty() || uptime.saturating_sub(entry.started) >= MIN_AGE;
            let is_sibling = entry.session == self.session && self.siblings.as_ref() == Some(&entry.process.comm);
            (user == self.user && !self.is_cpu_bound && !is_sibling || pid == self.parent)
                && is_settled
                && !told.contains(&pid)
                && !is_own(pid)
        };
        let mut begun: Vec<&Arc<ProcessEntry>> = found.all.values().filter(is_wanted).collect();
        // The parent first, then the group's own session, then the oldest processes, which are services.
        begun.sort_by_key(|entry| (entry.process.pid != self.parent, entry.session != self.session, entry.started));
        begun.truncate(MAX_HOME_PROCESSES.saturating_sub(told.len() - ended.len()));
        ProcessNews { ended, begun: begun.into_iter().map(|entry| entry.process.clone()).collect() }
    }
}

/// Reports home's processes to a group's next holder, as long as it holds the group. `events` gets [`MigrationEvent::Introduced`] when the holder has
/// acknowledged the first report, or that report has failed.
pub(crate) async fn report(home: Rc<Home>, subject: Subject, events: mpsc::Sender<Event>) {
    let holder = home.node.name_of(subject.holder);
    let begun = introduce(&home, &subject, &holder).await;
    let _ = events.send(Event::Migration(MigrationEvent::Introduced(subject.stamp))).await;
    drop(events);
    let ended = match begun {
        Ok((stream, told)) => {
            let (reader, writer) = tokio::io::split(stream);
            let is_taken = Cell::new(true);
            tokio::select! {
                ended = read_replies(&home, &subject, reader, &is_taken) => ended,
                ended = write_changes(&home, &subject, writer, &is_taken, told) => ended,
            }
        }
        Err(error) => Err(error),
    };
    tracing::debug!(group = subject.stamp.group, "{holder} hears no more of other processes: {ended:?}");
}

async fn introduce(home: &Home, subject: &Subject, holder: &str) -> Result<(Box<dyn Connection>, BTreeSet<i32>)> {
    let mut stream = shared_connections::ask(&home.node, holder, &Opening::Processes { stamp: subject.stamp }).await?;
    let mut told = BTreeSet::new();
    // The group may be watching a process that was started since the last scan.
    frame::write_frame(&mut stream, &news(home, subject, &mut told, !subject.is_cpu_bound).await).await?;
    let answer = tokio::time::timeout(home.node.config.connect_timeout(), frame::read_frame(&mut stream, MAX_MESSAGE_BYTES));
    match answer.await.context("the holder did not acknowledge the process list")?? {
        ProcessReply::Taken => Ok((stream, told)),
        ProcessReply::Signal(_) => bail!("a signal of a process that does not run yet"),
    }
}

async fn news(home: &Home, subject: &Subject, told: &mut BTreeSet<i32>, must_be_new: bool) -> ProcessNews {
    let is_own = |pid: i32| home.deputies.borrow().get(&pid).is_some_and(|deputy| deputy.info.borrow().group == subject.stamp.group);
    // A held job has hardly run, so any scan since its start serves it: one for a whole batch.
    let has_job = |found: &Snapshot| subject.siblings.is_some() && found.all.keys().copied().any(is_own);
    let found = home.processes.scan(&home.node.config.state_dir, |found| !must_be_new || has_job(found)).await;
    let mut news = subject.news(&found, told, is_own);
    // All users of a holder can read the arguments of a proxy. A guest that asks for them is recalled.
    for process in news.begun.iter_mut().filter(|_| subject.holder != home.node.id()) {
        process.command_line.clone_from(&process.comm);
    }
    // The scan may be older than a leader.
    news.ended.extend(subject.leaders.borrow_mut().extract_if(.., |pid| !found.all.contains_key(pid) && has_ended(*pid)));
    told.retain(|pid| !news.ended.contains(pid));
    told.extend(news.begun.iter().map(|process| process.pid));
    news
}

async fn write_changes(
    home: &Rc<Home>,
    subject: &Subject,
    mut writer: WriteHalf<Box<dyn Connection>>,
    is_taken: &Cell<bool>,
    mut told: BTreeSet<i32>,
) -> Result<()> {
    let mut changes = changes(home);
    // Processes may have changed since the first report.
    changes.mark_changed();
    loop {
        // The sender lives as long as this home.
        changes.changed().await?;
        while !is_taken.get() {
            tokio::time::sleep(INTERVAL).await;
        }
        changes.mark_unchanged();
        let news = news(home, subject, &mut told, false).await;
        if news != ProcessNews::default() {
            is_taken.set(false);
            frame::write_frame(&mut writer, &news).await?;
        }
    }
}

async fn read_replies(home: &Rc<Home>, subject: &Subject, mut reader: ReadHalf<Box<dyn Connection>>, is_taken: &Cell<bool>) -> Result<()> {
    loop {
        match frame::read_frame(&mut reader, MAX_MESSAGE_BYTES).await? {
            ProcessReply::Taken => is_taken.set(true),
            ProcessReply::Signal(signal) => deliver(home, subject, signal).await,
        }
    }
}

/// Sends a signal that a proxy has received.
async fn deliver(home: &Home, subject: &Subject, signal: SentSignal) {
    let sent = Origin { home, group: subject.stamp.group, holder: subject.holder }.send(signal).await;
    tracing::debug!(?signal, ?sent, "a guest has sent a signal");
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATUS: &str = "Name:\tx\nUid:\t1000\t1001\t1002\t1000\nGid:\t5\t6\t7\t5\nNSpid:\t70\n";

    fn stat(state: char, flags: u64) -> String {
        format!("70 (a) b) {state} 1 71 72 0 -1 {flags} 0 0 0 0 1 2 0 0 20 0 1 0 500 9 9")
    }

    #[test]
    fn only_local_user_processes_are_listed() {
        let found = ProcessEntry::parse(70, &stat('S', 0), STATUS).unwrap();
        assert_eq!((found.process.comm.as_slice(), found.process.pgid, found.session), (&b"a) b"[..], 71, 72));
        assert_eq!((found.process.uids, found.process.gids), ([1000, 1001, 1002], [5, 6, 7]));
        assert!(found.started > Duration::ZERO);
        let nested = STATUS.replace("NSpid:\t70", "NSpid:\t70\t3");
        for (stat, status) in [(stat('Z', 0), STATUS), (stat('S', 0x0020_0000), STATUS), (stat('S', 0), &nested), ("7".into(), "")] {
            assert_eq!(ProcessEntry::parse(70, &stat, status), None);
        }
        let own = std::process::id().cast_signed();
        assert!(Snapshot::default().now().unwrap().all.contains_key(&own));
    }

    #[test]
    fn a_sleeping_process_is_not_cpu_bound() {
        let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let mut burner = std::process::Command::new("sh").args(["-c", "while :; do :; done"]).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(500));
        let found = [&sleeper, &burner].map(|child| is_cpu_bound(child.id().cast_signed()));
        for child in [&mut sleeper, &mut burner] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert_eq!(found, [false, true]);
    }

    #[test]
    fn a_process_that_sleeps_after_its_start_up_is_not_cpu_bound() {
        let program = "1 while (times)[0] < 0.4; sleep 60";
        let mut child = std::process::Command::new("perl").args(["-e", program]).spawn().unwrap();
        let pid = child.id().cast_signed();
        let has_computed = || text(pid, "schedstat").unwrap().split(' ').next().unwrap().parse::<u64>().unwrap() > 300_000_000;
        while !has_computed() || status(pid).unwrap().state != 'S' {
            std::thread::sleep(Duration::from_millis(10));
        }
        let found = is_cpu_bound(pid);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!found);
    }

    fn entry(pid: i32, user: u32, session: i32) -> (i32, Arc<ProcessEntry>) {
        let process = HomeProcess { pid, uids: [user; 3], ..HomeProcess::default() };
        (pid, Arc::new(ProcessEntry { process, session, started: Duration::from_millis(pid.cast_unsigned().into()) }))
    }

    #[test]
    fn a_holder_gets_the_parent_and_the_users_processes_up_to_the_limit() {
        let subject = Subject {
            stamp: MigrationId { group: 1, epoch: 1 },
            holder: NodeId(2),
            user: 1000,
            parent: 9,
            session: 40,
            leaders: RefCell::default(),
            is_cpu_bound: false,
            siblings: None,
        };
        let few = [entry(9, 0, 9), entry(10, 0, 40), entry(11, 1000, 11), entry(12, 1000, 40), entry(13, 1000, 40)];
        let found = Snapshot { all: few.into_iter().collect(), ..Snapshot::default() };
        let pids = |news: &ProcessNews| news.begun.iter().map(|process| process.pid).collect::<Vec<_>>();
        let first = subject.news(&found, &BTreeSet::new(), |pid| pid == 13);
        assert_eq!((pids(&first), &first.ended), (vec![9, 12, 11], &vec![]));
        let computing = Subject { is_cpu_bound: true, ..subject };
        assert_eq!(pids(&computing.news(&found, &BTreeSet::new(), |pid| pid == 13)), [9]);
        let subject = Subject { is_cpu_bound: false, ..computing };
        let later = subject.news(&found, &[9, 12, 77].into(), |pid| pid == 13);
        assert_eq!((pids(&later), later.ended), (vec![11], vec![77]));
        let many = Snapshot { all: (100..1000).map(|pid| entry(pid, 1000, 1)).collect(), ..Snapshot::default() };
        assert_eq!(subject.news(&many, &[5].into(), |_| false).begun.len(), MAX_HOME_PROCESSES, "one has ended");
        assert_eq!(subject.news(&many, &[100].into(), |_| false).begun.len(), MAX_HOME_PROCESSES - 1);
    }
}
