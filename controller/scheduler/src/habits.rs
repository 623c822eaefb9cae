//! Briefly samples, before a process leaves, how often it uses files that home would have to serve while it is away.
//!
//! Away from home, each lock operation is a round trip to home, and so is each read and write of an uncacheable file. A process that just holds a lock, or
//! rarely uses such a file, may leave.

use std::collections::BTreeMap;
use std::fs::{read_dir, read_link, read_to_string};
use std::time::{Duration, Instant};

use mosix_api::stored::layout::Descriptor;
use mosix_eligibility::calls::{self, Decision};
use mosix_eligibility::eligible::{ChannelKind, Plan};
use mosix_sys::procfs::{self, Stat};

use crate::phases::calls;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Polling continues until the process has used this much CPU time ...
const MIN_CPU_TIME: Duration = Duration::from_millis(30);
/// ... and has run in this many poll intervals (on a busy machine they are far apart) ...
const MIN_ACTIVE_POLLS: u32 = 20;
/// ... but stops after this time.
const MAX_DURATION: Duration = Duration::from_millis(500);
/// The process stays if round trips would add this fraction to its CPU time.
const MAX_WAIT_RATIO: f64 = 0.25;
/// If the locks change in this fraction of the intervals in which the process ran, and at least twice, they change much more often than polling can see.
const MAX_CHANGE_RATIO: f64 = 0.15;

/// Files that home would serve.
#[derive(Debug, Default)]
pub(crate) struct ServedFiles {
    locked: Vec<Descriptor>,
    /// Files that cannot be cached.
    direct: Vec<Descriptor>,
}

impl ServedFiles {
    /// Collects these files from a plan; `None` if there are none.
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let mut files = Self::default();
        for channel in &plan.channels {
            if let (ChannelKind::Served { stream: false, locks, cached, write_behind, .. }, Some(end)) =
                (&channel.kind, channel.fds.first())
            {
                files.locked.extend(locks.then_some(*end));
                // Write-behind output does not block the process.
                files.direct.extend((!cached && !write_behind).then_some(*end));
            }
        }
        (!files.locked.is_empty() || !files.direct.is_empty()).then_some(files)
    }

    /// Samples the process for up to half a second, and returns the reason why it should stay home, if any. `trip_s` is the round-trip time to home.
    pub(crate) fn reason_to_stay(&self, trip_s: f64) -> Option<String> {
        let first = self.locked.iter().chain(&self.direct).next()?;
        let (began, ran_before, calls_before) = (Instant::now(), cpu_time(first.pid), calls(first.pid.cast_unsigned()));
        let (mut locks, mut changes) = (BTreeMap::new(), BTreeMap::<Descriptor, u32>::new());
        let (mut ran_for, mut active_polls) = (Duration::ZERO, 0_u32);
        while (ran_for < MIN_CPU_TIME || active_polls < MIN_ACTIVE_POLLS) && began.elapsed() < MAX_DURATION {
            for file in &self.locked {
                let now = locks_of(*file);
                if locks.insert(*file, now.clone()).is_some_and(|before| before != now) {
                    *changes.entry(*file).or_default() += 1;
                }
            }
            std::thread::sleep(POLL_INTERVAL);
            let ran_now = cpu_time(first.pid).saturating_sub(ran_before);
            active_polls += u32::from(ran_now > ran_for);
            ran_for = ran_now;
        }
        let ran_s = ran_for.max(POLL_INTERVAL).as_secs_f64();
        let (file, count) = changes.into_iter().max_by_key(|(_, count)| *count).unwrap_or((*first, 0));
        let is_often = count > 1 && f64::from(count) >= MAX_CHANGE_RATIO * f64::from(active_polls);
        if count > 0 && (is_often || f64::from(count) / ran_s * trip_s >= MAX_WAIT_RATIO) {
            return Some(format!(
                "it takes and releases locks on {} all the time, and on another node each would need a round trip",
                name(file)
            ));
        }
        let calls = calls(first.pid.cast_unsigned()).saturating_sub(calls_before);
        let direct = self.direct.first().filter(|_| calls as f64 / ran_s * trip_s >= MAX_WAIT_RATIO)?;
        Some(format!("it reads and writes often, and another node could access {} only through this one", name(*direct)))
    }
}

