//! A guest's first process exits: its orphans can still be evicted and recalled.

use std::io::{BufRead, BufReader, Write};

use mosix_wire::control::Stance;

use crate::bed::{Bed, eventually, status};
use crate::home_trees::separate;

/// Locks a file, and prints its PID, process group and session. After SIGUSR1 it creates a FIFO, which needs home, and prints them again.
const WORKER: &str = r#"
import fcntl, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
show = lambda: os.write(1, b"%d %d %d\n" % (os.getpid(), os.getpgrp(), os.getsid(0)))
if sys.argv[1] == "locks":
    lock = open(f"lock{os.getpid()}", "w")
    fcntl.flock(lock, fcntl.LOCK_EX)
show()
signal.sigwait([signal.SIGUSR1])
os.mkfifo(f"fifo{os.getpid()}")
show()
"#;

/// Scripts that leave orphans behind, and how many.
const LAUNCHERS: [(&str, usize); 4] = [
    ("$work & $work &", 2),
    ("setsid -f $work", 1),
    ("setsid -f sh -c \"$work &\"", 1),
    ("setsid -f sh -c \"($work &); exec $work\"; setsid -f sh -c \"$work &\"; set -m; $work &", 4),
];

/// Runs each launcher on node2, and `meanwhile` when only its orphans are left.
fn with_orphans(bed: &Bed, mode: &str, meanwhile: impl Fn(&[i32])) {
    separate(bed);
    for (launcher, count) in LAUNCHERS {
        let ((stdin, mut start), (output, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let script = format!("cd /srv/job; echo '{WORKER}' >worker.py; work='python3 worker.py {mode}'; echo; read -r; {launcher}");
        let mut root = bed.start(bed.program("orphans", ["bash", "-c", &script].map(Into::into).into()).stdin(stdin).stdout(stdout));
        let mut lines = BufReader::new(output).lines().map(Result::unwrap);
        lines.next();
        eventually("it moves", || bed.migrate(root.pid(), "node2"));
        writeln!(start).unwrap();
        let mut before: Vec<String> = lines.by_ref().take(count).collect();
        assert!(status(&mut root).success());
        let pids: Vec<i32> = before.iter().map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect();
        meanwhile(&pids);
        pids.iter().for_each(|pid| bed.signal(*pid, "USR1"));
        let mut after: Vec<String> = lines.collect();
        before.sort();
        after.sort();
        assert_eq!((after.len(), after), (count, before), "{launcher}");
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_orphans_leave_a_node_that_is_evicted() {
    let Some(bed) = Bed::boot("evicted-orphans", 3, false) else { return };
    with_orphans(&bed, "waits", |pids| {
        bed.order(1, Stance::Evict);
        for &pid in pids {
            eventually("it has left", || if bed.place_of(pid) == "node2" { Err(format!("{pid} is on node2")) } else { Ok(()) });
        }
        bed.order(1, Stance::Open);
    });
}

#[test]
fn lab_orphans_of_any_session_are_recalled_with_their_locks() {
    let Some(bed) = Bed::boot("locking-orphans", 3, false) else { return };
    with_orphans(&bed, "locks", |pids| pids.iter().for_each(|pid| assert_eq!(bed.place_of(*pid), "node2")));
}
