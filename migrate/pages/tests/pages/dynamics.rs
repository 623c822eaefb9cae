//! How fast real programs change their memory, from samples.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use mosix_pages::dynamics::{Dynamics, MAX_PAGES, measure};

const MIB: f64 = 1_048_576.0;
/// Looks at a program until one finds what is expected: on a busy machine it may get no CPU in a window.
const LOOKS: u64 = 200;

struct Victim {
    child: Child,
    _input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Victim {
    fn start(words: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pages-victim"));
        let mut child = command.args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (input, output) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        let mut victim = Self { child, _input: input, output };
        victim.line();
        victim
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        line
    }

    fn pid(&self) -> i32 {
        self.child.id() as i32
    }
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn wait_for(victim: &Victim, what: &str, found: impl Fn(&Dynamics) -> bool) {
    let mut last = None;
    for seed in 0..LOOKS {
        let dynamics = measure(victim.pid(), seed).unwrap();
        if found(&dynamics) {
            return;
        }
        last = Some(dynamics);
    }
    panic!("{what}: {last:?}");
}

#[test]
fn memory_at_rest_does_not_change() {
    let mut victim = Victim::start(&["script", "64"]);
    // It has said that it is ready, and may still be on its way to where it waits.
    let waits = || std::fs::read_to_string(format!("/proc/{}/syscall", victim.pid())).unwrap().starts_with("0 0x0 ");
    while !waits() {
        std::thread::yield_now();
    }
    let dynamics = measure(victim.pid(), 1).unwrap();
    assert_eq!((dynamics.dirty_bytes_per_s, dynamics.written_bytes), (0.0, 0.0));
    assert!((60.0..72.0).contains(&(dynamics.memory_bytes / MIB)), "{dynamics:?}");
    assert_eq!(dynamics.sampled, MAX_PAGES);
    // Half of it is given back: of the addresses drawn only half have a page.
    writeln!(victim._input, "drop 0 8192").unwrap();
    victim.line();
    let dynamics = measure(victim.pid(), 2).unwrap();
    assert!((26.0..40.0).contains(&(dynamics.memory_bytes / MIB)), "{dynamics:?}");
}

#[test]
fn a_program_that_writes_everything_has_a_large_working_set() {
    // 32 MiB, again and again, as fast as it can.
    let victim = Victim::start(&["write", "32", "0"]);
    wait_for(&victim, "all of it", |dynamics| dynamics.written_bytes > 0.9 * dynamics.memory_bytes);
}

#[test]
fn a_program_that_writes_a_little_has_its_rate() {
    // 2,560 pages a second of 65,536 at random: 10 MiB/s, and no page twice within a window.
    let victim = Victim::start(&["write", "256", "2560"]);
    let looks: Vec<Dynamics> = (0..20).map(|seed| measure(victim.pid(), seed).unwrap()).collect();
    let mean = |value: fn(&Dynamics) -> f64| looks.iter().map(value).sum::<f64>() / looks.len() as f64;
    // Not the rate itself, which the machine's other work decides; but that it is a small part.
    assert!(mean(|look| look.written_bytes) < 0.05 * 256.0 * MIB, "{looks:?}");
    wait_for(&victim, "some of it", |dynamics| dynamics.written_bytes > 0.0);
}

#[test]
fn small_processes_are_looked_at_as_a_whole() {
    let dynamics = Command::new("sleep").arg("1000").spawn().map(|mut child| {
        std::thread::sleep(std::time::Duration::from_millis(50));
        let dynamics = measure(child.id() as i32, 3);
        child.kill().unwrap();
        child.wait().unwrap();
        dynamics
    });
    let dynamics = dynamics.unwrap().unwrap();
    assert_eq!(dynamics.written_bytes, 0.0);
    assert!(dynamics.sampled > 8 && dynamics.memory_bytes < 2.0 * MIB, "{dynamics:?}");
}
