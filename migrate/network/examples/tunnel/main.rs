//! What steering costs: `cargo run --release -p mosix-network --example tunnel [GROUPS...]`, as root.
//!
//! Round trips of one byte over TCP, in network namespaces on this machine, so there is no wire: the least and the median of 5000. The tunnel is a Unix
//! socket; TLS comes on top of that. Then the same with 1, 100 and 500 groups away at once, or as many as are given, and what is left of them ([`crowd`]).
//!
//! On 2 cores, Linux 6.18: each of 500 groups takes 0.8 MiB of kernel memory and 30 file descriptors.
#![allow(clippy::unwrap_used, clippy::expect_used, dead_code)]

#[path = "../../tests/bed/mod.rs"]
mod bed;
mod crowd;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use bed::{Bed, HOME4, Place, connect};
use mosix_network::{Flow, Protocol};

const ROUNDS: usize = 5000;

fn main() {
    let mut groups: Vec<usize> = std::env::args().skip(1).map(|text| text.parse().expect("a number of groups")).collect();
    if groups.is_empty() {
        groups = vec![1, 100, 500];
    }
    let Some(bed) = Bed::new() else { return };
    println!("{:44} {:>9} {:>9}", "round trip", "least", "median");
    let local = |place: &Place| place.run(|| TcpListener::bind("127.0.0.1:0").unwrap());
    let plain = Place::new().unwrap();
    plain.ip("link set lo up\n");
    show("loopback, nothing attached", &plain, local(&plain), "127.0.0.1");
    show("loopback of home, a group is away", &bed.home, local(&bed.home), "127.0.0.1");
    let server = bed.home.run(|| TcpListener::bind((HOME4, 0)).unwrap());
    show("neighbour to home, a group is away", &bed.neighbour, server, HOME4);
    for (from, place, to) in [("neighbour", &bed.neighbour, HOME4), ("home", &bed.home, "127.0.0.1")] {
        let server = bed.guest.run(|| TcpListener::bind("0.0.0.0:0").unwrap());
        let local = SocketAddr::from(([0, 0, 0, 0], server.local_addr().unwrap().port()));
        bed.diversion().add(&Flow { protocol: Protocol::Tcp, local, remote: None }).unwrap();
        bed.open();
        show(&format!("{from} to a guest"), place, server, to);
    }
    drop(bed);
    crowd::run(&groups);
}

fn show(what: &str, client: &Place, server: TcpListener, to: &str) {
    let to = SocketAddr::new(to.parse().unwrap(), server.local_addr().unwrap().port());
    // For this client alone: nothing of it is to be left.
    let serving = thread::spawn(move || {
        let (mut stream, _) = server.accept()?;
        std::io::copy(&mut stream.try_clone()?, &mut stream)
    });
    let mut stream = client.run(move || connect(to)).unwrap();
    stream.set_nodelay(true).unwrap();
    let mut times: Vec<Duration> = (0..ROUNDS).map(|_| round_trip(&mut stream)).collect();
    times.sort_unstable();
    drop(stream);
    let _ended = serving.join().unwrap();
    println!("{what:44} {:>6.1} us {:>6.1} us", us(times[0]), us(times[ROUNDS / 2]));
}

fn round_trip(stream: &mut TcpStream) -> Duration {
    let begin = Instant::now();
    stream.write_all(&[1]).unwrap();
    stream.read_exact(&mut [0]).unwrap();
    begin.elapsed()
}

fn us(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}
