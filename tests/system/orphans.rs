//! A guest's first process exits: its orphans can still be evicted and recalled.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};

use mosix_api::control::Stance;

use crate::bed::{Bed, eventually, status};
use crate::forks::at_home;
use crate::home_trees::separate;
use crate::scenario::Scenario;
use crate::way_home::Program;

/// Locks a file, and prints its PID, process group, session and whether it has a controlling terminal. After SIGUSR1 it creates a FIFO, which needs home, and prints them again.
const WORKER: &str = r#"
import fcntl, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
has_terminal = lambda: open("/proc/self/stat").read().split()[6] != "0"
show = lambda: os.write(1, b"%d %d %d %d\n" % (os.getpid(), os.getpgrp(), os.getsid(0), has_terminal()))
if sys.argv[1] == "locks":
    lock = open(f"lock{os.getpid()}", "w")
    fcntl.flock(lock, fcntl.LOCK_EX)
show()
signal.sigwait([signal.SIGUSR1])
os.mkfifo(f"fifo{os.getpid()}")
os.unlink(f"fifo{os.getpid()}")
assert os.getppid() == 1
show()
"#;

/// Runs its arguments in the foreground of a new terminal, whose session it leads until its input ends, and copies the terminal's output.
const LOGIN: &str = r#"
import os, pty, subprocess, sys
orders = os.dup(0)
pid, master = pty.fork()
if pid:
    os.dup2(master, 0)
    os.execlp("cat", "cat")
subprocess.run(sys.argv[1:], stdin=orders)
os.read(orders, 1)
"#;

/// Scripts that leave orphans behind, and how many.
const LAUNCHERS: [(&str, usize); 5] = [
    ("$work & $work &", 2),
    ("$leader $work &", 1),
    ("setsid -f $work", 1),
    ("setsid -f sh -c \"$work &\"", 1),
    ("setsid -f sh -c \"($work &); exec $work\"; setsid -f sh -c \"$work &\"; $leader $work &", 4),
];

