//! The fault matrix: each party of a move is killed (SIGKILL), and the target's link is cut, at each fail point of a real move.
//!
//! Whatever happens: at most one body runs, exactly one unless what held it at its node or at home died, which `mosixd` never does; the counter's
//! file has every number once; its parent and its terminal notice nothing but, perhaps, one end; a move works afterwards, and nothing is left.

use nix::sys::signal::Signal;

use crate::bed::{Bed, eventually};
use crate::job::{End, Job};
use crate::processes;
use crate::steps::{self, FailPoint, Route, helper};

/// Who is hit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    /// `mosixd` alone, which carries nothing.
    HomeMosixd,
    SourceMosixd,
    TargetMosixd,
    /// The node's shim alone, which has the port.
    SourceShim,
    TargetShim,
    /// The shim of its login session at home, alone.
    HomeSession,
    /// The shim that carries what moves, alone.
    SourceGuest,
    TargetGuest,
    /// With its shims.
    HomeDaemon,
    SourceDaemon,
    SourceAgent,
    SourceCriu,
    TargetDaemon,
    TargetAgent,
    TargetCriu,
    /// The cable of the target, until the move is answered.
    Link,
    /// The process that moves, by its number at home.
    Itself,
}

/// From `node1`, or from `node2`, to the next node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Way {
    source: usize,
    target: usize,
    /// What moves is a process with a child.
    is_tree: bool,
}

const AWAY: Way = Way { source: 0, target: 1, is_tree: false };
const HOP: Way = Way { source: 1, target: 2, is_tree: false };

fn start(bed: &Bed, mark: &str, way: Way) -> Job {
    let job = Job::start_as(bed, mark, way.is_tree);
    if way.source != 0 {
        let source = bed.node(way.source).name.clone();
        bed.must_move(job.pid(), &source);
        assert_eq!(job.settled(bed), Some(source));
    }
    job
}

/// Hits the victim. `false` if there is none now.
fn hit(bed: &Bed, way: Way, victim: Victim, itself: Option<i32>) -> bool {
    let pid = match victim {
        Victim::Itself => itself,
        Victim::HomeMosixd => Some(bed.daemon(0)),
        Victim::SourceMosixd => Some(bed.daemon(way.source)),
        Victim::TargetMosixd => Some(bed.daemon(way.target)),
        Victim::HomeDaemon => return kill_all(bed, 0),
        Victim::SourceDaemon => return kill_all(bed, way.source),
        Victim::TargetDaemon => return kill_all(bed, way.target),
        Victim::SourceShim => Some(bed.shim(way.source)),
        Victim::TargetShim => Some(bed.shim(way.target)),
        Victim::HomeSession => bed.session_shims(0).pop(),
        Victim::SourceGuest => bed.guest_shims(way.source).first().copied(),
        Victim::TargetGuest => bed.guest_shims(way.target).first().copied(),
        Victim::SourceAgent => helper(bed, way.source, "mosix-agent"),
        Victim::TargetAgent => helper(bed, way.target, "mosix-agent"),
        Victim::SourceCriu => helper(bed, way.source, "criu"),
        Victim::TargetCriu => helper(bed, way.target, "criu"),
        Victim::Link => {
            bed.set_link(way.target, false);
            return true;
        }
    };
    let kill = |pid: &i32| match victim {
        Victim::SourceCriu => processes::kill_dumping(*pid),
        Victim::HomeMosixd
        | Victim::SourceMosixd
        | Victim::TargetMosixd
        | Victim::SourceShim
        | Victim::TargetShim
        | Victim::HomeSession
        | Victim::SourceGuest
        | Victim::TargetGuest => processes::end(*pid),
        _ => processes::kill(*pid, Signal::SIGKILL),
    };
    pid.inspect(kill).is_some()
}

fn kill_all(bed: &Bed, node: usize) -> bool {
    bed.kill_daemon(node);
    true
}

