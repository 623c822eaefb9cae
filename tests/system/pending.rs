//! Signals that a process has not taken when it moves.

use std::fs;

use crate::bed::{self, Bed, eventually};
use crate::steps::{self, FailPoint, Route};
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

/// Has no handlers until `go` exists in its directory. Then it reports both signals there.
const LATE_HANDLERS: &str = "
import os, signal, sys, threading, time
os.chdir(sys.argv[1]), signal.signal(signal.SIGHUP, signal.SIG_IGN)
threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
os.mkdir('ready')
while not os.path.exists('go'): time.sleep(0.01)
assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
for number in signal.SIGTERM, signal.SIGHUP: signal.signal(number, lambda number, _: os.mkdir(str(number)))
os.mkdir('handles')
while not (os.path.exists('1') and os.path.exists('15')): time.sleep(0.01)
";

/// Holds the first move of [`LATE_HANDLERS`] at `point` for `fault`. That gets a function which signals the process once it has its handlers.
fn with_late_handlers(name: &str, point: FailPoint, fault: impl FnOnce(&Bed, &dyn Fn()), is_moved: bool) {
    let Some(python) = python() else { return println!("skipped: no python3") };
    // Home neither serves files nor renews the lease while it is held.
    let lease = if is_moved { "timing.lease_ms=60000" } else { "timing.lease_ms=4000" };
    let Some(bed) = steps::are_enabled().then(|| Bed::boot_shared_with(name, 2, &[lease])).flatten() else { return };
    let dir = bed.file("late");
    fs::create_dir(&dir).unwrap();
    let mut child = bed.start(bed.program("late", vec![python.into(), "-c".into(), LATE_HANDLERS.into(), dir.clone().into()]));
    let await_file = |name| eventually(name, || fs::metadata(dir.join(name)).map_err(|error| error.to_string()));
    let signal = || {
        fs::write(dir.join("go"), "").unwrap();
        await_file("handles");
        ["TERM", "HUP"].into_iter().for_each(|signal| bed.signal(child.pid(), signal));
    };
    await_file("ready");
    let (moved, ()) = Route::AWAY.move_with(&bed, child.pid(), point, || fault(&bed, &signal));
    assert_eq!(moved.is_ok(), is_moved, "{moved:?}");
    if !is_moved {
        signal();
    }
    assert!(bed::status(&mut child).success());
    bed.assert_nothing_left();
}

#[test]
fn lab_a_handler_of_the_copy_counts_before_the_original_is_a_stub() {
    with_late_handlers("handlers", FailPoint::Done, |_, signal| signal(), true);
}

#[test]
fn lab_an_original_that_resumes_after_the_commit_has_its_signal_mask() {
    let outlast_lease = |bed: &Bed, _: &dyn Fn()| {
        eventually("the destination drops its copy", || bed.freezers(1).pop().map_or(Ok(()), Err));
    };
    with_late_handlers("masks", FailPoint::Committed, outlast_lease, false);
}
