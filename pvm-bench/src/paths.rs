//! What the way to a server costs its clients: to where it was started, to a node to which it has moved by way of home, and directly; by TLS, and by VXLAN on links that are
//! trusted.
//!
//! The clients are a third node and another guest of the same home. Direct ways are for the address of home that the cluster knows: what is sent to a second one goes by way
//! of home. One server has moved to a node whose links are trusted, another like it to one whose links are not. So all ways are measured in turn, in one run.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::Args;
use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, Node, StopFlag, find_beside};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;

use crate::cluster::{Cluster, ClusterSpec};
use crate::lab_args::unlimited_lab;
use crate::trips::{self, Row, Samples, TripArgs};
use crate::{BenchError, Result, failed, save_json};

/// The fourth has no part: the third and the fifth share a CPU, so that their guests are alike.
const NODES: usize = 5;
const TRUSTED: &str = "moving.trusted=[\"node1\", \"node2\", \"node3\"]";
/// Ports of the servers.
const STAYS: u16 = 7000;
const BY_TLS: u16 = 7001;
const BY_VXLAN: u16 = 7002;
/// Another guest; nobody connects to it.
const CLIENT: u16 = 7003;
const ANY: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
/// Messages in a round.
const MESSAGES: usize = 500;
/// Packets that may take another way meanwhile: nodes look now and then whether a lane still works.
const MOST_STRAY: u64 = 10;
/// For a direct way to be found, and for any answer.
const PATIENCE: Duration = Duration::from_secs(20);
const PIECE_BYTES: usize = 1 << 18;

/// Round trips and throughput to a server that stays, and to one that has moved: by way of its home, and directly; by TLS, and by VXLAN
#[derive(Debug, Args)]
pub struct PathsArgs {
    #[command(flatten)]
    trips: TripArgs,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "paths")]
    id: String,
}

/// One of them, while it is measured.
struct Way {
    name: &'static str,
    /// The client's.
    network: Rc<File>,
    to: SocketAddr,
    /// For round trips; stays open, as a direct way begins only after some talk.
    stream: TcpStream,
    samples: Samples,
}

/// Starts a lab, measures, prints, and takes it down.
///
/// # Errors
/// If the lab or a move fails, or no direct way is found.
pub fn command(args: &PathsArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let lab = unlimited_lab(&args.id, args.trips.run_dir(), NODES)?;
    let rows = measure(&lab, args, &stop)?;
    lab.down()?;
    trips::print("TCP", &rows);
    save_json(&rows, args.trips.json.as_deref())
}

fn measure(lab: &Lab, args: &PathsArgs, stop: &StopFlag) -> Result<Vec<Row>> {
    lab.set_quota(false)?;
    let config = vec![TRUSTED.parse().map_err(bad)?];
    let cluster = Cluster::boot(lab, &ClusterSpec { balance: false, config, ..ClusterSpec::default() }, stop)?;
    let [home, peer, trusted, _, strange] = lab.nodes() else { return Err(bad("the lab has lost a node")) };
    // An address that is no member's.
    let other = Ipv4Addr::from(u32::from(home.ip) | 0x8000);
    home.output(Exec::new(["ip", "addr", "add", &format!("{other}/16"), "dev", "eth0"]).throttled(false))?;
    let node = network_of(holder_of(peer)?)?;
    let own = network_of(holder_of(home)?)?;
    let _stays = start(home, STAYS)?;
    let mut before = open_all(&[
        ("a node to a server, nobody is away", &node, home.ip, STAYS),
        ("home to itself, by loopback, nobody is away", &own, Ipv4Addr::LOCALHOST, STAYS),
    ])?;
    run_rounds(&mut before, args, stop)?;
    let mut guests = Vec::new();
    for (port, target) in [(BY_TLS, strange), (BY_VXLAN, trusted), (CLIENT, peer)] {
        let server = start(home, port)?;
        match cluster.ask(0, &Request::Migrate { pid: server.pid(), target: target.name.clone() })? {
            Reply::Moved(_) => guests.push(server),
            other => return Err(bad(format!("a server did not move: {other:?}"))),
        }
    }
    let guest = network_of(body_of(CLIENT, &own)?)?;
    let mut ways = open_all(&[
        ("a node to a server that stays", &node, home.ip, STAYS),
        ("a node to a guest, by way of home, TLS", &node, other, BY_TLS),
        ("a node to a guest, by way of home, VXLAN", &node, other, BY_VXLAN),
        ("a node to a guest, directly, TLS", &node, home.ip, BY_TLS),
        ("a node to a guest, directly, VXLAN", &node, home.ip, BY_VXLAN),
        ("a guest to another, by way of home, VXLAN", &guest, other, BY_VXLAN),
        ("a guest to another, directly, TLS", &guest, home.ip, BY_TLS),
        ("a guest to another, directly, VXLAN", &guest, home.ip, BY_VXLAN),
        ("a guest to another, by loopback, TLS", &guest, Ipv4Addr::LOCALHOST, BY_TLS),
        ("home to itself, by loopback", &own, Ipv4Addr::LOCALHOST, STAYS),
        ("home to a guest, by loopback, TLS", &own, Ipv4Addr::LOCALHOST, BY_TLS),
        ("home to a guest, by loopback, VXLAN", &own, Ipv4Addr::LOCALHOST, BY_VXLAN),
    ])?;
    for way in &mut ways {
        if way.name.contains("directly") {
            way.wait_until("home carries nothing of it", || carried_by_home(&cluster))?;
        }
        if way.name.contains("VXLAN") {
            way.wait_until("daemons carry nothing of it", || Ok(carried_by_daemon(&cluster, 0)? + carried_by_daemon(&cluster, 1)?))?;
        }
    }
    run_rounds(&mut ways, args, stop)?;
    Ok(before.into_iter().chain(ways).map(|way| way.samples.row(way.name)).collect())
}

