//! What is shown of the node's state: status, processes, counters.

use std::collections::BTreeSet;

use mosix_api::control::{GuestRow, NodeRow, ObservedRow, ProcessRow, Stats, Status};
use mosix_api::format::count;
use mosix_api::view::View;
use mosix_policy::{Balancing, Stance};
use mosix_protocol::local::{Guest, PostCopyEnd, Process};
use mosix_scheduler::{Migrator as _, measure, process};

use super::troubles;
use crate::daemon::Daemon;
use crate::{checkpoints, rules};

/// A native process is listed by `ps` if it wants at least so much CPU.
const LISTED_DEMAND: f64 = 0.2;

/// Reads `jobs.dir`, so it is for requests and not for periodic records.
pub(super) async fn status_with_jobs(daemon: &Daemon) -> Status {
    let stopped = troubles::stopped_jobs(daemon).await;
    let status = status(daemon);
    Status { health: [stopped.troubles, vec![status.health], stopped.remarks].concat().join("; "), ..status }
}

/// [`guests`], and the jobs that other nodes have handed over.
pub(super) async fn guests_with_jobs(daemon: &Daemon) -> anyhow::Result<Vec<GuestRow>> {
    let jobs = crate::jobs::overview::guests(&daemon.jobs).await?;
    Ok([guests(daemon), jobs].concat())
}

fn status(daemon: &Daemon) -> Status {
    let nodes = daemon.scheduler.members();
    let up = nodes.iter().filter(|row| is_up(row)).count();
    let silent = troubles::silent(&nodes);
    let silent = (!silent.is_empty()).then(|| format!("no answer from {}", troubles::list(&silent)));
    let others: Vec<&str> = nodes.iter().filter(|row| row.state == "incompatible").map(|row| row.name.as_str()).collect();
    let others = (!others.is_empty())
        .then(|| format!("another protocol on {}: no processes are exchanged until all have the same release", troubles::list(&others)));
    let wrong = silent.into_iter().chain(others).chain(troubles::own(daemon).into_iter().map(|(_, text)| text));
    let mut health = wrong.fold(String::new(), |all, text| all + &text + "; ");
    health += &format!("{up} of {} nodes up, total load {:.1}", nodes.len(), nodes.iter().fold(0.0, |sum, row| sum + row.load));
    let unknown: Vec<&str> = nodes.iter().filter(|row| row.state == "unknown").map(|row| row.name.as_str()).collect();
    if !unknown.is_empty() {
        health.push_str(&format!("; no contact yet with: {}", troubles::list(&unknown)));
    }
    // The package's prerm looks for these words.
    match daemon.scheduler.stance() {
        Stance::Open => {}
        Stance::Evict => health.push_str("; this node sends its guests away"),
        Stance::Drain => health.push_str("; this node is being drained"),
    }
    if let Some(why) = daemon.scheduler.why_closed() {
        health.push_str(&format!("; {why}"));
    }
    let balancing = daemon.scheduler.balancing();
    let observed = daemon.scheduler.observed();
    match observed {
        Some(ObservedRow { moves, gain_s, for_s }) => health.push_str(&format!(
            "; balancing only observes at this node: in {for_s:.0} s it would have made {}, to gain {gain_s:.0} s",
            count(moves, "move", "moves")
        )),
        None if balancing == Balancing::Off => health.push_str("; balancing is off at this node"),
        None => {}
    }
    Status { health, this_node: daemon.node.identity.name().to_owned(), balance: Some(balancing == Balancing::On), observed, nodes }
}

/// All that `mosixctl top` shows but events.
pub(crate) fn view(daemon: &Daemon) -> View {
    let Status { health, this_node, nodes, .. } = status(daemon);
    View { this_node, health, nodes, processes: processes(daemon, false), guests: guests(daemon) }
}

pub(super) fn is_up(row: &NodeRow) -> bool {
    matches!(row.state.as_str(), "up" | "closed")
}

/// The processes of this home.
pub(crate) fn processes(daemon: &Daemon, all: bool) -> Vec<ProcessRow> {
    let (moved, sample) = (daemon.shims.processes(), daemon.scheduler.sample());
    // One that moves before any sample has seen it is listed, too.
    let is_sampled = |pid: i32| sample.processes.iter().any(|process| process.pid as i32 == pid);
    let is_away = |(pid, process): &(&i32, &Process)| process.has_left(daemon.node.id()) || !is_sampled(**pid);
    let mut rows: Vec<ProcessRow> = moved.iter().filter(is_away).map(|(pid, process)| away_row(daemon, *pid, process)).collect();
    let away: BTreeSet<i32> = rows.iter().map(|row| row.pid).collect();
    let natives = sample.processes.iter().filter(|process| !process.nested && !away.contains(&(process.pid as i32)));
    let borrows = |pid: u32| daemon.memory.of_process(pid.cast_signed()).is_some();
    rows.extend(
        natives.filter(|process| all || process.demand >= LISTED_DEMAND || borrows(process.pid)).map(|process| native_row(daemon, process)),
    );
    rows.sort_by_key(|row| row.pid);
    rows
}

