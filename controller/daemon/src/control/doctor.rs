//! `mosixctl doctor`: what this machine lets us do, what is used instead of what it does not, and what that costs.
//!
//! Everything here has been found out elsewhere, at start or by trying; this only puts it in words. How this node fits to others [`pairs`] finds out.

use std::rc::Rc;

use anyhow::Result;
use mosix_api::control::{Check, Health};
use mosix_config::Watch;
use mosix_pages::TrackKind;
use mosix_pages::track::{BEST_FIRST, is_supported};
use mosix_policy::{NodeId, Standing};
use mosix_probe::{HookState, Lost};
use mosix_scheduler::explain::unlike_cpus;

use crate::daemon::Daemon;
use crate::pairs;

/// Number of CAP_SYS_RESOURCE in the kernel's list.
const CAP_SYS_RESOURCE: u32 = 24;

/// A loss of speed that is worth a word.
const MUCH_LOSS: f64 = 0.05;

/// Looks at everything.
pub(crate) async fn examine(daemon: &Rc<Daemon>) -> Result<Vec<Check>> {
    let (pairs, moving) = tokio::join!(pairs::examine(&daemon.pairs, None), daemon.shims.examine());
    let mut checks = vec![members(daemon)];
    checks.extend(super::troubles::own(daemon).into_iter().map(|(what, text)| check(what, Health::Missing, text)));
    let stopped = super::troubles::stopped_jobs(daemon).await;
    checks.extend(stopped.troubles.into_iter().map(|text| check("jobs", Health::Missing, text)));
    checks.extend(pairs?);
    checks.push(shims(daemon));
    checks.extend(moving);
    checks.extend([c_library(), tracking(daemon), probe(daemon)]);
    checks.extend(daemon.scheduler.probe().1.iter().map(hook));
    checks.extend([ipc(daemon), speed(daemon), cpu(daemon, None), guest_weight(daemon), daemon.memory.check(), privileges()]);
    Ok(checks)
}

/// Looks at what concerns this node and others, or a certain one.
pub(crate) async fn examine_pairs(daemon: &Rc<Daemon>, other: Option<&str>) -> Result<Vec<Check>> {
    let mut checks = pairs::examine(&daemon.pairs, other).await?;
    checks.push(cpu(daemon, other));
    Ok(checks)
}

fn check(what: &str, state: Health, detail: impl Into<String>) -> Check {
    Check { what: what.to_owned(), state, detail: detail.into() }
}

fn members(daemon: &Daemon) -> Check {
    let (all, own) = (daemon.node.identity.members(), daemon.node.id());
    let is_silent = |id: NodeId| id != own && daemon.scheduler.standing(id) != Standing::Alive;
    let silent: Vec<String> = all.iter().filter(|member| is_silent(NodeId(member.id))).map(|member| member.name.clone()).collect();
    // Of a large cluster a node knows a part only.
    if silent.is_empty() || all.len() > daemon.scheduler.params.window_len {
        return check("members", Health::Good, format!("{} listed, {} responding", all.len(), all.len() - silent.len()));
    }
    check("members", Health::Missing, format!("no answer from {} of {}: {}", silent.len(), all.len(), silent.join(", ")))
}

/// What carries processes.
fn shims(daemon: &Daemon) -> Check {
    let (Some(pid), others) = daemon.shims.census() else {
        return check("shims", Health::Missing, "mosix-shim is starting: no process can be moved until it is up");
    };
    let mut text = format!("mosix-shim (process {pid}) owns the node's port and keeps running if mosixd exits");
    if others.for_sessions > 0 {
        text += &format!("; shims for login sessions: {}", others.for_sessions);
    }
    if others.for_guests > 0 {
        text += &format!("; shims for guests: {}", others.for_guests);
    }
    if others.replaced > 0 {
        text += &format!("; shims of an earlier version or configuration, which exit with their last process: {}", others.replaced);
    }
    check("shims", Health::Good, text)
}

fn c_library() -> Check {
    let (state, detail) = match mosix_attributes::patch::missing_in_own_library() {
        None => match mosix_attributes::patch::try_on_child() {
            Ok(()) => (Health::Good, "all patches fit, and that of the CPU clocks has worked in a test".to_owned()),
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => {
                (Health::Good, "all patches fit; none was tested, because /bin/sh does not use this library".to_owned())
            }
            Err(error) => (Health::Missing, format!("a patch has failed in a test, so this node can hold no guests: {error}")),
        },
        Some(what) => {
            let advice = "if it has just been upgraded, restart mosixd";
            (Health::Slow, format!("{what} cannot be patched, so balancing leaves the programs that use this library at home; {advice}"))
        }
    };
    check("C library", state, detail)
}

