//! Stopped processes move like others, stay stopped, and are woken from home.

use std::fs;
use std::os::unix::process::ExitStatusExt;

use crate::bed::{self, Bed, eventually};
use crate::counter::Counter;
use crate::processes;
use crate::steps::{self, FailPoint, Route};

/// All bodies with the mark are on this node, and so many of them are stopped. Looked at for a while: one that ran on would show.
fn assert_stopped(bed: &Bed, mark: &str, node: &str, stopped: usize) {
    eventually("they are stopped where they are", || {
        let states: Vec<char> = bed.bodies(mark).into_iter().filter_map(processes::state).collect();
        let places = bed.places(mark);
        let right = places.iter().all(|place| place == node) && states.iter().filter(|state| **state == 'T').count() == stopped;
        if right && !places.is_empty() { Ok(()) } else { Err(format!("{states:?} on {places:?}")) }
    });
}

#[test]
fn lab_a_stopped_process_moves_and_is_woken_from_home() {
    let Some(bed) = Bed::borrow("stopped") else { return };
    let counter = Counter::start(&bed, "stopped");
    let (pid, mut here) = (counter.pid(), "node1");
    for (target, node) in [("node2", "node2"), ("node3", "node3"), ("home", "node1")] {
        bed.signal(pid, "STOP");
        assert_stopped(&bed, "stopped", here, 1);
        bed.must_move(pid, target);
        here = node;
        assert_stopped(&bed, "stopped", node, 1);
        // What its home shows: a process that is stopped (as one that is traced, too).
        let state = bed.node(0).output(mosix_lab::Exec::new(["sh", "-c", &format!("cut -d' ' -f3 /proc/{pid}/stat")])).unwrap().1;
        assert!(matches!(state.trim(), "T" | "t"), "home shows {state:?}");
        bed.signal(pid, "CONT");
        counter.assert_one_at(&bed, node);
    }
    bed.signal(pid, "STOP");
    assert_stopped(&bed, "stopped", "node1", 1);
    bed.must_move(pid, "node2");
    bed.signal(pid, "TERM");
    bed.signal(pid, "CONT");
    let mut child = counter.child;
    assert_eq!(bed::status(&mut child).signal(), Some(nix::sys::signal::Signal::SIGTERM as i32));
    bed.assert_nothing_left();
}

#[test]
fn lab_a_tree_moves_with_a_member_that_is_stopped() {
    let Some(bed) = Bed::borrow("stoptree") else { return };
    let file = bed.file("out");
    // The root waits for its child, which stops itself, and is told by its own kernel, wherever that is.
    let script = r#"(kill -STOP $(sh -c 'echo $PPID'); echo woken; exit 3) & echo $! >"$1.pid"; wait $!; echo status $?"#;
    let mut child = bed.start(bed.script("stoptree", &format!("{{ {script}; }} >\"$1\""), &[&file]));
    let member: i32 = eventually("the child tells its pid", || {
        let text = fs::read_to_string(file.with_extension("pid")).map_err(|error| error.to_string())?;
        text.trim().parse().map_err(|_| text)
    });
    assert_stopped(&bed, "stoptree", "node1", 1);
    for (target, node) in [("node2", "node2"), ("node3", "node3"), ("home", "node1")] {
        bed.must_move(child.pid(), target);
        assert_stopped(&bed, "stoptree", node, 1);
    }
    bed.must_move(child.pid(), "node2");
    bed.signal(member, "CONT");
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&file).unwrap(), "woken\nstatus 3\n");
    bed.assert_nothing_left();
}

/// The copy comes as a stopped one, and home's news that it goes on crosses with its own that it is stopped.
#[test]
fn lab_a_stopped_process_is_woken_right_after_its_move() {
    let Some(bed) = Bed::borrow("wakes") else { return };
    for _ in 0..12 {
        let mut child = bed.start(bed.program("wakes", vec!["sleep".into(), "1000".into()]));
        let pid = child.pid();
        for target in ["node2", "node3"] {
            bed.signal(pid, "STOP");
            bed.must_move(pid, target);
            bed.signal(pid, "CONT");
        }
        bed.signal(pid, "TERM");
        assert_eq!(bed::status(&mut child).signal(), Some(nix::sys::signal::Signal::SIGTERM as i32));
    }
    bed.assert_nothing_left();
}

/// It is woken while it is carried, and moves or not.
#[test]
fn lab_a_stopped_process_is_woken_during_its_move() {
    let Some(bed) = Bed::borrow("wakened") else { return };
    for delay_ms in (0..80).step_by(2) {
        let mut child = bed.start(bed.program("wakened", vec!["sleep".into(), "1000".into()]));
        let pid = child.pid();
        bed.signal(pid, "STOP");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                if let Err(why) = bed.migrate(pid, "node2") {
                    assert!(why.to_string().contains("runs on"), "{why}");
                }
            });
            std::thread::sleep(std::time::Duration::from_millis(delay_ms));
            bed.signal(pid, "CONT");
        });
        bed.signal(pid, "TERM");
        assert_eq!(bed::status(&mut child).signal(), Some(nix::sys::signal::Signal::SIGTERM as i32), "after {delay_ms} ms");
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_sigstop_during_the_dump_stops_the_process() {
    let Some(bed) = steps::are_enabled().then(|| Bed::boot("latestop", 2, false)).flatten() else { return };
    bed.throttle();
    for point in [FailPoint::Stopped, FailPoint::Dumped] {
        let mut child = bed.start(bed.script("latestop", "while :; do :; done", &[]));
        let pid = child.pid();
        let (result, ()) = Route::AWAY.move_with(&bed, pid, point, || bed.signal(pid, "STOP"));
        assert_stopped(&bed, "latestop", if result.is_ok() { "node2" } else { "node1" }, 1);
        bed.signal(pid, "CONT");
        bed.signal(pid, "TERM");
        assert_eq!(bed::status(&mut child).signal(), Some(nix::libc::SIGTERM), "{point:?}");
    }
    bed.assert_nothing_left();
}