/// The processes of other homes that run here, as of the last sample, or still need pages from here.
pub(crate) fn guests(daemon: &Daemon) -> Vec<GuestRow> {
    let (sample, guests) = (daemon.scheduler.sample(), daemon.shims.guests());
    let row = |guest: &Guest| {
        let (home, since_s) = (guest.home.clone(), guest.since.elapsed().as_secs_f64());
        if let Some(PostCopyEnd::Supplying { shim_pid, home_pid, command, uid }) = guest.postcopy.clone() {
            return Some(GuestRow { pid: shim_pid, home, home_pid, command, uid, since_s, rss_bytes: guest.memory_bytes });
        }
        let process = sample.processes.iter().find(|process| Some(process.pid as i32) == guest.outer_pid)?;
        Some(GuestRow {
            pid: process.pid as i32,
            home,
            home_pid: process.inner_pid as i32,
            command: process.comm.to_string(),
            uid: process.uid,
            since_s,
            rss_bytes: process.rss_bytes,
        })
    };
    let mut rows: Vec<GuestRow> = guests.values().filter(|guest| guest.home != daemon.node.identity.name()).filter_map(row).collect();
    rows.sort_by_key(|row| row.pid);
    rows
}

fn away_row(daemon: &Daemon, pid: i32, info: &Process) -> ProcessRow {
    let state = match (info.moving, info.stopped) {
        (true, _) => "moving",
        (_, true) => "stopped",
        _ => "running",
    };
    ProcessRow {
        pid,
        command: info.comm.clone(),
        uid: info.uid,
        node: daemon.node.name_of(info.node),
        since_s: info.since.elapsed().as_secs_f64(),
        // Told of all together, for the root.
        cpu_s: if pid == info.root { info.work_s / daemon.scheduler.speed() } else { 0.0 },
        rss_bytes: if pid == info.root { info.rss_bytes } else { 0 },
        moves: daemon.scheduler.history(info.root).map_or(0, |history| history.moves).max(info.moves),
        state: state.to_owned(),
        rules: rules::short(&daemon.rules, pid),
        paging: None,
    }
}

fn native_row(daemon: &Daemon, process: &mosix_probe::ProcessSample) -> ProcessRow {
    let is_moving = daemon.scheduler.is_leaving(u64::from(process.pid));
    let history = daemon.scheduler.history(process.pid.cast_signed());
    let state = match process.state {
        _ if is_moving => "moving",
        mosix_probe::State::Stopped | mosix_probe::State::Traced => "stopped",
        _ if process.demand >= LISTED_DEMAND => "running",
        _ => "idle",
    };
    ProcessRow {
        pid: process.pid as i32,
        command: process.comm.to_string(),
        uid: process.uid,
        node: daemon.node.identity.name().to_owned(),
        since_s: history.as_ref().map_or_else(|| measure::age_s(process), |history| history.since.elapsed().as_secs_f64()),
        cpu_s: process.cpu_ns as f64 / 1e9,
        rss_bytes: process.rss_bytes,
        moves: history.map_or(0, |history| history.moves),
        state: state.to_owned(),
        rules: rules::short(&daemon.rules, process.pid as i32),
        paging: daemon.memory.of_process(process.pid as i32),
    }
}

/// Counters, with what mosixd and its shims use.
pub(crate) fn stats(daemon: &Daemon) -> Stats {
    let status = status(daemon);
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let mut stats = Stats {
        probe: daemon.scheduler.probe().0,
        events_dropped: daemon.recorder.dropped(),
        nodes: count(status.nodes.len()),
        nodes_up: count(status.nodes.iter().filter(|row| is_up(row)).count()),
        nodes_silent: count(troubles::silent(&status.nodes).len()),
        checkpoints_failing: count(checkpoints::failing(&daemon.checkpoints).len()),
        memory_short: daemon.scheduler.memory_trouble().is_some(),
        balance: daemon.scheduler.balancing() == Balancing::On,
        ..daemon.scheduler.stats()
    };
    if let Some(own) = status.nodes.into_iter().find(|row| row.name == status.this_node) {
        (stats.load, stats.cpus, stats.speed) = (own.load, own.cpus, own.speed);
        (stats.memory_total_bytes, stats.memory_free_bytes) = (own.memory_total_bytes, own.memory_free_bytes);
        (stats.guests, stats.away) = (own.guests, own.away);
        let paging = own.paging.unwrap_or_default();
        (stats.memory_lent_bytes, stats.memory_borrowed_bytes) = (paging.lent_bytes, paging.borrowed_bytes);
        stats.far_fault_rate = paging.faults_per_s;
    }
    let all: Vec<i32> = daemon.shims.pids().into_iter().chain([std::process::id() as i32]).collect();
    stats.daemon_cpu_s = all.iter().filter_map(|pid| process::cpu_s(*pid)).sum();
    stats.daemon_rss_bytes = all.iter().filter_map(|pid| mosix_sys::procfs::resident_bytes(*pid)).sum();
    stats
}
