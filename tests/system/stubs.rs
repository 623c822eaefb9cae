//! What home shows of a process that is away; and a home body that cannot become a stub when its copy runs already.

use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use mosix_lab::Exec;
use mosix_stub::stub_image::is_stub;
use nix::sys::signal::Signal;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::bed::{self, Bed, eventually};
use crate::counter::Counter;
use crate::processes;
use crate::steps::{self, FailPoint, Route};

/// Lets a process have no more memory than this (`None`: as much as it wants).
fn limit_memory(pid: i32, bytes: Option<u64>) {
    prlimit(Pid::from_raw(pid), Resource::As, Rlimit { current: bytes, maximum: None }).unwrap();
}

/// A counter that has moved to `node2`, and whose body could not become a stub.
fn moved_without_stub(bed: &Bed, mark: &str) -> (Counter, i32) {
    let counter = Counter::start(bed, mark);
    let body = counter.child.pid_outside().unwrap();
    let (result, ()) = Route::AWAY.move_with(bed, counter.pid(), FailPoint::Committed, || limit_memory(body, Some(4096)));
    result.unwrap();
    counter.assert_goes_on();
    assert!(!is_stub(body));
    (counter, body)
}

#[test]
fn lab_a_body_that_cannot_become_a_stub_at_once_becomes_one_later() {
    if !steps::are_enabled() {
        return;
    }
    let Some(bed) = Bed::borrow("late-stub") else { return };
    let (counter, body) = moved_without_stub(&bed, "late");
    bed.must_stay(counter.pid(), "node3", "cannot become a stub yet");
    limit_memory(body, None);
    bed.must_move_between(counter.pid(), "node3", "cannot become a stub yet");
    counter.assert_one_at(&bed, "node3");
    assert!(is_stub(body));
    counter.finish(&bed);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_body_that_never_becomes_a_stub_ends_with_its_process() {
    if !steps::are_enabled() {
        return;
    }
    let Some(bed) = Bed::borrow("no-stub") else { return };
    let (mut counter, body) = moved_without_stub(&bed, "killed");
    processes::kill(body, Signal::SIGKILL);
    counter.assert_gone(&bed);
    let (counter, _) = moved_without_stub(&bed, "ended");
    assert!(!counter.end(&bed).success());
    bed.assert_nothing_left();
}

/// The kernel cuts names at 15 bytes.
#[test]
fn lab_a_process_with_half_a_letter_at_the_end_of_its_name_moves() {
    let Some(bed) = Bed::borrow("half") else { return };
    let ready = bed.file("ready");
    let script = "$0 = \"\\xc3\\xa9\" x 8; open(my $file, '>', $ARGV[0]); close $file; sleep 1000";
    let mut child = bed.start(bed.program("half", vec!["perl".into(), "-e".into(), script.into(), ready.clone().into()]));
    eventually("it has its name", || if ready.exists() { Ok(()) } else { Err("not yet".into()) });
    for target in ["node2", "node3", "home"] {
        bed.must_move(child.pid(), target);
    }
    bed.signal(child.pid(), "TERM");
    assert_eq!(bed::status(&mut child).signal(), Some(Signal::SIGTERM as i32));
    bed.assert_nothing_left();
}

/// Asks as an ordinary user, as service scripts and monitors do.
const LOOK: &str = r#"
    start-stop-daemon --status --pid "$1" --exec "$2"; echo "start-stop-daemon: $?"
    pidof "$2" | tr ' ' '\n' | grep -x "$1"
    pgrep -x "$(cat /proc/$1/comm)" | grep -x "$1"
    ps -o pid=,ppid=,user=,comm=,args= -p "$1"
    cd "/proc/$1" && readlink exe cwd root && cat comm cmdline environ | tr '\0' '\n'
"#;

#[test]
fn lab_home_shows_the_program_and_not_its_stub() {
    const USER: u32 = 65534;
    let Some(bed) = Bed::borrow("looks") else { return };
    let script = "chdir '/usr/share'; $SIG{USR1} = sub { $0 = 'renamed away' }; sleep 1 while 1";
    let program = bed.program("looks", vec!["perl".into(), "-e".into(), script.into(), "an argument".into()]).run_as(USER, USER);
    let mut child = bed.start(program);
    let (pid, outside) = (child.pid(), child.pid_outside().unwrap());
    let cwd = || std::fs::read_link(format!("/proc/{outside}/cwd")).unwrap_or_default();
    eventually("it is in its folder", || if cwd().ends_with("usr/share") { Ok(()) } else { Err(format!("{:?}", cwd())) });
    let path = std::fs::read_link(format!("/proc/{outside}/exe")).unwrap();
    let look = || {
        let exec = Exec::new(["sh".into(), "-c".into(), LOOK.into(), "sh".into(), pid.to_string().into(), path.clone().into_os_string()]);
        bed.node(0).output(exec.run_as(USER, USER)).unwrap().1
    };
    let before = look();
    assert!(before.contains("start-stop-daemon: 0\n") && before.contains("\n/usr/share\n"), "{before}");
    for target in ["node2", "node3", "home", "node2"] {
        let has_moved = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !has_moved.load(Ordering::SeqCst) {
                    assert_eq!(look(), before, "on the way to {target}");
                }
            });
            let moved = bed.migrate(pid, target);
            has_moved.store(true, Ordering::SeqCst);
            moved.unwrap();
        });
        assert_eq!(look(), before, "at {target}");
    }
    assert!(is_stub(outside));
    bed.signal(pid, "USR1");
    eventually("home shows its new name", || {
        let now = look();
        if now.contains("start-stop-daemon: 0\n") && now.matches("renamed away").count() == 4 { Ok(()) } else { Err(now) }
    });
    bed.signal(pid, "TERM");
    assert_eq!(bed::status(&mut child).signal(), Some(Signal::SIGTERM as i32));
    bed.assert_nothing_left();
}
