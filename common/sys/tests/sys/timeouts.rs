//! Waits end in time although their threads are stopped again and again.

use std::process::Command;
use std::time::Duration;

use mosix_sys::{Threads, visit};

#[test]
fn no_visit_lets_a_timeout_begin_again() {
    const PAUSE: Duration = Duration::from_millis(50);
    let dir = tempfile::tempdir().unwrap();
    let (program, source) = (dir.path().join("timeouts"), concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sys/timeouts.c"));
    assert!(Command::new("cc").args([source, "-pthread", "-fexceptions", "-o"]).arg(&program).status().unwrap().success());
    // A visitor would take the exit status of its own child.
    let mut shell = Command::new("sh").args(["-c", "\"$0\" 1500 >/dev/null; exit"]).arg(program).spawn().unwrap();
    let (parent, mut visits) = (shell.id().cast_signed(), 0);
    while shell.try_wait().unwrap().is_none() {
        assert!(visits < 200, "the waits do not end");
        std::thread::sleep(PAUSE);
        for pid in mosix_sys::procfs::children(parent, parent).unwrap() {
            let threads = if visits % 3 == 0 { Threads::One } else { Threads::All };
            visits += usize::from(visit(pid, threads, 100 * PAUSE, |stopped| stopped.call(libc::SYS_getpid, &[])).is_ok());
        }
    }
    assert!(shell.wait().unwrap().success() && visits > 0);
}
