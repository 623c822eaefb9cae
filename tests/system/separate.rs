//! What a crash of one shim costs: the guest that it carries, the processes of one session, or network connections.

use std::fs::File;
use std::io::{Read as _, Write as _};

use mosix_api::control::{Reply, Request};
use mosix_api::events::Query;
use pvm_bench::paths;

use crate::bed::{self, Bed, eventually};
use crate::job::{End, Job};
use crate::{counter, processes};

/// Waits until a node has recorded that a process is lost, in these words.
fn wait_for_loss(bed: &Bed, node: usize, words: &str) {
    wait_for_loss_of(bed, node, None, words);
}

pub(crate) fn wait_for_loss_of(bed: &Bed, node: usize, pid: Option<i32>, words: &str) {
    let query = Query { pid, details: true, limit: 1000, ..Query::default() };
    eventually("the loss is recorded", || match bed.ask(node, &Request::Events(query.clone())) {
        Ok(Reply::Events { events, .. }) if format!("{events:?}").contains(words) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// A process of `node2` that is on `node3`.
fn other_home(bed: &Bed) -> mosix_lab::Child {
    let child = bed.start_on(1, bed.script("other", counter::SCRIPT, &[&bed.common_file("other")]));
    bed.must_move_of(1, child.pid(), "node3");
    child
}

#[test]
fn lab_a_killed_shim_of_a_guest_costs_that_guest_alone() {
    let Some(bed) = Bed::boot("one-guest", 3, false) else { return };
    bed.throttle();
    let [lost, other] = ["lost", "stays"].map(|mark| Job::start(&bed, mark));
    [&lost, &other].into_iter().for_each(|job| drop(bed.must_move(job.pid(), "node2")));
    let mut own = other_home(&bed);
    processes::end(bed.shim_of_guest(1, "lost"));
    assert_eq!(lost.settled(&bed), None);
    lost.finish(&bed, End::Killed);
    wait_for_loss(&bed, 0, "node2, where it ran, is gone");
    wait_for_loss(&bed, 1, "a guest from node1: mosix-shim, which carried it, has ended");
    assert_eq!((other.settled(&bed).as_deref(), bed.places("other")), (Some("node2"), vec!["node3".to_owned()]));
    for target in ["node3", "node2", "home"] {
        bed.must_move(other.pid(), target);
    }
    other.finish(&bed, End::Asked);
    std::fs::write(bed.common_file("other.stop"), "").unwrap();
    assert_eq!(bed::status(&mut own).code(), Some(counter::STATUS));
    bed.assert_nothing_left();
}

#[test]
fn lab_a_killed_shim_of_a_session_costs_that_session_alone() {
    let Some(bed) = Bed::boot_with("one-session", 3, false, &[crate::bed::NO_REBUILD]) else { return };
    bed.throttle();
    let [lost, other, back] = ["lost", "stays", "back"].map(|mark| Job::start(&bed, mark));
    [&lost, &other, &back].into_iter().for_each(|job| drop(bed.must_move(job.pid(), "node2")));
    bed.must_move(back.pid(), "home");
    // A guest of this node, of another home.
    let mut guest = bed.start_on(1, bed.script("guest", counter::SCRIPT, &[&bed.common_file("guest")]));
    bed.must_move_of(1, guest.pid(), "node1");
    let (node, daemon, own) = (bed.shim(0), bed.daemon(0), bed.shim_of(0, lost.pid()));
    let others = [&other, &back].map(|job| bed.shim_of(0, job.pid()));
    assert!(![node, others[0], others[1]].contains(&own), "each session has its own");
    processes::end(own);
    assert_eq!(lost.settled(&bed), None);
    lost.finish(&bed, End::Killed);
    wait_for_loss(&bed, 0, "mosix-shim, which carried it, has ended");
    assert_eq!((other.settled(&bed).as_deref(), back.settled(&bed).as_deref()), (Some("node2"), Some("node1")));
    assert_eq!(bed.places("guest"), ["node1"]);
    assert_eq!((bed.shim(0), bed.daemon(0)), (node, daemon));
    assert_eq!([&other, &back].map(|job| bed.shim_of(0, job.pid())), others);
    for job in [other, back] {
        bed.must_move(job.pid(), "node3");
        job.finish(&bed, End::Asked);
    }
    std::fs::write(bed.common_file("guest.stop"), "").unwrap();
    assert_eq!(bed::status(&mut guest).code(), Some(counter::STATUS));
    bed.assert_nothing_left();
}

#[test]
fn lab_network_connections_end_with_the_shim_that_steers_them() {
    let Some(bed) = Bed::boot("one-way", 2, false) else { return };
    let [mut server, next] = [10_000, 10_001].map(|port| paths::start(bed.node(0), port).unwrap());
    let job = Job::start(&bed, "job");
    [server.pid(), job.pid()].into_iter().for_each(|pid| drop(bed.must_move(pid, "node2")));
    let node = bed.shim(0);
    processes::end(bed.network_shim(0));
    assert!(!bed::status(&mut server).success());
    wait_for_loss(&bed, 0, "the mosix-shim that carried its network connections has ended");
    assert_eq!((job.settled(&bed).as_deref(), bed.shim(0)), (Some("node2"), node));
    // The next one steers for old and new sessions.
    bed.must_move(next.pid(), "node2");
    bed.must_move(next.pid(), "home");
    bed.must_move(job.pid(), "home");
    job.finish(&bed, End::Asked);
    bed.signal(next.pid(), "KILL");
    bed.assert_nothing_left();
}

#[test]
fn lab_network_connections_outlive_the_shim_of_their_node() {
    let Some(bed) = Bed::boot("one-port", 3, false) else { return };
    let [server, next] = [10_000, 10_001].map(|port| paths::start(bed.node(0), port).unwrap());
    bed.must_move(server.pid(), "node2");
    let network = File::open(format!("/proc/{}/ns/net", bed.node(2).holder.unwrap().pid)).unwrap();
    let mut client = paths::connect(&network, (bed.node(0).ip, 10_000).into()).unwrap();
    client.write_all(b"e").unwrap();
    let mut talk = |what: &str| {
        client.write_all(&[1]).unwrap();
        client.read_exact(&mut [0]).unwrap_or_else(|error| panic!("{what}: {error}"));
    };
    let (node, steers) = (bed.shim(0), bed.network_shim(0));
    processes::end(node);
    talk("nobody has the port");
    bed.wait_for_port(0);
    bed.must_move(server.pid(), "node3");
    talk("it has moved on");
    assert_ne!(bed.shim(0), node);
    // Sockets that leave from now on have another one.
    bed.must_move(next.pid(), "node2");
    assert_ne!(bed.network_shim(0), steers);
    talk("another one has left");
    [&server, &next].into_iter().for_each(|server| drop(bed.must_move(server.pid(), "home")));
    talk("it is back");
    [server, next].into_iter().for_each(|server| bed.signal(server.pid(), "KILL"));
    bed.assert_nothing_left();
}

#[test]
fn lab_a_killed_shim_of_a_node_costs_neither_guests_nor_sessions() {
    let Some(bed) = Bed::boot("one-home", 3, false) else { return };
    bed.throttle();
    let [one, other] = ["one", "two"].map(|mark| Job::start(&bed, mark));
    [&one, &other].into_iter().for_each(|job| drop(bed.must_move(job.pid(), "node2")));
    let mut own = other_home(&bed);
    let old = bed.shim(1);
    processes::end(old);
    [&one, &other].into_iter().for_each(|job| assert_eq!(job.settled(&bed).as_deref(), Some("node2")));
    // The next shim brings connections to those who were there before it, and takes others.
    bed.wait_for_port(1);
    bed.must_move(one.pid(), "node3");
    bed.must_move(one.pid(), "node2");
    assert_ne!(bed.shim(1), old);
    bed.must_move(other.pid(), "home");
    assert_eq!((one.settled(&bed).as_deref(), other.settled(&bed).as_deref()), (Some("node2"), Some("node1")));
    [one, other].into_iter().for_each(|job| job.finish(&bed, End::Asked));
    // Its session has a shim of its own, by which it also comes home.
    assert_eq!(bed.places("other"), ["node3"]);
    bed.must_move_of(1, own.pid(), "home");
    eventually("the frozen copy is gone", || {
        let places = bed.places("other");
        if places == ["node2"] { Ok(()) } else { Err(format!("{places:?}")) }
    });
    std::fs::write(bed.common_file("other.stop"), "").unwrap();
    assert_eq!(bed::status(&mut own).code(), Some(counter::STATUS));
    bed.assert_nothing_left();
}
