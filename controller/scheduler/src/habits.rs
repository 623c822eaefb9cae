//! How often a process uses files that home would have to serve while it is away: looked at for a moment before it leaves.
//!
//! Elsewhere each lock that it takes or releases is a question to its home, and each read and write, too, if the file cannot be cached. Whoever has a lock and keeps it, or
//! seldom uses such a file, may go.

use std::collections::BTreeMap;
use std::fs::{read_dir, read_link, read_to_string};
use std::time::{Duration, Instant};

use mosix_engine::eligible::{ChannelKind, Descriptor, Plan};

/// Between two looks.
const STEP: Duration = Duration::from_millis(2);
/// It is looked at until it has run for so long ...
const ENOUGH: Duration = Duration::from_millis(30);
/// ... between so many looks: on a busy machine they are far apart ...
const ENOUGH_CHANCES: u32 = 20;
/// ... but no longer than this.
const LONGEST: Duration = Duration::from_millis(500);
/// It stays if answers would add this part to the time that it computes.
const MOST_WAITS: f64 = 0.25;
/// Who has another lock at so many of the looks between which it ran, and at two of them at least, takes them much more often than can be seen.
const TOO_OFTEN: f64 = 0.15;

/// Files that home would serve.
#[derive(Debug, Default)]
pub(crate) struct Files {
    locked: Vec<Descriptor>,
    /// Without a cache.
    direct: Vec<Descriptor>,
}

impl Files {
    /// `None` if there are none.
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let mut files = Self::default();
        for channel in &plan.channels {
            if let (ChannelKind::Served { stream: false, locks, cached, write_behind, .. }, Some(end)) =
                (&channel.kind, channel.fds.first())
            {
                files.locked.extend(locks.then_some(*end));
                // Nothing waits for an output that is merely written.
                files.direct.extend((!cached && !write_behind).then_some(*end));
            }
        }
        (!files.locked.is_empty() || !files.direct.is_empty()).then_some(files)
    }

    /// Why the process is better off at home. Takes up to half a second; an answer of home takes `trip_s`.
    pub(crate) fn look(&self, trip_s: f64) -> Option<String> {
        let first = self.locked.iter().chain(&self.direct).next()?;
        let (began, ran_before, calls_before) = (Instant::now(), ran(first.pid), calls(first.pid));
        let (mut locks, mut changes) = (BTreeMap::new(), BTreeMap::<Descriptor, u32>::new());
        let (mut ran_for, mut chances) = (Duration::ZERO, 0_u32);
        while (ran_for < ENOUGH || chances < ENOUGH_CHANCES) && began.elapsed() < LONGEST {
            for file in &self.locked {
                let now = locks_of(*file);
                if locks.insert(*file, now.clone()).is_some_and(|before| before != now) {
                    *changes.entry(*file).or_default() += 1;
                }
            }
            std::thread::sleep(STEP);
            let ran_now = ran(first.pid).saturating_sub(ran_before);
            chances += u32::from(ran_now > ran_for);
            ran_for = ran_now;
        }
        let ran_s = ran_for.max(STEP).as_secs_f64();
        let (file, count) = changes.into_iter().max_by_key(|(_, count)| *count).unwrap_or((*first, 0));
        let is_often = count > 1 && f64::from(count) >= TOO_OFTEN * f64::from(chances);
        if count > 0 && (is_often || f64::from(count) / ran_s * trip_s >= MOST_WAITS) {
            return Some(format!(
                "it takes and releases locks on {} all the time, and elsewhere each of them would be a question to this node",
                name(file)
            ));
        }
        let calls = calls(first.pid).saturating_sub(calls_before);
        let direct = self.direct.first().filter(|_| calls as f64 / ran_s * trip_s >= MOST_WAITS)?;
        Some(format!("it reads and writes often, and elsewhere it could use {} only by way of this node", name(*direct)))
    }
}

fn name(file: Descriptor) -> String {
    let link = read_link(format!("/proc/{}/fd/{}", file.pid, file.fd));
    link.map_or_else(|_| format!("descriptor {}", file.fd), |path| path.display().to_string())
}

/// As the kernel lists them.
fn locks_of(file: Descriptor) -> String {
    let info = read_to_string(format!("/proc/{}/fdinfo/{}", file.pid, file.fd)).unwrap_or_default();
    info.lines().filter(|line| line.starts_with("lock:")).collect()
}

/// CPU time of all threads.
fn ran(pid: i32) -> Duration {
    let threads = read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let time = |thread: std::fs::DirEntry| read_to_string(thread.path().join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok();
    Duration::from_nanos(threads.filter_map(time).sum())
}

/// Reads and writes so far.
fn calls(pid: i32) -> u64 {
    let io = read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    io.lines().filter_map(|line| line.strip_prefix("syscr:").or_else(|| line.strip_prefix("syscw:"))?.trim().parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::os::fd::AsRawFd;
    use std::process::{Command, Stdio};

    use nix::sys::signal::{Signal, kill};

    use super::*;

    /// Has a lock, and after a signal takes and releases another without a pause. Says which descriptor it is.
    const LOCKS: &str = r#"
use Fcntl; $| = 1; my $busy = 0; $SIG{USR1} = sub { $busy = 1 };
open(my $file, '+>', $ARGV[0]) or die;
my $lock = sub { fcntl($file, F_SETLK, pack('s s x4 q q i x4', $_[0], 0, $_[1], 1, 0)) or die };
$lock->(F_WRLCK, 0); print fileno($file), "\n";
while (1) { if ($busy) { $lock->(F_WRLCK, 1); $lock->(F_UNLCK, 1) } }
"#;

    #[test]
    fn who_takes_locks_all_the_time_stays_and_who_has_one_may_go() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jobs.db");
        let mut program = Command::new("perl").args(["-e", LOCKS]).arg(&path).stdout(Stdio::piped()).spawn().unwrap();
        let mut fd = String::new();
        BufReader::new(program.stdout.take().unwrap()).read_line(&mut fd).unwrap();
        let pid = program.id().cast_signed();
        let files = Files { locked: vec![Descriptor { pid, fd: fd.trim().parse().unwrap() }], direct: Vec::new() };
        let quiet = files.look(1e-3);
        kill(nix::unistd::Pid::from_raw(pid), Signal::SIGUSR1).unwrap();
        let often = files.look(1e-3);
        program.kill().unwrap();
        program.wait().unwrap();
        assert_eq!(quiet, None);
        assert!(often.unwrap().contains(path.to_str().unwrap()));
    }

    #[test]
    fn who_reads_a_file_that_cannot_be_cached_stays() {
        let file = std::fs::File::open("/proc/self/stat").unwrap();
        let end = Descriptor { pid: std::process::id() as i32, fd: file.as_raw_fd() };
        let files = Files { locked: Vec::new(), direct: vec![end] };
        // The look itself reads that often.
        assert!(files.look(1.0).unwrap().contains("only by way of this node"));
        assert_eq!(files.look(0.0), None);
    }
}
