//! Real kernel sockets in real namespaces: the guest's are in its identity namespace, its peers at home and next door, and nobody notices.

#![allow(clippy::unwrap_used, clippy::expect_used)] // Helpers beside the tests fail them, too.

mod bed;
mod home;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use aya::programs::{SchedClassifier, TcAttachType};
use bed::{AWAY4, AWAY6, Bed, HOME4, HOME6, PATIENCE, Place, connect, datagrams, echo, talk};
use mosix_network::{Flow, Gate, Options, Protocol, Steering};

const PORT: u16 = 7000;
const PROGRAM: &str = env!("CARGO_BIN_EXE_network-testbed");

fn flow(protocol: Protocol, local: &str) -> Flow {
    Flow { protocol, local: local.parse().unwrap(), remote: None }
}

fn at(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().unwrap(), port)
}

/// From where a guest's server is reached, and at which address.
fn ways(bed: &Bed) -> [(&Place, &'static str, &'static str); 6] {
    [
        (&bed.neighbour, AWAY4, HOME4),
        (&bed.neighbour, AWAY6, HOME6),
        (&bed.home, "127.0.0.1", "127.0.0.1"),
        (&bed.home, "::1", "::1"),
        (&bed.home, HOME4, HOME4),
        (&bed.home, HOME6, HOME6),
    ]
}

fn add_server(bed: &Bed, protocol: Protocol) {
    for any in ["0.0.0.0:7000", "[::]:7000"] {
        bed.diversion().add(&flow(protocol, any)).unwrap();
    }
}

#[test]
fn a_server_away_is_reached_at_home() {
    let Some(bed) = Bed::new() else { return };
    add_server(&bed, Protocol::Tcp);
    bed.open();
    let listener = bed.guest.run(|| TcpListener::bind(("::", PORT)).unwrap());
    echo(listener.try_clone().unwrap());
    for (place, from, to) in ways(&bed) {
        let mut stream = place.run(move || connect(at(to, PORT))).unwrap_or_else(|error| panic!("{from} to {to}: {error}"));
        assert_eq!(stream.local_addr().unwrap().ip(), from.parse::<IpAddr>().unwrap());
        talk(&mut stream, 10);
        talk(&mut stream, 300_000);
    }
}

#[test]
fn datagrams_of_any_size_find_a_guest() {
    [Bed::new(), Bed::trusting([HOME4, AWAY4])].iter().flatten().for_each(send_datagrams);
}

fn send_datagrams(bed: &Bed) {
    add_server(bed, Protocol::Udp);
    bed.open();
    let server = bed.guest.run(|| UdpSocket::bind(("::", PORT)).unwrap());
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, from)) = server.recv_from(&mut buffer) {
            let _gone = server.send_to(&buffer[..length], from);
        }
    });
    for (place, from, to) in ways(bed).into_iter().chain([(&bed.guest, HOME4, HOME4), (&bed.guest, "::1", "::1")]) {
        let client = place.run(move || datagrams(from.parse().unwrap()));
        client.connect(at(to, PORT)).unwrap();
        for bytes in [1, 1400, 8000, 60_000] {
            let message: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
            client.send(&message).unwrap();
            let mut answer = vec![0; 1 << 16];
            let length = client.recv(&mut answer).unwrap_or_else(|error| panic!("{bytes} bytes from {from} to {to}: {error}"));
            assert!(answer[..length] == message);
        }
    }
}