/// Runs one cell of the matrix. Returns whether the victim existed at that point.
fn one(bed: &mut Bed, mark: &str, way: Way, point: FailPoint, victim: Victim) -> bool {
    let job = start(bed, mark, way);
    let known = bed.commit_records().len();
    let itself = processes::in_node(bed.lab_id(), "node1", job.pid());
    let route = Route { source: way.source, target: way.target };
    let (result, is_hit) = route.move_with(bed, job.pid(), point, || hit(bed, way, victim, itself));
    if victim == Victim::Link {
        bed.set_link(way.target, true);
    }
    let alone = match victim {
        Victim::HomeMosixd => Some(0),
        Victim::SourceMosixd => Some(way.source),
        Victim::TargetMosixd => Some(way.target),
        _ => None,
    };
    if let Some(node) = alone.filter(|_| is_hit) {
        bed.start_daemon(node);
        // It finds a move that goes on.
        eventually("the move has ended", || if bed.is_moving(job.pid()) { Err("not yet".into()) } else { Ok(()) });
    }
    let committed = bed.was_committed(known);
    println!(
        "{mark}: hit: {is_hit}, {}{}",
        result.as_ref().map_or_else(Clone::clone, |()| "moved".into()),
        if committed { ", committed" } else { "" }
    );
    let daemon = match victim {
        Victim::HomeDaemon => Some(0),
        Victim::SourceDaemon => Some(way.source),
        Victim::TargetDaemon => Some(way.target),
        _ => None,
    };
    if let Some(node) = daemon.filter(|_| is_hit) {
        bed.restart(node);
    }
    let shim = match victim {
        Victim::SourceShim => Some(way.source),
        Victim::TargetShim => Some(way.target),
        _ => None,
    };
    if let Some(node) = shim.filter(|_| is_hit) {
        bed.wait_for_port(node);
    }
    let was_carrier =
        matches!((victim, point), (Victim::TargetAgent | Victim::TargetGuest, FailPoint::Done) | (Victim::TargetAgent, FailPoint::Running));
    if is_hit && (victim == Victim::Itself || was_carrier) {
        // A frozen guest gets the signal when the move has ended. A running one outlives its agent for a moment.
        eventually("its parent has reaped it", || job.status().ok_or_else(|| "it has not".into()));
    }
    let place = job.settled(bed);
    assert_allowed(bed, mark, way, victim, is_hit, committed, place.as_deref());
    if is_hit && matches!(&result, Err(why) if why.contains("runs on")) && !matches!(victim, Victim::SourceDaemon | Victim::SourceGuest) {
        assert_eq!(place.as_deref(), Some(bed.node(way.source).name.as_str()), "{mark}: the daemon said that it runs on");
    }
    job.finish(bed, if place.is_some() { End::Asked } else { End::Killed });
    is_hit
}

/// It may only be where it was, or where it was to go; and may only have ended if who held it died.
fn assert_allowed(bed: &Bed, mark: &str, way: Way, victim: Victim, is_hit: bool, committed: bool, place: Option<&str>) {
    let (source, target) = (bed.node(way.source).name.as_str(), bed.node(way.target).name.as_str());
    let holder_died = is_hit
        && match victim {
            // A process that is away ends with the shim that holds its stub.
            Victim::HomeDaemon | Victim::HomeSession => committed || way.source != 0,
            // After the commit nobody needs the source.
            Victim::SourceDaemon | Victim::SourceGuest | Victim::SourceAgent => way.source != 0 && !committed,
            // After the commit the target holds it; a link that was cut then leaves a guest without its home until its lease ends.
            Victim::TargetDaemon | Victim::TargetGuest | Victim::TargetAgent | Victim::TargetCriu | Victim::Link => committed,
            Victim::HomeMosixd
            | Victim::SourceMosixd
            | Victim::TargetMosixd
            | Victim::SourceShim
            | Victim::TargetShim
            | Victim::SourceCriu => false,
            Victim::Itself => true,
        };
    if victim == Victim::Itself && is_hit {
        assert_eq!(place, None, "{mark}: it was killed");
    }
    match place {
        Some(place) if committed => assert_eq!(place, target, "{mark}: committed, but not there"),
        Some(place) => assert_eq!(place, source, "{mark}: not committed, but not where it was"),
        None => assert!(holder_died, "{mark}: it ended although nobody who held it died"),
    }
}

