//! Dumps with real CRIU: the machine's configuration of CRIU does not apply, a dump that fails shortens no write, and a restore loses no signal.
//!
//! Needs root, CRIU and cgroup v2; says `skipped: why` otherwise.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::bed;
use crate::bed::DEADLINE;
use mosix_criu::freezer::{Freezer, Moment, dump_and_hold};
use mosix_criu::images::resumed;
use mosix_criu::{Criu, DumpOptions, DumpRequest, Reply, RestoreOptions, RestoreRequest, Stage};
use mosix_sys::sys::{self, End, Stop};

#[test]
fn configuration_files_are_not_read() {
    let Some(criu) = bed::patched() else { return };
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".criu")).unwrap();
    fs::write(home.path().join(".criu/default.conf"), "no-such-option\n").unwrap();
    let program = home.path().join("criu");
    fs::write(&program, format!("#!/bin/sh\nHOME={} exec {} \"$@\"\n", home.path().display(), criu.path().display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    assert!(!Command::new(&program).arg("check").output().unwrap().status.success(), "CRIU does not read this file anyway");
    let criu = Criu::at(program);
    criu.version().unwrap();
    criu.check().unwrap();
    // A worker gets as far as the veto.
    expect_whole_write(&criu, "", |moment| moment == Moment::Stopped, "vetoed");
}

fn cgroup_root() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let root = mounts.lines().find_map(|line| line.strip_prefix("cgroup2 ")?.split(' ').next());
    if root.is_none() {
        println!("skipped: no cgroup v2");
    }
    root.map(PathBuf::from)
}

/// Dumps a process that waits in a long write, expects an error with `words`, and then the whole write.
fn expect_whole_write(criu: &Criu, prelude: &str, veto: fn(Moment) -> bool, words: &str) {
    let Some(root) = cgroup_root() else { return };
    let program = format!("{prelude} exit(syswrite(STDOUT, 'x' x 1000000) == 1000000 ? 0 : 1)");
    let mut command = Command::new("setsid");
    let child = command.args(["perl", "-e", &program]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let pid = child.id().cast_signed();
    while !mosix_sys::procfs::text(pid, "syscall").unwrap().starts_with("1 0x1 ") {
        std::thread::sleep(Duration::from_millis(1));
    }
    mosix_sys::partial::make_room(pid).unwrap();
    let (images, freezer) = (tempfile::tempdir().unwrap(), Freezer::create(root.join(format!("mosix-test-{pid}"))).unwrap());
    freezer.enter(pid).unwrap();
    let request = DumpRequest { pid, images_dir: images.path(), external: &[], shell_job: false };
    let mut beside = |moment| if veto(moment) { Err("vetoed".to_owned()) } else { Ok(()) };
    let dumped = dump_and_hold(criu, &request, &DumpOptions::default(), &freezer, &[], DEADLINE, &mut beside);
    freezer.thaw().unwrap();
    let output = child.wait_with_output().unwrap();
    freezer.remove();
    assert!(dumped.as_ref().is_err_and(|error| error.to_string().contains(words)), "{dumped:?}");
    assert_eq!((output.status.code(), output.stdout.len()), (Some(0), 1_000_000));
}

#[test]
fn a_veto_shortens_no_write() {
    let Some(criu) = bed::patched() else { return };
    expect_whole_write(&criu, "", |moment| moment == Moment::Stopped, "vetoed");
    expect_whole_write(&criu, "", |moment| matches!(moment, Moment::Held { .. }), "vetoed");
}

#[test]
fn a_failure_of_criu_shortens_no_write() {
    let Some(criu) = bed::patched() else { return };
    // CRIU cannot dump a userfaultfd.
    expect_whole_write(&criu, "syscall(323, 1) > 0 or die;", |_| false, "CRIU could not dump");
}

#[test]
fn a_signal_during_the_restore_ends_the_call_that_is_repeated() {
    let Some(criu) = bed::patched() else { return };
    // pause(2) is 34. The alarm ends a process that waits on.
    let mut command = Command::new("setsid");
    command.args(["perl", "-e", "$SIG{USR1} = sub {}; alarm 60; syscall(34); exit 7"]);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let (pid, images) = (child.id().cast_signed(), tempfile::tempdir().unwrap());
    while !mosix_sys::procfs::text(pid, "syscall").unwrap().starts_with("34 ") {
        std::thread::sleep(Duration::from_millis(1));
    }
    let request = DumpRequest { pid, images_dir: images.path(), external: &[], shell_job: false };
    criu.dump(&request, &DumpOptions::default(), DEADLINE, &mut |_| Reply::Continue).unwrap();
    child.kill().and_then(|()| child.wait()).unwrap();
    let request = RestoreRequest { images_dir: images.path(), inherit: &[], terminal: None, shell_job: false };
    let mut signal = |stage| {
        if stage == Stage::PostRestore {
            resumed::interrupt_calls(images.path()).unwrap();
            sys::kill(pid, libc::SIGUSR1).unwrap();
        }
        Reply::Continue
    };
    criu.restore(&request, &RestoreOptions::default(), DEADLINE, &mut signal).unwrap();
    assert_eq!(sys::wait(pid, true).unwrap(), Some((pid, Stop::Ended(End::Exited(7)))));
}

/// A tracer that detaches from a stopped process wakes it, and it needs a CPU to stop again. CRIU must not let it run then.
#[test]
fn a_stopped_process_that_waits_for_a_cpu_is_seized() {
    let Some((criu, root)) = bed::patched().and_then(|criu| Some((criu, cgroup_root()?))) else { return };
    let cpu = mosix_sys::Cpus::of(0).unwrap().iter().next().unwrap().to_string();
    let start = |words: &[&str]| {
        let mut command = Command::new("taskset");
        command.args(["-c", &cpu]).args(words).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    };
    let sleeper = start(&["chrt", "--batch", "0", "setsid", "sleep", "1000"]);
    let pid = sleeper.id().cast_signed();
    while mosix_sys::procfs::text(pid, "comm").unwrap() != "sleep\n" {
        std::thread::sleep(Duration::from_millis(1));
    }
    let (images, freezer) = (tempfile::tempdir().unwrap(), Freezer::create(root.join(format!("mosix-test-{pid}"))).unwrap());
    freezer.enter(pid).unwrap();
    sys::kill(pid, libc::SIGSTOP).unwrap();
    let rival = start(&["timeout", "--foreground", "60", "yes"]);
    let request = DumpRequest { pid, images_dir: images.path(), external: &[], shell_job: false };
    let mut veto = |moment| if moment == Moment::Stopped { Err("vetoed".to_owned()) } else { Ok(()) };
    let mut dump = |_| dump_and_hold(&criu, &request, &DumpOptions::default(), &freezer, &[], DEADLINE, &mut veto).unwrap_err().to_string();
    let failure = (0..10).map(&mut dump).find(|error| !error.contains("vetoed"));
    for (mut child, signal) in [(rival, libc::SIGTERM), (sleeper, libc::SIGKILL)] {
        sys::kill(child.id().cast_signed(), signal).and_then(|()| child.wait()).unwrap();
    }
    freezer.remove();
    assert_eq!(failure, None);
}