fn tracking(daemon: &Daemon) -> Check {
    let wanted = daemon.node.config.moving.track.kind();
    let Some(kind) = wanted.or_else(|| BEST_FIRST.into_iter().find(|kind| is_supported(*kind))).filter(|kind| is_supported(*kind)) else {
        return check("changed pages", Health::Missing, "this kernel does not support the method in moving.track: use \"auto\"");
    };
    let (state, cost) = match kind {
        TrackKind::SoftDirty => (Health::Good, "each scan of the page tables pauses the process for a few ms per GiB"),
        TrackKind::Mixed => (Health::Good, "2 ms of downtime per GiB, and up to 15 ms to read the remaining pages"),
        TrackKind::WriteProtect => (Health::Slow, "2 ms of downtime per GiB; during a move, mremap across a new and an old mapping fails"),
        TrackKind::Content => (Health::Slow, "each round reads and hashes all memory: about 300 ms of downtime per GiB"),
    };
    check("changed pages", state, format!("{kind}: {cost}"))
}

fn probe(daemon: &Daemon) -> Check {
    let (by, lost) = (daemon.scheduler.probe().0, daemon.scheduler.sample().lost);
    let state = if by.starts_with("bpf") && lost == Lost::default() { Health::Good } else { Health::Slow };
    let missing = match (lost.exits, lost.totals) {
        (0, 0) => String::new(),
        (exits, events) => {
            format!("; not counted because buffers were full: process exits {exits}, messages and calls {events}")
        }
    };
    check("measuring", state, if by.is_empty() { "not started yet".to_owned() } else { by + &missing })
}

fn hook(state: &HookState) -> Check {
    let what = format!("hook {}", state.hook);
    match &state.why_not {
        None => check(&what, Health::Good, state.measures),
        Some(why) => check(&what, Health::Slow, format!("{}: unavailable: {why}. Fallback: {}", state.measures, state.instead)),
    }
}

fn ipc(daemon: &Daemon) -> Check {
    let measuring = &daemon.node.config.measuring;
    match measuring.ipc {
        Watch::Off => {
            check("communication", Health::Slow, "not watched (measuring.ipc): communication with home and between processes is unknown")
        }
        Watch::Always => check("communication", Health::Good, "watched all the time: exact, but slows every system call on this machine"),
        Watch::Windows => {
            let (window, every) = (measuring.window_ms, measuring.every_ms);
            check("communication", Health::Good, format!("watched for {window} ms every {every} ms: rates are estimates"))
        }
    }
}

fn guest_weight(daemon: &Daemon) -> Check {
    let config = &daemon.node.config;
    let (state, text) = if config.cgroup_roots().is_ok_and(|roots| roots.guest_weight_file().is_some()) {
        (Health::Good, format!("guests have cpu.weight {}; other cgroups have 100 by default", config.node.guest_cpu_weight))
    } else {
        (Health::Slow, "guests do not yield to this node's programs: enable the cgroup-v2 controller `cpu` for node.freezer_root".into())
    };
    check("guests' CPU", state, text)
}

fn speed(daemon: &Daemon) -> Check {
    let origin = if daemon.node.config.node.speed.is_some() { "configured" } else { "best measurement" };
    let (steal, clock) = (daemon.scheduler.sample().steal, mosix_probe::speed::clock());
    let state = if steal < MUCH_LOSS && clock > 1.0 - MUCH_LOSS { Health::Good } else { Health::Slow };
    let (steal, clock) = (steal * 100.0, clock * 100.0);
    check(
        "speed",
        state,
        format!("{:.3} ({origin}); steal time {steal:.1} %, CPU frequency limit {clock:.0} % of the maximum", daemon.scheduler.speed()),
    )
}

/// Who cannot take whose processes.
fn cpu(daemon: &Daemon, other: Option<&str>) -> Check {
    let (there, here) = unlike_cpus(&daemon.scheduler, other);
    let told = |what: &str, nodes: &[String]| (!nodes.is_empty()).then(|| format!("{what}: {}", nodes.join("; ")));
    let away = told("processes started here cannot run on nodes that lack CPU features", &there);
    let guests = told("processes started on these nodes cannot run here, because this CPU lacks features", &here);
    let all: Vec<String> = away.into_iter().chain(guests).collect();
    if all.is_empty() {
        check("cpu", Health::Good, "compatible with the CPUs of all known nodes, in both directions")
    } else {
        let [now, with_baseline, most] = mosix_scheduler::explain::directions(&daemon.scheduler);
        let gain = format!(
            "Programs move in {now} of {most} directions between the known nodes; with `mosixctl run --baseline`, in {with_baseline}"
        );
        check("cpu", Health::Slow, format!("{}. {gain}", all.join(". ")))
    }
}

fn privileges() -> Check {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    match mosix_sys::procfs::hex(&status, "CapEff") {
        Some(mask) if mask >> CAP_SYS_RESOURCE & 1 == 1 => check("privileges", Health::Good, "all required capabilities"),
        Some(_) => check("privileges", Health::Missing, "no CAP_SYS_RESOURCE: resource limits cannot be raised"),
        None => check("privileges", Health::Missing, "cannot read /proc/self/status"),
    }
}