/// The points at which the victim must exist. At the others it may.
fn lifetime(victim: Victim) -> &'static [FailPoint] {
    use FailPoint::{Copied, Dumped, Received, Restored, Stopped};
    match victim {
        Victim::SourceCriu => &[Copied, Stopped, Dumped],
        Victim::TargetCriu => &[Received, Restored],
        Victim::TargetAgent => &FailPoint::ALL[1..],
        _ => &FailPoint::ALL,
    }
}

/// All fail points for one victim.
fn matrix(name: &str, way: Way, victim: Victim) {
    cells(name, FailPoint::ALL.map(|point| (way, victim, point)));
}

/// The cells of the default set. Each victim is hit at two points, in both ways if it takes part in both.
const SAMPLE: [(Victim, [(Way, FailPoint); 2]); 17] = {
    use FailPoint::{Accepted, Committed, Copied, Done, Dumped, Offered, Received, Restored, Running, Stopped};
    [
        (Victim::HomeMosixd, [(AWAY, Accepted), (HOP, Committed)]),
        (Victim::SourceMosixd, [(HOP, Copied), (HOP, Running)]),
        (Victim::TargetMosixd, [(AWAY, Offered), (HOP, Done)]),
        (Victim::SourceShim, [(HOP, Stopped), (HOP, Done)]),
        (Victim::TargetShim, [(AWAY, Received), (HOP, Running)]),
        (Victim::HomeSession, [(AWAY, Dumped), (HOP, Committed)]),
        (Victim::SourceGuest, [(HOP, Dumped), (HOP, Committed)]),
        (Victim::TargetGuest, [(AWAY, Restored), (AWAY, Done)]),
        (Victim::HomeDaemon, [(AWAY, Committed), (HOP, Accepted)]),
        (Victim::SourceDaemon, [(HOP, Copied), (HOP, Running)]),
        (Victim::SourceAgent, [(HOP, Stopped), (HOP, Committed)]),
        (Victim::SourceCriu, [(AWAY, Stopped), (HOP, Dumped)]),
        (Victim::TargetDaemon, [(AWAY, Restored), (HOP, Running)]),
        (Victim::TargetAgent, [(AWAY, Running), (HOP, Received)]),
        (Victim::TargetCriu, [(AWAY, Received), (HOP, Restored)]),
        (Victim::Link, [(AWAY, Committed), (HOP, Offered)]),
        (Victim::Itself, [(AWAY, Dumped), (HOP, Done)]),
    ]
};

fn sample(name: &str, column: usize) {
    cells(name, SAMPLE.map(|(victim, hits)| (hits[column].0, victim, hits[column].1)));
}

#[test]
fn the_sample_has_every_victim_and_point() {
    assert!(SAMPLE.iter().map(|(victim, _)| *victim as usize).eq(0..=Victim::Itself as usize));
    for point in FailPoint::ALL {
        assert!(SAMPLE.iter().flat_map(|(_, hits)| hits).any(|(_, hit)| *hit == point), "no cell has {point:?}");
    }
}

#[test]
fn lab_fault_each_victim_at_one_point() {
    sample("f-one", 0);
}

#[test]
fn lab_fault_each_victim_at_another_point() {
    sample("f-another", 1);
}

/// Runs these cells in one lab.
fn cells(name: &str, cells: impl IntoIterator<Item = (Way, Victim, FailPoint)>) {
    if !steps::are_enabled() {
        return;
    }
    let Some(mut bed) = Bed::boot(name, 3, false) else { return };
    if std::process::Command::new("script").arg("--version").output().is_err() {
        println!("skipped: no script(1), which makes the terminal");
        return;
    }
    for (way, victim, point) in cells {
        let is_hit = one(&mut bed, &format!("{victim:?}-{point:?}"), way, point, victim);
        assert!(is_hit || !lifetime(victim).contains(&point), "{victim:?} does not exist at {point:?}");
        bed.assert_nothing_left();
    }
    let job = Job::start(&bed, "last");
    bed.must_move(job.pid(), "node2");
    assert_eq!(job.settled(&bed).as_deref(), Some("node2"));
    job.finish(&bed, End::Asked);
    bed.assert_nothing_left();
}

