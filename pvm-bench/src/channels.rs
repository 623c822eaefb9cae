//! What pipes and Unix sockets cost between two processes of one home, of which none, one or both are away; and what it costs a process to start others.
//!
//! Each kind of channel has a pair of processes for each place, so that all are measured in turn, in one run. A pipe that others may read, too, is *served*: what is read from
//! it is asked of home.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use clap::Args;
use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, Node, StopFlag, find_beside};
use nix::sys::signal::Signal;
use serde::Serialize;

use crate::cluster::{Cluster, ClusterSpec};
use crate::lab_args::unlimited_lab;
use crate::trips::{self, Row, Samples, TripArgs};
use crate::{BenchError, Result, failed, save_json};

const NODES: usize = 3;
/// For an answer.
const PATIENCE: Duration = Duration::from_secs(60);
/// What `talk` calls them, and what we do.
const KINDS: [(&str, &str); 3] = [("pipes", "pipes"), ("socket", "Unix socket"), ("shared", "served pipes")];
/// Where both processes of a pair go, if anywhere.
const PLACES: [(&str, [Option<&str>; 2]); 4] = [
    ("both at home", [None, None]),
    ("one away", [None, Some("node2")]),
    ("both away, on two nodes", [Some("node3"), Some("node2")]),
    ("both away, on one node", [Some("node2"), Some("node2")]),
];

/// Round trips and throughput over pipes and Unix sockets between two processes of one home, of which none, one or both are away
#[derive(Debug, Args)]
pub struct ChannelsArgs {
    #[command(flatten)]
    trips: TripArgs,
    /// Round trips in a round
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    messages: u32,
    /// Processes that one at home and one that is away start in a round
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    forks: u32,
    /// Which lab; two at once need two ids
    #[arg(long, default_value = "channels")]
    id: String,
}

/// All that was measured.
#[derive(Debug, Serialize)]
struct Report {
    channels: Vec<Row>,
    /// To start a process and wait for its end, at home and away: median of the rounds.
    fork_us: [f64; 2],
}

/// Starts a lab, measures, prints, and takes it down.
///
/// # Errors
/// If the lab or a move fails.
pub fn command(args: &ChannelsArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let lab = unlimited_lab(&args.id, args.trips.run_dir(), NODES)?;
    let report = measure(&lab, args, &stop)?;
    lab.down()?;
    trips::print("between two of one home", &report.channels);
    println!("a process and its end: {:.0} us at home, {:.0} us away", report.fork_us[0], report.fork_us[1]);
    save_json(&report, args.trips.json.as_deref())
}

fn measure(lab: &Lab, args: &ChannelsArgs, stop: &StopFlag) -> Result<Report> {
    lab.set_quota(false)?;
    let cluster = Cluster::boot(lab, &ClusterSpec { balance: false, ..ClusterSpec::default() }, stop)?;
    let [home, ..] = lab.nodes() else { return Err(bad("the lab has lost a node")) };
    let mut pairs = Vec::new();
    for (kind, name) in KINDS {
        for (place, targets) in PLACES {
            pairs.push((format!("{name}, {place}"), Group::start(home, kind, &cluster, &targets)?, Samples::default()));
        }
    }
    let mut forks = [
        (Group::start(home, "forks", &cluster, &[])?, Samples::default()),
        (Group::start(home, "forks", &cluster, &[Some("node2")])?, Samples::default()),
    ];
    for _ in 0..args.trips.rounds {
        for (_, group, samples) in &mut pairs {
            stop.check()?;
            let answer = group.ask(&format!("{} {}", args.messages, args.trips.mib))?;
            let mut figures: Vec<f64> = answer.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect();
            samples.speeds.extend(figures.pop());
            samples.trips_us.append(&mut figures);
        }
        for (group, samples) in &mut forks {
            let begin = Instant::now();
            group.ask(&args.forks.to_string())?;
            samples.trips_us.push(begin.elapsed().as_secs_f64() * 1e6 / f64::from(args.forks));
        }
    }
    let channels = pairs.into_iter().map(|(name, _, samples)| samples.row(name)).collect();
    Ok(Report { channels, fork_us: forks.map(|(_, samples)| samples.row("").median_us) })
}

/// `talk` and its processes. It ends with its connection.
struct Group {
    _leader: Child,
    orders: UnixStream,
    answers: BufReader<UnixStream>,
}

impl Group {
    /// Starts it at home; its processes go to these targets.
    fn start(home: &Node, kind: &str, cluster: &Cluster, targets: &[Option<&str>]) -> Result<Self> {
        let talk = || -> std::io::Result<_> {
            let (orders, theirs) = UnixStream::pair()?;
            orders.set_read_timeout(Some(PATIENCE))?;
            Ok((BufReader::new(orders.try_clone()?), orders, OwnedFd::from(theirs.try_clone()?), OwnedFd::from(theirs)))
        };
        let (answers, orders, stdin, stdout) = talk().map_err(failed("making a socket"))?;
        let exec = Exec::new([find_beside("talk")?.into_os_string(), kind.into()]).cwd("/").stdin(stdin).stdout(stdout);
        let leader = home.spawn(exec.signal_on_disconnect(Signal::SIGKILL))?;
        let mut group = Self { _leader: leader, orders, answers };
        let pids = group.answer()?;
        for (pid, target) in pids.split_ascii_whitespace().zip(targets) {
            let Some(target) = target else { continue };
            let pid = pid.parse().map_err(|_| bad(format!("`{pid}` is no process")))?;
            match cluster.ask(0, &Request::Migrate { pid, target: (*target).to_owned() })? {
                Reply::Moved(_) => {}
                other => return Err(bad(format!("a process did not move: {other:?}"))),
            }
        }
        Ok(group)
    }

    fn ask(&mut self, order: &str) -> Result<String> {
        self.orders.write_all(format!("{order}\n").as_bytes()).map_err(failed("asking processes to talk"))?;
        self.answer()
    }

    fn answer(&mut self) -> Result<String> {
        let mut line = String::new();
        match self.answers.read_line(&mut line).map_err(failed("waiting for processes that talk"))? {
            0 => Err(bad("processes that talk have ended")),
            _ => Ok(line),
        }
    }
}

fn bad(why: impl Into<String>) -> BenchError {
    BenchError::Run { what: "measuring channels".into(), why: why.into() }
}