/// Names a call that a thread of the group waits in, and would repeat on its new node although only home can run it.
pub(crate) fn imminent_recall(plan: &Plan) -> Option<String> {
    plan.members().find_map(|member| {
        let threads = procfs::threads(member.pid).ok()?;
        // A thread of an io_uring shows the call that has created it.
        let is_own = |tid: i32| Stat::of_thread(member.pid, tid).is_ok_and(|stat| !stat.is_io_thread());
        let call = threads.into_iter().find_map(|tid| call_for_home(&procfs::text(tid, "syscall").ok()?).filter(|_| is_own(tid)))?;
        Some(format!("process {} waits in {call}, for which it would have to come home at once", member.pid))
    })
}

/// From `/proc/TID/syscall`.
fn call_for_home(text: &str) -> Option<String> {
    let mut words = text.split_ascii_whitespace();
    let number = words.next()?.parse().ok()?;
    let arguments =
        std::array::from_fn(|_| words.next().and_then(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok()).unwrap_or(0));
    (calls::decide(number, &arguments, true) == Decision::Recall).then(|| calls::name(number))
}

fn name(file: Descriptor) -> String {
    let link = read_link(format!("/proc/{}/fd/{}", file.pid, file.fd));
    link.map_or_else(|_| format!("descriptor {}", file.fd), |path| path.display().to_string())
}

/// The locks on a descriptor, as listed in `fdinfo`.
fn locks_of(file: Descriptor) -> String {
    let info = read_to_string(format!("/proc/{}/fdinfo/{}", file.pid, file.fd)).unwrap_or_default();
    info.lines().filter(|line| line.starts_with("lock:")).collect()
}

/// CPU time of all threads.
fn cpu_time(pid: i32) -> Duration {
    let threads = read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let time = |thread: std::fs::DirEntry| read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok();
    Duration::from_nanos(threads.filter_map(time).sum())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::fd::AsRawFd;
    use std::process::{Command, Stdio};

    use nix::sys::signal::{Signal, kill};

    use super::*;

    /// Takes a lock and prints its descriptor. After SIGUSR1 it locks one byte after the other in a tight loop. It releases each byte only
    /// when it has the next, so a poll finds a change wherever it interrupts the loop.
    const LOCKS: &str = r#"
use Fcntl; $| = 1; my $busy = 0; $SIG{USR1} = sub { $busy = 1 };
open(my $file, '+>', $ARGV[0]) or die;
my $lock = sub { fcntl($file, F_SETLK, pack('s s x4 q q i x4', $_[0], 0, $_[1], 1, 0)) or die };
$lock->(F_WRLCK, 0); print fileno($file), "\n";
my $byte = 1;
while (1) { if ($busy) { $lock->(F_WRLCK, $byte + 1); $lock->(F_UNLCK, $byte++) } }
"#;

    #[test]
    fn frequent_locking_prevents_a_move_but_a_held_lock_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jobs.db");
        let mut program = Command::new("perl").args(["-e", LOCKS]).arg(&path).stdout(Stdio::piped()).spawn().unwrap();
        let mut fd = String::new();
        BufReader::new(program.stdout.take().unwrap()).read_line(&mut fd).unwrap();
        let pid = program.id().cast_signed();
        let files = ServedFiles { locked: vec![Descriptor { pid, fd: fd.trim().parse().unwrap() }], direct: Vec::new() };
        let quiet = files.reason_to_stay(1e-3);
        kill(nix::unistd::Pid::from_raw(pid), Signal::SIGUSR1).unwrap();
        let often = files.reason_to_stay(1e-3);
        program.kill().unwrap();
        program.wait().unwrap();
        assert_eq!(quiet, None);
        assert!(often.unwrap().contains(path.to_str().unwrap()));
    }

    #[test]
    fn only_a_wait_for_something_of_home_is_an_imminent_recall() {
        let found = ["70 0x1 0x2 0x3 0x0 0x0 0x0 0x7ffe 0x7f00", "202 0x1 0x80", "running", "-1 0x7ffe 0x7f00"].map(call_for_home);
        assert_eq!(found, [Some("msgrcv(2)".to_owned()), None, None, None]);
    }

    #[test]
    fn frequent_uncached_reads_prevent_a_move() {
        let file = std::fs::File::open("/proc/self/stat").unwrap();
        let end = Descriptor { pid: std::process::id() as i32, fd: file.as_raw_fd() };
        let files = ServedFiles { locked: Vec::new(), direct: vec![end] };
        // The sampling itself makes enough reads.
        assert!(files.reason_to_stay(1.0).unwrap().contains("only through this one"));
        assert_eq!(files.reason_to_stay(0.0), None);
    }
}