#[test]
fn lab_fault_home_mosixd_away() {
    matrix("f-hm", AWAY, Victim::HomeMosixd);
}

#[test]
fn lab_fault_home_mosixd_hop() {
    matrix("f-hm-hop", HOP, Victim::HomeMosixd);
}

#[test]
fn lab_fault_source_mosixd_hop() {
    matrix("f-sm-hop", HOP, Victim::SourceMosixd);
}

#[test]
fn lab_fault_target_mosixd_away() {
    matrix("f-tm", AWAY, Victim::TargetMosixd);
}

#[test]
fn lab_fault_target_mosixd_hop() {
    matrix("f-tm-hop", HOP, Victim::TargetMosixd);
}

#[test]
fn lab_fault_source_shim_hop() {
    matrix("f-ss-hop", HOP, Victim::SourceShim);
}

#[test]
fn lab_fault_target_shim_away() {
    matrix("f-ts", AWAY, Victim::TargetShim);
}

#[test]
fn lab_fault_target_shim_hop() {
    matrix("f-ts-hop", HOP, Victim::TargetShim);
}

#[test]
fn lab_fault_home_session_shim_away() {
    matrix("f-hs", AWAY, Victim::HomeSession);
}

#[test]
fn lab_fault_home_session_shim_hop() {
    matrix("f-hs-hop", HOP, Victim::HomeSession);
}

#[test]
fn lab_fault_source_guest_shim_hop() {
    matrix("f-sg-hop", HOP, Victim::SourceGuest);
}

#[test]
fn lab_fault_target_guest_shim_away() {
    matrix("f-tg", AWAY, Victim::TargetGuest);
}

#[test]
fn lab_fault_home_daemon_away() {
    matrix("f-home", AWAY, Victim::HomeDaemon);
}

#[test]
fn lab_fault_home_daemon_hop() {
    matrix("f-home-hop", HOP, Victim::HomeDaemon);
}

#[test]
fn lab_fault_source_daemon_hop() {
    matrix("f-source-hop", HOP, Victim::SourceDaemon);
}

#[test]
fn lab_fault_source_agent_hop() {
    matrix("f-agent-hop", HOP, Victim::SourceAgent);
}

#[test]
fn lab_fault_source_criu_away() {
    matrix("f-scriu", AWAY, Victim::SourceCriu);
}

#[test]
fn lab_fault_source_criu_hop() {
    matrix("f-scriu-hop", HOP, Victim::SourceCriu);
}

#[test]
fn lab_fault_target_daemon_away() {
    matrix("f-target", AWAY, Victim::TargetDaemon);
}

#[test]
fn lab_fault_target_daemon_hop() {
    matrix("f-target-hop", HOP, Victim::TargetDaemon);
}

#[test]
fn lab_fault_target_agent_away() {
    matrix("f-tagent", AWAY, Victim::TargetAgent);
}

#[test]
fn lab_fault_target_agent_hop() {
    matrix("f-tagent-hop", HOP, Victim::TargetAgent);
}

#[test]
fn lab_fault_target_criu_away() {
    matrix("f-tcriu", AWAY, Victim::TargetCriu);
}

#[test]
fn lab_fault_target_criu_hop() {
    matrix("f-tcriu-hop", HOP, Victim::TargetCriu);
}

#[test]
fn lab_fault_link_away() {
    matrix("f-link", AWAY, Victim::Link);
}

#[test]
fn lab_fault_link_hop() {
    matrix("f-link-hop", HOP, Victim::Link);
}

#[test]
fn lab_fault_itself_away() {
    matrix("f-itself", AWAY, Victim::Itself);
}

#[test]
fn lab_fault_itself_hop() {
    matrix("f-itself-hop", HOP, Victim::Itself);
}

#[test]
fn lab_fault_tree_target_daemon_away() {
    matrix("f-tree", Way { is_tree: true, ..AWAY }, Victim::TargetDaemon);
}

#[test]
fn lab_fault_tree_source_criu_hop() {
    matrix("f-tree-hop", Way { is_tree: true, ..HOP }, Victim::SourceCriu);
}
