//! Signals that a process has not taken when it moves.

use std::fs;

use crate::bed::{self, Bed, eventually};
use crate::trees::python;

/// Takes what was sent while it was blocked, when there is a file, and notes how often.
const TAKER: &str = "
import os, signal, sys, time
queued, plain = signal.SIGRTMIN, signal.SIGUSR1
signal.pthread_sigmask(signal.SIG_BLOCK, [queued, plain])
open(sys.argv[1], 'w').close()
while not os.path.exists(sys.argv[2]): time.sleep(0.05)
count = {queued: 0, plain: 0}
while got := signal.sigtimedwait([queued, plain], 1): count[got.si_signo] += 1
open(sys.argv[3], 'w').write(f'{count[queued]} {count[plain]}')
";

#[test]
fn lab_a_signal_that_waits_during_a_move_comes_once() {
    let Some(python) = python() else { return println!("skipped: no python3") };
    let Some(bed) = Bed::borrow("pending") else { return };
    let files = ["ready", "go", "out"].map(|name| bed.file(name));
    let [ready, go, out] = &files;
    let argv = [python.into(), "-c".into(), TAKER.into()].into_iter().chain(files.iter().map(Into::into)).collect();
    let mut child = bed.start(bed.program("taker", argv));
    eventually("it has blocked them", || if ready.exists() { Ok(()) } else { Err("not yet".into()) });
    for signal in ["RTMIN", "RTMIN", "RTMIN", "USR1"] {
        bed.signal(child.pid(), signal);
    }
    ["node2", "node3", "home"].into_iter().for_each(|target| drop(bed.must_move(child.pid(), target)));
    fs::write(go, "").unwrap();
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(out).unwrap(), "3 1");
}
