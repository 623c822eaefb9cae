//! A process survives the death of the one that visits it.

use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use mosix_sys::{Threads, VisitError, sys, visit};

/// Set to a PID, it makes the test the tracer of that process.
const TRACEE: &str = "MOSIX_TEST_TRACEE";
const TEST: &str = "killed_tracer::a_process_continues_if_its_tracer_is_killed";
const ROUNDS: u64 = 40;

/// Makes calls until it is killed, at any step of one.
fn trace(pid: i32) {
    let error = visit(pid, Threads::All, Duration::from_secs(100), |stopped| -> Result<(), VisitError> {
        std::io::stderr().write_all(b"\n").unwrap();
        loop {
            assert_eq!(stopped.call(libc::SYS_getpid, &[1, 2, 3, 4, 5, 6])?.unwrap(), pid as u64);
        }
    });
    panic!("{error:?}");
}

#[test]
fn a_process_continues_if_its_tracer_is_killed() {
    if let Ok(pid) = std::env::var(TRACEE) {
        return trace(pid.parse().unwrap());
    }
    let directory = tempfile::tempdir().unwrap();
    let (source, program) = (concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sys/killed_tracer.c"), directory.path().join("tracee"));
    for (linking, activity) in [("-pie", "read"), ("-pie", "spin"), ("-static", "read")] {
        assert!(Command::new("cc").args([linking, source, "-o"]).arg(&program).status().unwrap().success());
        let mut tracee = Command::new(&program).arg(activity).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        tracee.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        for round in 0..ROUNDS {
            let mut tracer = Command::new(std::env::current_exe().unwrap());
            tracer.args(["--exact", TEST]).env(TRACEE, tracee.id().to_string()).stdout(Stdio::null()).stderr(Stdio::piped());
            let mut tracer = tracer.spawn().unwrap();
            let started = tracer.stderr.as_mut().unwrap().read_exact(&mut [0]);
            std::thread::sleep(Duration::from_micros(round * 10));
            tracer.kill().unwrap();
            assert_eq!((tracer.wait().unwrap().signal(), started.is_ok()), (Some(libc::SIGKILL), true), "{:?}", tracee.try_wait());
        }
        sys::kill(tracee.id() as i32, libc::SIGUSR1).unwrap();
        // A process that spins may have exited.
        let _ = tracee.stdin.take().unwrap().write_all(b"\n");
        assert_eq!(tracee.wait().unwrap().code(), Some(0), "{linking} {activity}");
    }
}
