//! The position of a shared output includes what others have written, and its writes arrive before later messages.

use std::fs;
use std::io::{BufRead, BufReader, Write};

use crate::bed::{Bed, eventually};
use crate::processes;

/// A parent and its child share a log. For each line of input both write to it, and the parent prints the position that each then sees.
/// Then they take turns, which they pass by pipe.
const SHARES: &str = r#"
import os, sys
log = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | getattr(os, sys.argv[2]))
(wait, begin), (hear, tell) = os.pipe(), os.pipe()
if (child := os.fork()) == 0:
    for fd in (0, 1, begin, hear): os.close(fd)
    os.write(tell, b".")
    while os.read(wait, 1):
        os.write(log, b"guest\n")
        os.write(tell, b"%d" % os.lseek(log, 0, os.SEEK_CUR))
        for _ in range(100): os.read(wait, 1), os.write(log, b"g"), os.write(tell, b".")
    os._exit(0)
os.close(wait), os.close(tell), os.read(hear, 1)
print(child, flush=True)
for line in sys.stdin:
    os.write(log, b"home\n"), os.write(begin, b".")
    positions = int(os.read(hear, 99)), os.lseek(log, 0, os.SEEK_CUR)
    for _ in range(100): os.write(begin, b"."), os.read(hear, 1), os.write(log, b"h")
    print(*positions, flush=True)
"#;

#[test]
fn lab_the_position_of_a_shared_output_is_that_at_home() {
    let round = format!("home\nguest\n{}", "gh".repeat(100));
    let Some(bed) = Bed::borrow("position") else { return };
    for flag in ["O_TRUNC", "O_APPEND"] {
        let (path, (stdin, mut orders), (answers, stdout)) = (bed.file(flag), std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let words = vec!["python3".into(), "-c".into(), SHARES.into(), path.clone().into(), flag.into()];
        let _parent = bed.start(bed.program(flag, words).stdin(stdin).stdout(stdout));
        let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
        let (child, mut bytes) = (answers.next().unwrap().parse().unwrap(), "home\nguest\n".len());
        for target in ["node2", "home"] {
            bed.must_move(child, target);
            for _ in 0..3 {
                writeln!(orders).unwrap();
                assert_eq!(answers.next().unwrap(), format!("{bytes} {bytes}"), "on {target} with {flag}");
                bytes += round.len();
            }
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), round.repeat(6));
    }
}

/// A child writes to a shared log and then creates a marker; then it writes to a file and announces that in the log. Its parent polls, and
/// prints how often it found each announced write missing.
const ANNOUNCES: &str = r#"
import os, sys
os.chdir(sys.argv[1])
log, (wait, begin), ROUNDS = os.open("log", os.O_WRONLY | os.O_CREAT), os.pipe(), range(1, 41)
if (child := os.fork()) == 0:
    print(os.getpid(), flush=True)
    for n in ROUNDS:
        os.read(wait, 1), os.write(log, bytes(999_999)), os.mkdir(f"done{n}")
        data = os.open("data", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.read(wait, 1), os.write(data, b"."), os.write(log, b".")
    os._exit(0)
os.close(wait), sys.stdin.readline()
late_logs = late_files = 0
for n in ROUNDS:
    os.write(begin, b".")
    while not os.path.exists(f"done{n}"): pass
    late_logs += os.path.getsize("log") < n * 10**6 - 1
    os.write(begin, b".")
    while os.path.getsize("log") < n * 10**6: pass
    late_files += os.path.getsize("data") < n
print(late_logs, late_files)
"#;

/// Runs a script with the path of `file`, moves the process that it names, and compares its next line.
fn assert_prints(name: &str, script: &str, file: &str, expected: &str) {
    let Some(bed) = Bed::borrow(name) else { return };
    bed.throttle();
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = vec!["python3".into(), "-c".into(), script.into(), bed.file(file).into()];
    let _parent = bed.start(bed.program(name, words).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    bed.must_move(answers.next().unwrap().parse().unwrap(), "node2");
    writeln!(orders).unwrap();
    assert_eq!(answers.next().unwrap(), expected);
}

#[test]
fn lab_shared_outputs_and_served_files_announce_each_other() {
    assert_prints("announce", ANNOUNCES, "", "0 0");
}

/// A child writes to a shared log, and prints how often it then missed that write at the log's name.
const REREADS: &str = r#"
import os, sys
log, name = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT, 0o644), sys.argv[1]
if os.fork():
    sys.exit(os.wait()[1])
print(os.getpid(), flush=True), sys.stdin.readline()
reader = os.open(name, os.O_RDONLY)
sizes = [lambda: os.path.getsize(name), lambda: len(open(name).read()), lambda: len(os.pread(reader, 999, 0))]
print(sum(os.write(log, b".") and size() != written for written, size in enumerate(sizes * 50, 1)))
"#;

#[test]
fn lab_a_guest_reads_its_own_output_by_name() {
    assert_prints("reread", REREADS, "log", "0");
}

/// A child appends to a shared file through `/dev/fd`, and then writes at the shared position.
const APPENDS: &str = r#"
import os, sys
os.pwrite(log := os.open(sys.argv[1], os.O_RDWR | os.O_CREAT), b"0123", 0)
if os.fork():
    os.wait(), sys.exit(print(open(sys.argv[1]).read()))
print(os.getpid(), flush=True), sys.stdin.readline()
os.write(os.open(f"/dev/fd/{log}", os.O_WRONLY | os.O_APPEND), b"A"), os.write(log, b"B")
"#;

#[test]
fn lab_an_append_through_dev_fd_leaves_the_shared_position() {
    assert_prints("devfd", APPENDS, "log", "B123A");
}

#[test]
fn lab_the_agent_of_an_idle_guest_with_a_shared_output_sleeps() {
    let Some(bed) = Bed::boot_with("idleinit", 2, false, &[crate::bed::NO_REBUILD]) else { return };
    let ((stdin, _orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = vec!["python3".into(), "-c".into(), REREADS.into(), bed.file("log").into()];
    let _parent = bed.start(bed.program("idle", words).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    let pid = answers.next().unwrap().parse().unwrap();
    for node in ["node2", "node1"] {
        bed.must_move(pid, node);
        eventually("the agent sleeps", || {
            let mut inits = bed.bodies("idle").into_iter().filter_map(processes::init_of);
            let agent = inits.find(|pid| processes::name(*pid).as_deref() == Some("mosix-agent")).ok_or("there is none")?;
            let sample = |_| {
                std::thread::sleep(std::time::Duration::from_millis(5));
                processes::state(agent)
            };
            let states: String = (0..20).filter_map(sample).collect();
            if states == "S".repeat(20) { Ok(()) } else { Err(states) }
        });
    }
}