#[test]
fn a_guest_connects_as_if_it_were_at_home() {
    let Some(bed) = Bed::new() else { return };
    bed.open();
    for (place, from, to) in [
        (&bed.neighbour, HOME4, AWAY4),
        (&bed.neighbour, HOME6, AWAY6),
        (&bed.home, "127.0.0.1", "127.0.0.1"),
        (&bed.home, "::1", "::1"),
        (&bed.home, HOME4, HOME4),
        (&bed.home, HOME6, HOME6),
    ] {
        let server = place.run(move || TcpListener::bind((to, 0)).unwrap());
        let port = server.local_addr().unwrap().port();
        let mut client = bed.guest.run(move || connect(at(to, port))).unwrap_or_else(|error| panic!("to {to}: {error}"));
        let (mut accepted, peer) = server.accept().unwrap();
        assert_eq!(peer.ip(), from.parse::<IpAddr>().unwrap());
        assert_eq!(peer, client.local_addr().unwrap());
        client.write_all(b"there").unwrap();
        let mut message = [0; 5];
        accepted.read_exact(&mut message).unwrap();
        assert_eq!(&message, b"there");
        // Nobody listens any more: told at once, not after a time.
        drop(server);
        let error = bed.guest.run(move || connect(at(to, port))).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "to {to}");
        let client = bed.guest.run(move || {
            let client = datagrams(from.parse().unwrap());
            client.connect(at(to, port)).unwrap();
            client
        });
        client.send(b"anybody?").unwrap();
        assert_eq!(client.recv(&mut message).unwrap_err().kind(), ErrorKind::ConnectionRefused, "datagrams to {to}");
    }
}

#[test]
fn what_is_sent_during_a_move_waits() {
    let Some(mut bed) = Bed::new() else { return };
    add_server(&bed, Protocol::Udp);
    let mark = bed.valve.shut();
    // Returns: everything that was on its way has arrived.
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(bed.far_valve.peer_shut(mark));
    bed.open();
    let client = bed.home.run(|| datagrams("127.0.0.1".parse().unwrap()));
    let server = bed.guest.run(|| datagrams_at(PORT));
    for number in 0..100_u8 {
        client.send_to(&[number], at("127.0.0.1", PORT)).unwrap();
    }
    server.set_nonblocking(true).unwrap();
    assert_eq!(server.recv(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    server.set_nonblocking(false).unwrap();
    bed.valve.open();
    for number in 0..100_u8 {
        let mut got = [0];
        server.recv(&mut got).unwrap();
        assert_eq!(got, [number]);
    }
    // Given up, home's own socket gets what waits.
    let own = bed.home.run(|| datagrams_at(PORT));
    bed.valve.shut();
    client.send_to(&[7], at("127.0.0.1", PORT)).unwrap();
    bed.end();
    let mut got = [0];
    own.recv(&mut got).unwrap();
    assert_eq!(got, [7]);
}

fn datagrams_at(port: u16) -> UdpSocket {
    let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket
}

#[test]
fn shortly_before_a_move_only_new_connections_wait() {
    let Some(bed) = Bed::new() else { return };
    add_server(&bed, Protocol::Tcp);
    let listener = bed.home.run(|| TcpListener::bind(("0.0.0.0", PORT)).unwrap());
    let mut old = bed.neighbour.run(|| connect(at(HOME4, PORT))).unwrap();
    let (accepted, _) = listener.accept().unwrap();
    bed.valve.shut();
    bed.diversion().switch(Gate::New).unwrap();
    std::thread::scope(|scope| {
        let connecting = scope.spawn(|| bed.neighbour.run(|| connect(at(HOME4, PORT))));
        // The old one talks to home as before.
        (&accepted).write_all(b"still here").unwrap();
        old.read_exact(&mut [0; 10]).unwrap();
        old.write_all(b"and here").unwrap();
        (&accepted).read_exact(&mut [0; 8]).unwrap();
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        echo(bed.guest.run(|| TcpListener::bind(("0.0.0.0", PORT)).unwrap()));
        bed.open();
        bed.valve.open();
        talk(&mut connecting.join().unwrap().unwrap(), 1000);
    });
}

#[test]
fn a_neighbour_talks_to_a_guest_past_home() {
    [[HOME4, AWAY4], [HOME6, AWAY6]].into_iter().for_each(talk_past_home);
}

fn talk_past_home(addresses: [&'static str; 2]) {
    let Some(bed) = Bed::new() else { return };
    let [home, neighbour] = addresses;
    add_server(&bed, Protocol::Tcp);
    bed.open();
    echo(bed.guest.run(|| TcpListener::bind(("::", PORT)).unwrap()));
    let server = bed.neighbour.run(move || TcpListener::bind((neighbour, 0)).unwrap());
    let to = server.local_addr().unwrap();
    echo(server);
    let mut streams = [bed.neighbour.run(move || connect(at(home, PORT))).unwrap(), bed.guest.run(move || connect(to)).unwrap()];
    for stream in &mut streams {
        let (said, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    talk(stream, 100_000);
                    said.fetch_add(1, Ordering::Relaxed);
                }
            });
            // Packets that home carries while they say something more.
            let carried = || {
                let (before, begin) = (bed.carried(), (said.load(Ordering::Relaxed), Instant::now()));
                while said.load(Ordering::Relaxed) < begin.0 + 3 && begin.1.elapsed() < PATIENCE {
                    std::thread::sleep(Duration::from_millis(1));
                }
                bed.carried() - before
            };
            // There and back in the middle of talking.
            for _ in 0..3 {
                let (direct, begin) = (bed.go_direct(addresses), Instant::now());
                let past_home = std::iter::repeat_with(&carried).take_while(|_| begin.elapsed() < PATIENCE).any(|packets| packets == 0);
                drop(direct);
                let over_home = carried() > 0;
                // Before an assertion fails the other thread must end.
                is_over.fetch_or(!past_home || !over_home, Ordering::Relaxed);
                assert!(past_home && over_home, "{past_home} {over_home}");
            }
            is_over.store(true, Ordering::Relaxed);
        });
    }
    // Its end is told.
    let _direct = bed.go_direct(addresses);
    let [mut stream, _other] = streams;
    talk(&mut stream, 1);
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