/// Runs each launcher on node2 as the arguments of `wrapper`, and `meanwhile` when only its orphans are left.
fn with_orphans(bed: &Bed, wrapper: &[&str], mode: &str, meanwhile: impl Fn(&[i32])) {
    separate(bed);
    for (launcher, count) in LAUNCHERS {
        let ((stdin, mut start), (output, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let variables = format!("work='/usr/bin/python3 worker.py {mode}' leader='perl -e setpgrp;exec@ARGV'");
        let script = format!("cd /srv/job; echo '{WORKER}' >worker.py; {variables}; echo $$; read -r; {launcher}");
        let words = wrapper.iter().copied().chain(["bash", "-c", &script]).map(Into::into).collect();
        let mut child = bed.start(bed.program("orphans", words).stdin(stdin).stdout(stdout));
        let mut lines = BufReader::new(output).lines().map(Result::unwrap);
        let root: i32 = lines.next().unwrap().parse().unwrap();
        bed.must_move(root, "node2");
        writeln!(start).unwrap();
        let before: BTreeSet<String> = lines.by_ref().take(count).collect();
        await_state(bed, root, |state| state.is_empty() || state == "Z");
        if !before.iter().all(|line| line.starts_with(|first: char| first.is_ascii_digit())) {
            // The rest of the message may never end.
            std::thread::spawn(move || lines.for_each(|line| println!("{line}")));
            std::thread::sleep(std::time::Duration::from_secs(1));
            panic!("the workers of `{launcher}` wrote {before:?}");
        }
        let pids: Vec<i32> = before.iter().map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect();
        meanwhile(&pids);
        pids.iter().for_each(|pid| bed.signal(*pid, "USR1"));
        let after: BTreeSet<String> = lines.by_ref().take(count).collect();
        assert_eq!((after.len(), after), (count, before), "{launcher}");
        drop(start);
        status(&mut child);
    }
    bed.assert_nothing_left();
}

fn await_state(bed: &Bed, pid: i32, is_wanted: impl Fn(&str) -> bool) {
    eventually("its state changes", || {
        let state = at_home(bed, &format!("ps -o state= -p {pid}")).1;
        if is_wanted(state.trim()) { Ok(()) } else { Err(state) }
    });
}

fn evict(bed: &Bed, pids: &[i32]) {
    bed.order(1, Stance::Evict);
    for &pid in pids {
        eventually("it has left", || if bed.place_of(pid) == "node2" { Err(format!("{pid} is on node2")) } else { Ok(()) });
    }
    bed.order(1, Stance::Open);
}

#[test]
fn lab_stopped_orphans_leave_a_node_that_is_evicted() {
    let Some(bed) = Bed::boot("evicted-orphans", 3, false) else { return };
    with_orphans(&bed, &[], "waits", |pids| {
        pids.iter().for_each(|pid| bed.signal(*pid, "STOP"));
        evict(&bed, pids);
        pids.iter().for_each(|pid| bed.signal(*pid, "CONT"));
    });
}

#[test]
fn lab_orphans_keep_their_terminal_and_daemons_gain_none() {
    let Some(bed) = Bed::boot("terminal-orphans", 3, false) else { return };
    with_orphans(&bed, &["python3", "-c", LOGIN], "waits", |pids| evict(&bed, pids));
}

#[test]
fn lab_orphans_of_any_session_are_recalled_with_their_locks() {
    let Some(bed) = Bed::borrow("locking-orphans") else { return };
    with_orphans(&bed, &[], "locks", |pids| pids.iter().for_each(|pid| assert_eq!(bed.place_of(*pid), "node2")));
}

/// A leader starts a worker through a parent, and exits on request. The worker then waits for it to leave `/proc`.
const WATCHER: &str = r#"
if os.fork(): os.wait(), step("reaped"), os._exit(0)
LEAD()
leader = os.getpid()
if os.fork(): step(f"exit{leader}"), os._exit(0)
if os.fork(): PARENT_LIVES and os.wait(), os._exit(0)
os.write(1, b"%d %d\nstarted\n" % (leader, os.getpid()))
for name in "first", "second":
    step(f"{name}{leader}")
    while os.path.exists(f"/proc/{leader}"): time.sleep(0.01)
step("done")
"#;

#[test]
fn lab_a_leader_that_has_exited_is_not_in_proc() {
    let Some(bed) = Bed::borrow("dead-leaders") else { return };
    let job = separate(&bed);
    for (lead, parent_lives) in [("setsid", 0), ("setsid", 1), ("setpgrp", 0), ("setpgrp", 1)] {
        let code = format!("LEAD, PARENT_LIVES = os.{lead}, {parent_lives}{WATCHER}");
        let program = Program::start(&bed, &format!("{lead}{parent_lives}"), &code);
        program.reaches("started");
        let pids: Vec<i32> = program.said().split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [leader, worker] = pids[..] else { panic!("{pids:?}") };
        let allow = |step: &str| std::fs::write(job.join(format!("{step}{leader}")), "").unwrap();
        bed.must_move(worker, "node2");
        ["exit", "first"].into_iter().for_each(allow);
        program.reaches(&format!("second{leader}"));
        bed.must_move(worker, "node3");
        allow("second");
        program.reaches("done");
    }
}

/// The first process closes a pipe that it shares with home. Its many descriptors slow the search for other users down. Meanwhile the only other
/// user forks and exits.
const HANDED_ON: &str = r#"
handed_on() {
    exec 5< <(echo kept)
    filed out python3 -c '
import os, time
os.mkdir("ready")
while not os.path.exists("go"): time.sleep(0.01)
reader, writer = os.pipe()
if not os.fork():
    os.read(reader, 1), time.sleep(0.005)
    if not os.fork(): os.read(reader, 1), os.write(1, os.read(5, 100))
    os._exit(0)
many = [os.dup(reader) for _ in range(1000)]
os.write(writer, b"1"), os.close(5), os.wait(), os.write(writer, b"2")'
    await test -e ready
    move $! node2
    touch go
    wait $!
    await test -s out
    [ "$(cat out)" = kept ]
}
"#;

#[test]
fn lab_a_new_orphan_keeps_a_pipe_that_its_relatives_close() {
    let Some(bed) = Bed::borrow("handed-on") else { return };
    Scenario::start(&bed, "pipe", HANDED_ON, &["handed_on"]).finish();
}
