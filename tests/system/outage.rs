//! The wire, or a daemon, fails for a while.

use std::thread;
use std::time::Duration;

use mosix_lab::Exec;
use nix::sys::signal::Signal;

use crate::bed::{Bed, eventually};
use crate::counter::Counter;
use crate::job::{End, Job};
use crate::processes;
use crate::steps::{self, FailPoint, Route, helper};

#[test]
fn lab_a_cable_that_is_pulled_for_a_while_costs_no_process() {
    let Some(bed) = Bed::boot_with("outage", 3, false, &["timing.lease_ms=30000"]) else { return };
    let (away, guest) = (Job::start(&bed, "away"), Job::start(&bed, "guest"));
    bed.must_move(away.pid(), "node2");
    bed.must_move(guest.pid(), "node3");
    // That of a holder, then home's own.
    for node in [1, 0] {
        bed.set_link(node, false);
        std::thread::sleep(Duration::from_secs(1));
        bed.set_link(node, true);
        assert_eq!((away.settled(&bed).as_deref(), guest.settled(&bed).as_deref()), (Some("node2"), Some("node3")));
    }
    bed.must_move(away.pid(), "node3");
    bed.must_move(guest.pid(), "home");
    [away, guest].into_iter().for_each(|job| job.finish(&bed, End::Asked));
    bed.assert_nothing_left();
}

#[test]
fn lab_a_guest_does_not_outlive_its_home_although_its_daemon_hangs() {
    let Some(bed) = Bed::boot("hung", 2, false) else { return };
    let mut counter = Counter::start(&bed, "hung");
    bed.must_move(counter.pid(), "node2");
    counter.assert_one_at(&bed, "node2");
    let shim = bed.shim_of_guest(1, "hung");
    processes::kill(shim, Signal::SIGSTOP);
    // Home gives it up, and nobody but its agent can end it.
    counter.assert_gone(&bed);
    processes::kill(shim, Signal::SIGCONT);
    bed.assert_nothing_left();
}

/// The counter's standard error is a served file, which the agent cannot close without its file server.
#[test]
fn lab_an_agent_that_hangs_leaves_nothing() {
    let Some(bed) = Bed::boot("stuck", 2, false) else { return };
    let mut counter = Counter::start(&bed, "stuck");
    bed.must_move(counter.pid(), "node2");
    for (pid, _) in processes::descendants(bed.shim(1)).into_iter().filter(|(_, name)| name.starts_with("mosix-agent")) {
        processes::kill(pid, Signal::SIGSTOP);
    }
    bed.signal(counter.pid(), "KILL");
    counter.assert_gone(&bed);
    bed.assert_nothing_left();
}

/// What one node sends to another is lost, or is not any more.
fn set_deaf(bed: &Bed, from: usize, to: &str, is_deaf: bool) {
    let what = if is_deaf { "add" } else { "del" };
    let command = format!("ip route {what} blackhole $(getent hosts {to} | cut -d' ' -f1)/32");
    let (status, said) = bed.node(from).output(Exec::new(["sh", "-c", &command]).throttled(false)).unwrap();
    assert!(status.success(), "{command}: {said}");
}

#[test]
fn lab_a_commit_that_does_not_arrive_costs_no_process() {
    if !steps::are_enabled() {
        return;
    }
    let Some(bed) = Bed::boot("unheard", 3, false) else { return };
    let counter = Counter::start(&bed, "unheard");
    bed.must_move(counter.pid(), "node2");
    let (result, ()) = thread::scope(|scope| {
        Route::HOP.move_with(&bed, counter.pid(), FailPoint::Committed, || {
            set_deaf(&bed, 0, "node3", true);
            scope.spawn(|| {
                eventually("the copy is dropped", || helper(&bed, 2, "mosix-agent").map_or(Ok(()), |_| Err("it waits".into())));
                set_deaf(&bed, 0, "node3", false);
            });
        })
    });
    assert!(result.is_err(), "the commit has arrived");
    counter.assert_one_at(&bed, "node2");
    counter.finish(&bed);
    bed.assert_nothing_left();
}
