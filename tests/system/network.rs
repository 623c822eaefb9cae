//! Processes with sockets move, and nobody at the other end notices: connections go on, new ones are answered, at the address of home.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::ExitStatusExt as _;
use std::time::Instant;

use mosix_lab::{Child, Exec};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use pvm_bench::cluster::Cluster;
use pvm_bench::paths::{self, carried_by_daemon, carried_by_home, carried_by_lanes};

use crate::bed::{self, Bed, eventually};
use crate::processes;
use crate::steps::{self, FailPoint, Route, helper};
use crate::talker::{Habit, Talker};

/// Through all of its ways: out, on from there, home, and out again.
const TOUR: [&str; 4] = ["node2", "node3", "node1", "node2"];

#[test]
fn lab_a_server_moves_and_its_clients_notice_nothing() {
    let Some(bed) = Bed::boot("serve", 3, false) else { return };
    let server = Talker::server(&bed, 0, "server", "[::]:7700");
    let outside = format!("{}:7700", bed.node(0).ip);
    let clients = [
        Talker::client(&bed, 0, Habit::Steady, "127.0.0.1:7700"),
        Talker::client(&bed, 0, Habit::Steady, "[::1]:7700"),
        Talker::client(&bed, 0, Habit::Fresh, &outside),
        Talker::client(&bed, 1, Habit::Steady, &outside),
        Talker::client(&bed, 2, Habit::Fresh, &outside),
        Talker::client(&bed, 0, Habit::Datagrams, "127.0.0.1:7700"),
        Talker::client(&bed, 2, Habit::Datagrams, &outside),
    ];
    for target in TOUR {
        let moved = bed.must_move(server.pid(), target);
        println!("to {target}: {:.1} ms", moved.freeze_ms);
        // Home's body is a stub a moment later.
        eventually("it is there alone", || match bed.places("server") {
            places if places == [target] => Ok(()),
            places => Err(format!("{places:?}")),
        });
        clients.iter().for_each(Talker::assert_goes_on);
    }
    clients.into_iter().for_each(Talker::finish);
    // Its end frees the port at home at once, though it was elsewhere.
    server.finish();
    let next = Talker::server(&bed, 0, "next", "0.0.0.0:7700");
    Talker::client(&bed, 1, Habit::Fresh, &outside).finish();
    next.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_client_moves_and_its_servers_notice_nothing() {
    let Some(bed) = Bed::boot("call", 3, false) else { return };
    let servers = [Talker::server(&bed, 0, "at-home", "0.0.0.0:7701"), Talker::server(&bed, 1, "elsewhere", "0.0.0.0:7701")];
    let elsewhere = format!("{}:7701", bed.node(1).ip);
    let clients = [
        Talker::client(&bed, 0, Habit::Steady, "127.0.0.1:7701"),
        Talker::client(&bed, 0, Habit::Steady, &elsewhere),
        Talker::client(&bed, 0, Habit::Datagrams, &elsewhere),
    ];
    for target in TOUR {
        for client in &clients {
            bed.must_move(client.pid(), target);
        }
        clients.iter().for_each(Talker::assert_goes_on);
    }
    clients.into_iter().chain(servers).for_each(Talker::finish);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_move_that_fails_breaks_no_connection() {
    if !steps::are_enabled() {
        return;
    }
    let Some(bed) = Bed::boot("serve-on", 2, false) else { return };
    let server = Talker::server(&bed, 0, "server", "0.0.0.0:7700");
    let steady = Talker::client(&bed, 0, Habit::Steady, "127.0.0.1:7700");
    let fresh = Talker::client(&bed, 1, Habit::Fresh, &format!("{}:7700", bed.node(0).ip));
    let kill_criu = || processes::kill(helper(&bed, 1, "criu").unwrap(), Signal::SIGKILL);
    let why = Route::AWAY.move_with(&bed, server.pid(), FailPoint::Received, kill_criu).0.unwrap_err();
    assert!(why.contains("runs on"), "{why}");
    [&steady, &fresh].into_iter().for_each(Talker::assert_goes_on);
    [steady, fresh, server].into_iter().for_each(Talker::finish);
    bed.assert_nothing_left();
}

#[test]
fn lab_sockets_that_are_opened_away_are_at_home() {
    let Some(bed) = Bed::boot_with("serve-late", 3, false, &["moving.home_network=true"]) else { return };
    let server = Talker::late_server(&bed, "late", "0.0.0.0:7702");
    bed.must_move(server.pid(), "node2");
    server.begin();
    let outside = format!("{}:7702", bed.node(0).ip);
    let clients = [Talker::client(&bed, 0, Habit::Steady, "127.0.0.1:7702"), Talker::client(&bed, 1, Habit::Fresh, &outside)];
    for target in ["node3", "node1"] {
        bed.must_move(server.pid(), target);
        clients.iter().for_each(Talker::assert_goes_on);
    }
    clients.into_iter().chain([server]).for_each(Talker::finish);
    bed.assert_nothing_left();
}

/// These clients go on, and sooner or later home has nothing to carry for them.
fn assert_past_home(bed: &Bed, clients: &[Talker]) {
    eventually("home has nothing to carry", || {
        let before = carried_by_home(bed).unwrap();
        clients.iter().for_each(Talker::assert_goes_on);
        let packets = carried_by_home(bed).unwrap() - before;
        if packets == 0 { Ok(()) } else { Err(format!("it carried {packets} packets")) }
    });
    println!("answers and longest gap so far: {:?}", clients.iter().map(Talker::progress).collect::<Vec<_>>());
}

/// A port of `node1` as others reach it: by IPv4, and by IPv6 if this machine has it.
fn outside(bed: &Bed, port: u16) -> Vec<String> {
    let home = bed.node(0);
    let addresses = [Some(home.ip.into()), home.ip6().map(IpAddr::from)];
    addresses.into_iter().flatten().map(|ip| SocketAddr::new(ip, port).to_string()).collect()
}

#[test]
fn lab_members_talk_to_a_guest_past_its_home() {
    let Some(mut bed) = Bed::boot("direct", 3, false) else { return };
    let server = Talker::server(&bed, 0, "server", "[::]:7705");
    let addresses = outside(&bed, 7705);
    let clients: Vec<Talker> =
        [1, 2].iter().flat_map(|node| addresses.iter().map(|address| Talker::client(&bed, *node, Habit::Steady, address))).collect();
    // Some clients are always on the server's own node.
    for target in ["node3", "node2"] {
        bed.must_move(server.pid(), target);
        assert_past_home(&bed, &clients);
    }
    // Without a daemon a node is none of the cluster, and its packets take the way over home.
    bed.kill_daemon(2);
    let before = carried_by_home(&bed).unwrap();
    clients.iter().for_each(Talker::assert_goes_on);
    assert!(carried_by_home(&bed).unwrap() > before);
    bed.restart(2);
    assert_past_home(&bed, &clients);
    bed.must_move(server.pid(), "node1");
    clients.iter().for_each(Talker::assert_goes_on);
    clients.into_iter().chain([server]).for_each(Talker::finish);
    bed.assert_nothing_left();
}

#[test]
fn lab_on_trusted_links_the_kernel_carries_connections() {
    let Some(bed) = Bed::boot_with("lanes", 3, false, &["moving.trusted=[\"0.0.0.0/0\"]"]) else { return };
    talk_by_lanes(&bed);
}

#[test]
fn lab_members_may_know_each_other_by_ipv6_alone() {
    let Some(bed) = Bed::boot_ipv6("six", 3, &["moving.trusted=[\"::/0\"]"]) else { return };
    talk_by_lanes(&bed);
}

fn talk_by_lanes(bed: &Bed) {
    if !can_tunnel(bed) {
        return println!("skipped: this kernel has no VXLAN");
    }
    let server = Talker::server(bed, 0, "server", "[::]:7707");
    // By way of home, and directly.
    let mut clients = vec![Talker::client(bed, 0, Habit::Steady, "127.0.0.1:7707")];
    clients.extend(outside(bed, 7707).iter().map(|address| Talker::client(bed, 1, Habit::Steady, address)));
    for target in ["node3", "node2", "node1", "node3"] {
        bed.must_move(server.pid(), target);
        clients.iter().for_each(Talker::assert_goes_on);
        if target != "node1" {
            eventually("the kernel carries most of it", || {
                let before = carried(bed);
                clients.iter().for_each(Talker::assert_goes_on);
                let now = carried(bed);
                // What an interface has carried is forgotten when it goes.
                let more = |now: u64, before: u64| now.checked_sub(before).ok_or_else(|| "a way has just ended".to_owned());
                let (by_daemons, by_lanes) = (more(now.0, before.0)?, more(now.1, before.1)?);
                if by_lanes > 2 * by_daemons { Ok(()) } else { Err(format!("daemons carried {by_daemons} packets, lanes {by_lanes}")) }
            });
        }
    }
    clients.into_iter().chain([server]).for_each(Talker::finish);
    bed.assert_nothing_left();
}

/// Packets of guests that daemons have carried on all nodes, and those that the kernel has.
fn carried(bed: &Bed) -> (u64, u64) {
    let sum = |counts: fn(&Cluster, usize) -> pvm_bench::Result<u64>| (0..3).map(|node| counts(bed, node).unwrap()).sum();
    (sum(carried_by_daemon), sum(carried_by_lanes))
}

/// Whether the kernel has VXLAN.
fn can_tunnel(bed: &Bed) -> bool {
    let script = "ip link add try type vxlan id 1 dstport 9 && ip link del try";
    bed.node(0).output(Exec::new(["sh", "-c", script])).unwrap().0.success()
}

#[test]
fn lab_two_guests_talk_past_their_home() {
    let Some(bed) = Bed::boot("kin", 3, false) else { return };
    let server = Talker::server(&bed, 0, "server", "[::]:7706");
    let outside = format!("{}:7706", bed.node(0).ip);
    let clients = [
        Talker::client(&bed, 0, Habit::Steady, "127.0.0.1:7706"),
        Talker::client(&bed, 0, Habit::Steady, "[::1]:7706"),
        Talker::client(&bed, 0, Habit::Datagrams, &outside),
    ];
    bed.must_move(server.pid(), "node2");
    clients.iter().for_each(|client| drop(bed.must_move(client.pid(), "node3")));
    assert_past_home(&bed, &clients);
    // To the node of its clients, home, and away again.
    for target in ["node3", "node1", "node2"] {
        bed.must_move(server.pid(), target);
        clients.iter().for_each(Talker::assert_goes_on);
    }
    assert_past_home(&bed, &clients);
    clients.into_iter().chain([server]).for_each(Talker::finish);
    bed.assert_nothing_left();
}

/// Servers that are away at once in the test below; the variable `MOSIX_TEST_SERVERS` may say another number.
const SERVERS: u16 = 20;

#[test]
fn lab_many_servers_are_away_at_once() {
    let count = std::env::var("MOSIX_TEST_SERVERS").map_or(SERVERS, |text| text.parse().unwrap());
    // Too few for the holder's daemon, which inherits them and may have more.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, 100 + 10 * u64::from(count), most).unwrap();
    // Hundreds take minutes, in which a busy machine may let a daemon wait for longer than the leases of other tests.
    let Some(bed) = Bed::boot_with("crowd", 2, false, &["timing.lease_ms=60000"]) else { return };
    let mut servers: Vec<(SocketAddr, Child)> =
        (10_000..10_000 + count).map(|port| ((Ipv4Addr::LOCALHOST, port).into(), paths::start(bed.node(0), port).unwrap())).collect();
    let home = File::open(format!("/proc/{}/ns/net", bed.daemon(0))).unwrap();
    let (before, begin) = (descriptors(&bed), Instant::now());
    for (_, server) in &servers {
        bed.must_move(server.pid(), "node2");
    }
    println!(
        "{count} moves in {:.1} s; the daemons have {:?} descriptors, and had {before:?}",
        begin.elapsed().as_secs_f64(),
        descriptors(&bed)
    );
    for (address, _) in &servers {
        let mut stream = paths::connect(&home, *address).unwrap();
        stream.write_all(b"e?").unwrap();
        let mut answer = [0];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer, *b"?", "{address}");
    }
    for (_, server) in &mut servers {
        server.kill(Signal::SIGTERM).unwrap();
        assert_eq!(bed::status(server).signal(), Some(Signal::SIGTERM as i32));
    }
    bed.assert_nothing_left();
    eventually("descriptors are closed", || {
        let now = descriptors(&bed);
        // Some come and go. One that stays of each server would be as many as there were servers.
        let is_leaking = before.iter().zip(now).any(|(before, now)| now >= before + usize::from(count));
        if is_leaking { Err(format!("{now:?}, and before {before:?}")) } else { Ok(()) }
    });
}

#[test]
fn lab_many_servers_go_home_at_once() {
    let count = std::env::var("MOSIX_TEST_SERVERS").map_or(SERVERS, |text| text.parse().unwrap());
    let Some(bed) = Bed::boot_with("rush", 2, false, &["timing.stop_ms=300000"]) else { return };
    let servers: Vec<(SocketAddr, Child)> =
        (10_000..10_000 + count).map(|port| ((Ipv4Addr::LOCALHOST, port).into(), paths::start(bed.node(0), port).unwrap())).collect();
    let home = File::open(format!("/proc/{}/ns/net", bed.daemon(0))).unwrap();
    for (_, server) in &servers {
        bed.must_move(server.pid(), "node2");
    }
    let (daemon, begin) = (bed.daemon(1), Instant::now());
    processes::kill(daemon, Signal::SIGTERM);
    while processes::state(daemon).is_some_and(|state| state != 'Z') {
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    println!("{count} went home in {:.1} s", begin.elapsed().as_secs_f64());
    for (address, _) in &servers {
        let mut stream = paths::connect(&home, *address).unwrap();
        stream.write_all(b"e?").unwrap();
        let mut answer = [0];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer, *b"?", "{address}");
    }
}

/// Of the daemons of both nodes.
fn descriptors(bed: &Bed) -> [usize; 2] {
    [0, 1].map(|node| fs::read_dir(format!("/proc/{}/fd", bed.shim(node))).unwrap().count())
}
