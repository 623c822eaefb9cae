//! The thunks in a real process, which stands for the original and for its copy.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use super::table::{CHILDREN, PROCESS};
use super::usage::Times;
use super::*;

/// For each line of input, prints its clocks in hundreds of seconds; after `fork`, those of a new child.
const CLOCKS: &str = r#"
import ctypes, errno, os, resource, sys, threading, time
libc = ctypes.CDLL(None, use_errno=True)
def clocks():
    own, children, thread = map(resource.getrusage, [resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN, resource.RUSAGE_THREAD])
    clock = ctypes.c_int()
    libc.clock_getcpuclockid(os.getpid(), ctypes.byref(clock))
    assert libc.getrusage(77, None) == -1 and ctypes.get_errno() == errno.EINVAL
    assert libc.clock_gettime(2, None) == -1 and ctypes.get_errno() == errno.EFAULT
    assert abs(time.clock_gettime(time.CLOCK_REALTIME) - libc.time(None)) < 60
    return [
        time.process_time(), libc.clock() / 1e6, time.clock_gettime(clock.value), *own[:2], *children[:2], *os.times()[:4],
        time.thread_time(), time.clock_gettime(time.pthread_getcpuclockid(threading.get_ident())), *thread[:2],
    ]
def tell():
    print(*(int(clock // 100) for clock in clocks()), round((os.times().elapsed - time.monotonic() - lead) / 100), flush=True)
lead = os.times().elapsed - time.monotonic()
for line in sys.stdin:
    if line != "fork\n":
        tell()
    elif os.fork() == 0:
        tell()
        os._exit(0)
"#;

struct Subject {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Subject {
    fn start() -> Self {
        let mut child = Command::new("/usr/bin/python3").args(["-c", CLOCKS]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }

    /// In hundreds of seconds.
    fn ask(&mut self, order: &str) -> String {
        writeln!(self.child.stdin.as_ref().unwrap(), "{order}").unwrap();
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line.trim().to_owned()
    }

    /// What a source would store if the process had used hundreds of seconds more, a different number for each clock.
    fn carried(&self) -> Carried {
        let dir = tempfile::tempdir().unwrap();
        CpuClocks::among(&[self.pid()]).store(dir.path()).unwrap();
        let mut all = Carried::load(dir.path()).unwrap();
        let mut carried = all.remove(&self.pid()).unwrap();
        for (key, times) in &mut carried.usage.accounts {
            let first = [(PROCESS, 1), (CHILDREN, 4)].iter().find(|(bit, _)| *key & bit != 0).map_or(7, |(_, first)| *first);
            // With a fraction that carries into the seconds.
            let [total_ns, user_ns, system_ns] = [0, 1, 2].map(|step| (first + step) * 100_000_000_000 + 999_999_000);
            *times = times.combine(Times { total_ns, user_ns, system_ns }, u64::saturating_add);
        }
        carried.usage.epoch_ticks += 10_000;
        carried
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn every_cpu_clock_has_its_credit_and_a_forked_child_has_none() {
    let mut subject = Subject::start();
    assert_eq!(subject.ask(""), "0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0");
    credit(subject.pid(), &subject.carried()).unwrap();
    assert_eq!(subject.ask(""), "1 1 1 2 3 5 6 2 3 5 6 7 7 8 9 1");
    credit(subject.pid(), &subject.carried()).unwrap();
    assert_eq!(subject.ask(""), "2 2 2 4 6 10 12 4 6 10 12 14 14 16 18 2");
    assert_eq!(subject.ask("fork"), "0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 2", "elapsed time is the same for all");
}

#[test]
fn a_library_that_differs_is_left_alone() {
    let mut subject = Subject::start();
    subject.ask("");
    let mut other_code = subject.carried();
    other_code.hooks.functions[2].replaced[1] ^= 1;
    let mut used_area = subject.carried();
    used_area.hooks.area -= 64;
    for carried in [other_code, used_area] {
        assert!(credit(subject.pid(), &carried).unwrap_err().to_string().contains("not as expected"));
    }
    assert_eq!(subject.ask(""), "0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0");
}