/// Opens a connection on each way: its name, the client's network, and the server.
fn open_all(ways: &[(&'static str, &Rc<File>, Ipv4Addr, u16)]) -> Result<Vec<Way>> {
    let open = ways.iter().map(|&(name, network, ip, port)| Way::open(name, network.clone(), (ip, port).into()));
    open.collect::<std::io::Result<_>>().map_err(talk)
}

/// All ways in turn, so that each has its part of what else happens on the machine.
fn run_rounds(ways: &mut [Way], args: &PathsArgs, stop: &StopFlag) -> Result<()> {
    for _ in 0..args.trips.rounds {
        stop.check()?;
        ways.iter_mut().try_for_each(|way| way.round(args.trips.mib)).map_err(talk)?;
    }
    Ok(())
}

/// Starts the server `listen` on a node; returns when it can be reached.
///
/// # Errors
/// If it cannot be started, or ends.
pub fn start(node: &Node, port: u16) -> Result<Child> {
    let (mut from, to) = std::io::pipe().map_err(failed("making a pipe"))?;
    let argv = [find_beside("listen")?.into_os_string(), format!("{ANY}:{port}").into()];
    let child = node.spawn(Exec::new(argv).cwd("/").stdout(to).signal_on_disconnect(Signal::SIGKILL))?;
    from.read_exact(&mut [0; 6]).map_err(failed("waiting for the server"))?;
    Ok(child)
}

/// The process that holds a node's namespaces.
fn holder_of(node: &Node) -> Result<i32> {
    node.holder.map(|holder| holder.pid).ok_or_else(|| bad("a node has gone"))
}

/// The network namespace of a process.
fn network_of(pid: i32) -> Result<Rc<File>> {
    File::open(format!("/proc/{pid}/ns/net")).map(Rc::new).map_err(failed("opening the network of a client"))
}

/// The process that listens on this port and is not at home, where a stub with the same arguments does so, too. Those that stand for it in the networks of other guests do not.
fn body_of(port: u16, home: &File) -> Result<i32> {
    let argument = format!("\0{ANY}:{port}\0");
    let inode = |found: std::io::Result<fs::Metadata>| found.map(|found| found.ino());
    let home = inode(home.metadata()).map_err(failed("looking at home's network"))?;
    let mut pids = mosix_sys::procfs::pids().map_err(failed("looking for a guest"))?.into_iter();
    let has_arguments = |pid: &i32| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|found| found.ends_with(argument.as_bytes()));
    let is_away = |pid: &i32| inode(fs::metadata(format!("/proc/{pid}/ns/net"))).is_ok_and(|network| network != home);
    pids.find(|pid| has_arguments(pid) && is_away(pid) && listens(*pid, port)).ok_or_else(|| bad("a guest has gone"))
}

/// One of its own sockets does.
fn listens(pid: i32, port: u16) -> bool {
    /// In `/proc/PID/net/tcp`.
    const LISTENS: &str = "0A";
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let own: Vec<String> = files.filter_map(|file| Some(fs::read_link(file.path()).ok()?.to_string_lossy().into_owned())).collect();
    let local = format!(":{port:04X}");
    fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap_or_default().lines().any(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, socket, _, state, _, _, _, _, _, inode, ..] = fields[..] else { return false };
        socket.ends_with(&local) && state == LISTENS && own.contains(&format!("socket:[{inode}]"))
    })
}

