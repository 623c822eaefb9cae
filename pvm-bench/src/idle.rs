//! What the daemons of an idle cluster cost.

use std::io::Read as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use mosix_api::control::{Reply, Request};
use mosix_lab::{Child, Exec, Lab, StopFlag};
use nix::sys::signal::Signal;
use serde::Serialize;

use crate::cluster::{Cluster, ClusterSpec};
use crate::lab_args::LabArgs;
use crate::save_json;
use crate::stats::extremes_and_median;
use crate::{BenchError, Result};

/// After boot, until caches are filled and all nodes have heard of each other.
const SETTLE: Duration = Duration::from_secs(3);

/// What the daemons of an idle cluster cost
#[derive(Debug, Args)]
pub struct IdleArgs {
    /// Seconds to look
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Gossip and decision period, ms
    #[arg(long, default_value_t = 1000)]
    period_ms: u64,
    /// Sleeping processes of the first workstation that have moved to the others
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u16).range(0..=2000))]
    away: u16,
    /// Also write the result as JSON
    #[arg(long)]
    json: Option<PathBuf>,
    #[command(flatten)]
    lab: LabArgs,
}

/// One daemon's use.
#[derive(Debug, Clone, Serialize)]
pub struct DaemonUse {
    /// Share of one CPU.
    pub cpu: f64,
    /// Resident memory, bytes (programs and libraries that all daemons share are in each of these).
    pub rss_bytes: u64,
    /// Memory that is this daemon's alone, bytes.
    pub private_bytes: u64,
    /// Gossip datagrams sent per second.
    pub datagrams_per_s: f64,
}

/// Starts a lab, measures, prints, and takes it down.
///
/// # Errors
/// As [`measure`].
pub fn command(args: IdleArgs) -> Result<()> {
    let stop = StopFlag::install()?;
    let lab = args.lab.up(false)?;
    let uses = measure_away(&lab, args.period_ms, args.away.into(), Duration::from_secs(args.seconds), &stop)?;
    println!("{} idle daemons with their shims, period {} ms, over {} s; median (least-most):", uses.len(), args.period_ms, args.seconds);
    match uses.split_first().filter(|_| args.away > 0) {
        Some((home, others)) => {
            print("home of the processes that are away", std::slice::from_ref(home));
            print("the other nodes", others);
        }
        None => print("all nodes", &uses),
    }
    save_json(&uses, args.json.as_deref())?;
    Ok(lab.down()?)
}

fn print(whose: &str, uses: &[DaemonUse]) {
    println!("{whose}");
    println!("  CPU          {} % of one CPU", spread(uses, |one| one.cpu * 100.0, 3));
    println!("  resident     {} MiB", spread(uses, |one| one.rss_bytes as f64 / 1048576.0, 1));
    println!("  of it alone  {} MiB", spread(uses, |one| one.private_bytes as f64 / 1048576.0, 1));
    println!("  datagrams    {} per s", spread(uses, |one| one.datagrams_per_s, 2));
}

/// Measures all daemons over `duration`, in a lab where nothing else runs.
///
/// # Errors
/// If the cluster does not come up, or a daemon goes away.
pub fn measure(lab: &Lab, period_ms: u64, duration: Duration, stop: &StopFlag) -> Result<Vec<DaemonUse>> {
    measure_away(lab, period_ms, 0, duration, stop)
}

/// The same while so many sleeping processes of the first node are on the others.
fn measure_away(lab: &Lab, period_ms: u64, away: usize, duration: Duration, stop: &StopFlag) -> Result<Vec<DaemonUse>> {
    lab.set_quota(false)?;
    let cluster = Cluster::boot(lab, &ClusterSpec { period_ms, ..ClusterSpec::default() }, stop)?;
    let _sleepers = send_away(lab, &cluster, away, stop)?;
    std::thread::sleep(SETTLE);
    let before = cluster.stats()?;
    let started = Instant::now();
    while started.elapsed() < duration {
        stop.check()?;
        std::thread::sleep(Duration::from_millis(100));
    }
    let elapsed_s = started.elapsed().as_secs_f64();
    let after = cluster.stats()?;
    let uses = before.iter().zip(&after).enumerate().map(|(index, (before, after))| DaemonUse {
        cpu: (after.daemon_cpu_s - before.daemon_cpu_s) / elapsed_s,
        rss_bytes: after.daemon_rss_bytes,
        private_bytes: cluster.daemon_pid(index).into_iter().chain(cluster.shims(index)).map(private_bytes).sum(),
        datagrams_per_s: (after.gossip_sent - before.gossip_sent) as f64 / elapsed_s,
    });
    Ok(uses.collect())
}

/// Starts so many sleeping processes on the first node, in one login session, and moves them to the others in turn.
fn send_away(lab: &Lab, cluster: &Cluster, count: usize, stop: &StopFlag) -> Result<Option<Child>> {
    let Some((home, others)) = lab.nodes().split_first().filter(|(_, others)| count > 0 && !others.is_empty()) else { return Ok(None) };
    let (mut pids, to) = std::io::pipe().map_err(crate::failed("making a pipe"))?;
    let line = format!("for i in $(seq {count}); do sleep infinity >/dev/null & echo $!; done; exec >/dev/null; wait");
    let shell = home.spawn(Exec::new(["sh", "-c", &line]).stdout(to).signal_on_disconnect(Signal::SIGKILL))?;
    let mut text = String::new();
    pids.read_to_string(&mut text).map_err(crate::failed("starting processes"))?;
    for (pid, node) in text.lines().filter_map(|pid| pid.parse().ok()).zip(others.iter().cycle()) {
        stop.check()?;
        match cluster.ask(0, &Request::Migrate { pid, target: node.name.clone() })? {
            Reply::Moved(_) => {}
            other => return Err(BenchError::Run { what: "moving a sleeping process".into(), why: format!("{other:?}") }),
        }
    }
    Ok(Some(shell))
}

/// Private pages of a process, from the kernel's own sum.
fn private_bytes(pid: i32) -> u64 {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    let kib = |key: &str| rollup.lines().find_map(|line| line.strip_prefix(key)?.split_ascii_whitespace().next()?.parse::<u64>().ok());
    (kib("Private_Clean:").unwrap_or(0) + kib("Private_Dirty:").unwrap_or(0)) * 1024
}

/// Least, median and most of a figure, for people.
#[must_use]
pub fn spread(uses: &[DaemonUse], figure: impl Fn(&DaemonUse) -> f64, digits: usize) -> String {
    let text = |(least, median, most)| format!("{median:.digits$} ({least:.digits$}-{most:.digits$})");
    extremes_and_median(uses.iter().map(figure)).map_or_else(|| "-".into(), text)
}