/// Talks until daemons have nothing to carry of it.
fn wait_for_lane(bed: &Bed, stream: &mut TcpStream) {
    let begin = Instant::now();
    loop {
        let before = bed.carried();
        (0..10).for_each(|_| talk(stream, 1000));
        let packets = bed.carried() - before;
        if packets == 0 {
            return;
        }
        assert!(begin.elapsed() < PATIENCE, "daemons carry {packets} packets of {:?}", stream.peer_addr());
    }
}

#[test]
fn on_a_trusted_way_the_kernel_carries_what_goes_on() {
    [[HOME4, AWAY4], [HOME6, AWAY6]].into_iter().filter_map(Bed::trusting).for_each(talk_by_lanes);
}

fn talk_by_lanes(mut bed: Bed) {
    add_server(&bed, Protocol::Tcp);
    bed.open();
    echo(bed.guest.run(|| TcpListener::bind(("::", PORT)).unwrap()));
    let mut streams = ways(&bed).map(|(place, _, to)| place.run(move || connect(at(to, PORT))).unwrap());
    for stream in &mut streams {
        wait_for_lane(&bed, stream);
        // Of any length.
        talk(stream, 3_000_000);
    }
    // During a move it waits like all else.
    let mark = bed.valve.shut();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(bed.far_valve.peer_shut(mark));
    let [stream, ..] = &mut streams;
    stream.write_all(b"x").unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    bed.valve.open();
    stream.read_exact(&mut [0]).unwrap();
    wait_for_lane(&bed, stream);
    let devices = || nix::net::if_::if_nameindex().unwrap().iter().count();
    bed.end();
    assert_eq!(bed.home.run(devices), 2, "the lane has gone with its tunnel");
}

