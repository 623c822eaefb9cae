//! Nodes that are cleared: a daemon that stops sends its guests home first; one that is drained sends everything away.

use std::thread;
use std::time::Duration;

use mosix_api::control::{Reply, Request, Stance};
use nix::sys::signal::Signal;

use crate::bed::{Bed, eventually};
use crate::counter::Counter;
use crate::processes;

#[test]
fn lab_guests_go_home_when_their_node_stops() {
    // They have the time that their memory needs, however short that of others is.
    let Some(mut bed) = Bed::boot_with("stop", 3, false, &["timing.stop_ms=0"]) else { return };
    let counters: Vec<Counter> = (0..3).map(|number| Counter::start(&bed, &format!("guest{number}"))).collect();
    for counter in &counters {
        bed.must_move(counter.pid(), "node2");
    }
    let daemon = bed.daemon(1);
    processes::kill(daemon, Signal::SIGTERM);
    eventually("the daemon ends", || match processes::state(daemon) {
        None | Some('Z') => Ok(()),
        Some(state) => Err(format!("it is {state}")),
    });
    for counter in &counters {
        counter.assert_one_at(&bed, "node1");
    }
    bed.restart(1);
    thread::scope(|scope| {
        // And they are as movable as before.
        for counter in &counters {
            let bed = &bed;
            scope.spawn(move || bed.must_move(counter.pid(), "node2"));
        }
    });
    for counter in counters {
        counter.assert_one_at(&bed, "node2");
        counter.finish(&bed);
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_node_is_drained_and_another_evicts_its_guests() {
    let Some(bed) = Bed::boot("drain", 3, false) else { return };
    let counters: Vec<Counter> = (0..3).map(|number| Counter::start(&bed, &format!("drained{number}"))).collect();
    bed.must_move(counters[0].pid(), "node2");
    eventually("its guest is listed", || match pvm_bench::cluster::ask(bed.socket(1).unwrap(), &Request::Guests)? {
        Reply::Guests { guests } if guests.iter().any(|guest| (guest.home.as_str(), guest.home_pid) == ("node1", counters[0].pid())) => {
            Ok(())
        }
        other => Err(format!("{other:?}")),
    });
    bed.order(0, Stance::Drain);
    eventually("node1 is empty", || match counters.iter().find(|counter| bed.place_of(counter.pid()) == "node1") {
        None => Ok(()),
        Some(left) => Err(format!("process {} is there", left.pid())),
    });
    bed.order(1, Stance::Evict);
    for counter in counters {
        // It is the only node that takes any.
        eventually("all are on node3", || match bed.place_of(counter.pid()).as_str() {
            "node3" => Ok(()),
            other => Err(format!("process {} is on {other}", counter.pid())),
        });
        counter.assert_one_at(&bed, "node3");
        counter.finish(&bed);
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_node_that_evicts_keeps_its_own_while_balancing_is_off() {
    let Some(bed) = Bed::boot("evict", 2, false) else { return };
    bed.throttle();
    let own: Vec<_> =
        (0..4).map(|_| bed.start(bed.program("evict", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).to_vec()))).collect();
    bed.order(0, Stance::Evict);
    // By choice most of them would leave its one CPU within a second.
    thread::sleep(Duration::from_secs(4));
    let places: Vec<String> = own.iter().map(|child| bed.place_of(child.pid())).collect();
    assert_eq!(places, ["node1"; 4]);
    own.iter().for_each(|child| bed.signal(child.pid(), "KILL"));
    bed.assert_nothing_left();
}