impl Way {
    fn open(name: &'static str, network: Rc<File>, to: SocketAddr) -> std::io::Result<Self> {
        let mut stream = connect(&network, to)?;
        stream.write_all(b"e")?;
        Ok(Self { name, network, to, stream, samples: Samples::default() })
    }

    /// One byte there and back.
    fn trip(&mut self) -> std::io::Result<Duration> {
        let begin = Instant::now();
        self.stream.write_all(&[1])?;
        self.stream.read_exact(&mut [0])?;
        Ok(begin.elapsed())
    }

    /// Talks until this count of packets hardly grows.
    fn wait_until(&mut self, what: &str, carried: impl Fn() -> Result<u64>) -> Result<()> {
        let begin = Instant::now();
        loop {
            let before = carried()?;
            (0..MESSAGES).try_for_each(|_| self.trip().map(drop)).map_err(talk)?;
            let packets = carried()?.saturating_sub(before);
            if packets <= MOST_STRAY {
                return Ok(());
            }
            if begin.elapsed() > PATIENCE {
                return Err(bad(format!("{}: waited in vain until {what}: {packets} packets for {MESSAGES} messages", self.name)));
            }
        }
    }

    fn round(&mut self, mib: u32) -> std::io::Result<()> {
        for _ in 0..MESSAGES {
            let trip = self.trip()?;
            self.samples.trips_us.push(trip.as_secs_f64() * 1e6);
        }
        let mut stream = connect(&self.network, self.to)?;
        stream.write_all(b"d")?;
        let (piece, begin) = (vec![0; PIECE_BYTES], Instant::now());
        (0..(mib as usize) << 20).step_by(PIECE_BYTES).try_for_each(|_| stream.write_all(&piece))?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_exact(&mut [0])?;
        self.samples.speeds.push(f64::from(mib) / begin.elapsed().as_secs_f64());
        Ok(())
    }
}

/// Connects from a network namespace, which takes a thread of its own.
///
/// # Errors
/// Those of connect(2).
pub fn connect(network: &File, to: SocketAddr) -> std::io::Result<TcpStream> {
    let there = || {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        TcpStream::connect_timeout(&to, PATIENCE)
    };
    let stream = std::thread::scope(|scope| scope.spawn(there).join()).unwrap_or_else(|_| Err(std::io::ErrorKind::Other.into()))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    Ok(stream)
}

/// Packets that the first node has carried between its processes that are away and others, since the oldest of these left.
///
/// # Errors
/// If its daemon does not run.
pub fn carried_by_home(cluster: &Cluster) -> Result<u64> {
    carried(cluster, 0, |_| true)
}

/// Those that a node's daemon itself has carried. Fast lanes have other names than the devices that it reads.
///
/// # Errors
/// If it does not run.
pub fn carried_by_daemon(cluster: &Cluster, node: usize) -> Result<u64> {
    carried(cluster, node, |device| !device.starts_with('-'))
}

/// Those that a node has sent or received by fast lanes.
///
/// # Errors
/// If its daemon does not run.
pub fn carried_by_lanes(cluster: &Cluster, node: usize) -> Result<u64> {
    carried(cluster, node, |device| device.starts_with('-'))
}

/// `is_counted`: which devices, by what follows the common part of their names.
fn carried(cluster: &Cluster, node: usize, is_counted: impl Fn(&str) -> bool) -> Result<u64> {
    let pid = cluster.daemon_pid(node).ok_or_else(|| bad("a daemon has gone"))?;
    let table = fs::read_to_string(format!("/proc/{pid}/net/dev")).map_err(failed("reading the counters of a node's interfaces"))?;
    let guests = table.lines().filter(|line| line.trim_start().strip_prefix("mosix").is_some_and(&is_counted));
    // Received and sent packets.
    let numbers =
        guests.flat_map(|line| [2, 10].map(|at| line.split_ascii_whitespace().nth(at).and_then(|number| number.parse::<u64>().ok())));
    Ok(numbers.flatten().sum())
}

fn talk(error: std::io::Error) -> BenchError {
    failed("talking to a server")(error)
}

fn bad(why: impl Into<String>) -> BenchError {
    BenchError::Run { what: "measuring ways to a server".into(), why: why.into() }
}