#[test]
fn a_port_bound_away_is_reached_and_taken_at_home() {
    let Some(bed) = Bed::new() else { return };
    bed.open();
    // Somebody had the port before, and closed a connection: the kernel remembers that for a minute.
    let earlier = bed.home.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    let client = bed.neighbour.run(|| connect(at(HOME4, 8080))).unwrap();
    drop(earlier.accept().unwrap());
    assert_eq!((&client).read(&mut [0]).unwrap(), 0);
    drop((client, earlier));
    let begin = Instant::now();
    // The holder hears within a second or so that the port is free again.
    let server = loop {
        let mut server = bed.program(PROGRAM, &["tcp", "[::]:8080"]);
        match server.line().as_str() {
            "bound" => break server,
            said => assert!(begin.elapsed() < PATIENCE, "{said}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    for to in [HOME4, HOME6] {
        let mut stream = loop {
            // Home hears of it within a moment.
            match bed.neighbour.run(move || connect(at(to, 8080))) {
                Ok(stream) => break stream,
                Err(error) => assert!(begin.elapsed() < PATIENCE, "{to}: {error}"),
            }
            std::thread::sleep(Duration::from_millis(1));
        };
        talk(&mut stream, 1000);
    }
    // It is taken at home, too.
    let bind = || bed.home.run(|| TcpListener::bind(("0.0.0.0", 8080)));
    assert_eq!(bind().unwrap_err().kind(), ErrorKind::AddrInUse);
    drop(server);
    while bind().is_err() {
        assert!(begin.elapsed() < 2 * PATIENCE, "it is home's again");
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn a_port_taken_at_home_cannot_be_bound_away() {
    let Some(bed) = Bed::new() else { return };
    bed.open();
    let sockets = bed.home.run(|| (TcpListener::bind("0.0.0.0:25").unwrap(), UdpSocket::bind("127.0.0.1:53").unwrap()));
    let begin = Instant::now();
    let binds = |arguments: &[&str]| bed.program(PROGRAM, arguments).line() == "bound";
    // The holder hears of it within a second or so.
    while binds(&["tcp", "127.0.0.1:25"]) || binds(&["udp", "127.0.0.1:53"]) {
        assert!(begin.elapsed() < PATIENCE, "it can be bound");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(!binds(&["udp", "0.0.0.0:53"]) && !binds(&["udp", "[::]:53"]), "of all addresses one is taken");
    assert!(binds(&["udp", "127.0.0.1:25"]) && binds(&["udp", &format!("{HOME4}:53")]), "these are free");
    // A guest still talks to home's server there, not to what holds its port.
    let client = bed.guest.run(|| datagrams("127.0.0.1".parse().unwrap()));
    client.send_to(b"name?", "127.0.0.1:53").unwrap();
    let server = sockets.1.try_clone().unwrap();
    server.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(server.recv_from(&mut [0; 5]).unwrap(), (5, client.local_addr().unwrap()));
    drop(sockets);
    while !binds(&["tcp", "127.0.0.1:25"]) {
        assert!(begin.elapsed() < 2 * PATIENCE, "it is free again");
        std::thread::sleep(Duration::from_millis(50));
    }
}

const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

#[test]
fn ports_that_the_administrator_reserved_stay_so() {
    let Some(home) = Place::new() else { return println!("skipped: no right to make a network namespace") };
    home.ip("link set lo up\n");
    // The kernel tells them to one read only, however small that is.
    let reserved = || {
        let mut text = vec![0; 1 << 20];
        let length = std::fs::File::open(RESERVED).unwrap().read(&mut text).unwrap();
        String::from_utf8(text[..length].to_vec()).unwrap()
    };
    home.run(move || {
        let many = (0..2000).map(|at| (1000 + at * 3).to_string()).collect::<Vec<_>>().join(",") + "\n";
        std::fs::write(RESERVED, &many).unwrap();
        let diversion = Steering::start(&Options::default()).unwrap().divert().unwrap();
        assert!(reserved().starts_with(many.trim_end()) && reserved().len() > many.len());
        drop(diversion);
        assert_eq!(reserved(), many);
    });
}

#[test]
fn nothing_is_left_behind() {
    let Some(mut bed) = Bed::new() else { return };
    let reserved = || std::fs::read_to_string(RESERVED).unwrap();
    // What looks at every packet of home.
    let programs = || {
        let attached = |interface, direction| SchedClassifier::query_tcx(interface, direction).unwrap().1.len();
        attached("lo", TcAttachType::Egress) + attached("eth0", TcAttachType::Ingress)
    };
    let devices = || nix::net::if_::if_nameindex().unwrap().iter().count();
    assert!(!bed.home.run(reserved).trim().is_empty());
    assert_eq!((bed.home.run(devices), bed.home.run(programs)), (3, 2));
    bed.end();
    assert_eq!(bed.home.run(reserved).trim(), "");
    assert_eq!((bed.home.run(devices), bed.home.run(programs)), (2, 0));
}
