//! Bursts: the surplus of `xargs -P` is placed at its start, and every job runs once, whatever is killed meanwhile.

use std::fs;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mosix_api::control::{Reply, Request};
use mosix_api::events::{PLACED, Query, What};
use mosix_lab::Child;
use nix::sys::signal::Signal;
use pvm_bench::resets;

use crate::bed::{self, Bed, eventually};
use crate::processes;
use crate::resets::PORT;
use crate::steps::{self, FailPoint, Route};

/// Computes for 0.3 s or until the file `stop` exists. Then it prints its number if it has kept its identity, and appends a line to a file of its own.
const JOB: &str = r#"
#include <stdio.h>
#include <time.h>
#include <unistd.h>
int main(int argc, char **argv) {
    int pid = getpid(), parent = getppid();
    while (clock() < CLOCKS_PER_SEC * 0.3 && access("stop", F_OK))
        for (volatile int i = 0; i < 5000000; i++) {}
    printf("%s\n", pid == getpid() && parent == getppid() ? argv[1] : "changed");
    fputs("ran\n", fopen(argv[1], "a"));
    return 7;
}"#;
/// Starts jobs until `stop` exists, and logs their statuses. The status 255 ends `xargs`.
const STREAM: &str =
    r#"cd "$1"; seq 9999 | xargs -P 6 -I@ sh -c '[ -e stop ] && exit 255; "$0" @; echo @ $? >>statuses' "$2" 2>/dev/null | cat >output"#;

pub(crate) fn boot(name: &str, nodes: usize, more: &[&str]) -> Option<(Bed, PathBuf)> {
    let bed = Bed::boot_with(name, nodes, true, &[&["timing.period_ms=1000", "automatic.min_age_ms=1000"], more].concat())?;
    if !bed.counters(0).probe.starts_with("bpf") {
        println!("skipped: placement needs BPF");
        return None;
    }
    bed.lab.set_quota(false).unwrap();
    let program = bed.compile("job", JOB, &[]);
    Some((bed, program))
}

/// A stream of jobs in a directory that only home has.
struct Burst {
    dir: PathBuf,
    script: Child,
}

impl Burst {
    fn start(bed: &Bed, name: &str, program: &Path) -> Self {
        let dir = bed.file(name);
        fs::create_dir(&dir).unwrap();
        Self { script: bed.start(bed.script(name, STREAM, &[&dir, program])), dir }
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).unwrap_or_default()
    }

    fn stop(&self) {
        fs::write(self.dir.join("stop"), "").unwrap();
    }

    /// Checks all results, and returns the number of jobs whose parents saw them killed.
    fn finish(mut self) -> usize {
        self.stop();
        assert!(bed::status(&mut self.script).success());
        let (statuses, output) = (self.read("statuses"), self.read("output"));
        let (good, killed): (Vec<_>, Vec<_>) =
            statuses.lines().map(|line| line.split_once(' ').unwrap()).partition(|(_, status)| *status == "7");
        assert!(!good.is_empty() && good.iter().all(|(job, _)| self.read(job) == "ran\n"), "{statuses}");
        assert!(killed.iter().all(|(job, status)| *status == "137" && self.read(job).lines().count() <= 1), "{statuses}");
        let printed = |job: &str| output.lines().filter(|line| *line == job).count();
        let is_right = good.iter().all(|(job, _)| printed(job) == 1) && killed.iter().all(|(job, _)| printed(job) <= 1);
        let is_known = |line: &str| good.iter().chain(&killed).any(|(job, _)| *job == line);
        assert!(is_right && output.lines().all(is_known), "the output {output:?} does not match the statuses {statuses:?}");
        killed.len()
    }
}

pub(crate) fn await_placements(bed: &Bed, count: u64) {
    eventually("jobs are placed", || if bed.counters(0).placed >= count { Ok(()) } else { Err("too few".into()) });
}

fn events(bed: &Bed, details: bool) -> impl Iterator<Item = What> + use<> {
    match bed.ask(0, &Request::Events(Query { details, limit: 1000, ..Query::default() })) {
        Ok(Reply::Events { events, .. }) => events.into_iter().map(|event| event.what),
        other => panic!("{other:?}"),
    }
}

/// The programs of the jobs that were placed without any memory or image.
pub(crate) fn executed(bed: &Bed) -> Vec<String> {
    let program = |what| if let What::Moved { of, sent_bytes: 0, .. } = what { (of.why == PLACED).then_some(of.command) } else { None };
    events(bed, true).filter_map(program).collect()
}

pub(crate) fn await_executed(bed: &Bed, count: usize, program: &str) {
    for wanted in 1..=count {
        eventually("a job is executed", || {
            let all = executed(bed);
            (all.iter().filter(|name| *name == program).count() >= wanted).then_some(()).ok_or_else(|| format!("{all:?}"))
        });
    }
}

#[test]
fn lab_a_burst_is_placed_and_its_events_are_summed_up() {
    let Some((bed, program)) = boot("burst", 3, &[]) else { return };
    let burst = Burst::start(&bed, "burst", &program);
    await_placements(&bed, 6);
    eventually("one shim takes several jobs", || {
        let (shims, placed) = ([1, 2].map(|node| bed.guest_shims(node)), bed.counters(0).placed);
        await_placements(&bed, placed + 6);
        let is_same = shims == [1, 2].map(|node| bed.guest_shims(node)) && shims.iter().any(|shims| !shims.is_empty());
        is_same.then_some(()).ok_or_else(|| format!("{shims:?}"))
    });
    assert_eq!(burst.finish(), 0);
    let events = |details| events(&bed, details);
    let is_placement = |what: What| matches!(what, What::Moved { of, .. } if of.why == PLACED);
    assert!(events(true).any(is_placement) && !events(false).any(is_placement));
    let is_summary = |what: &What| matches!(what, What::Decision { text, .. } if text.ends_with(" x job"));
    eventually("a summary is logged", || events(false).find(is_summary).ok_or_else(|| "none".into()));
    bed.assert_nothing_left();
}

/// The established connections to the cluster's port that a node has opened, or accepted.
fn connections(bed: &Bed, node: usize) -> usize {
    let table = fs::read_to_string(format!("/proc/{}/net/tcp", bed.daemon(node))).unwrap();
    let is_counted = |line: &&str| line.contains(&format!(":{PORT:04X} ")) && line.split_whitespace().nth(3) == Some("01");
    table.lines().filter(is_counted).count()
}

#[test]
fn lab_placed_jobs_share_one_connection_which_outlives_resets() {
    let Some((bed, _)) = boot("shared", 2, &["timing.lease_ms=60000"]) else { return };
    let burst = Burst::start(&bed, "shared", &bed.compile("longer", &JOB.replace("0.3", "0.6"), &[]));
    await_placements(&bed, 2);
    eventually("the guests have one connection", || {
        let guests = bed.places("shared").iter().filter(|node| *node == "node2").count();
        let (shims, connections) = (bed.guest_shims(1).len(), connections(&bed, 1));
        (guests >= 2 && shims == 1 && connections == 1).then_some(()).ok_or_else(|| format!("{guests}, {shims}, {connections}"))
    });
    if resets::reset(bed.node(0)) == 0 {
        println!("skipped: resets need a kernel with CONFIG_INET_DIAG_DESTROY");
    }
    resets::during(&bed.lab, Some(Duration::from_millis(150)), || await_placements(&bed, bed.counters(0).placed + 3));
    assert_eq!(burst.finish(), 0);
    bed.assert_nothing_left();
}

#[test]
fn lab_short_sleeping_and_excluded_jobs_are_not_placed() {
    let Some((bed, program)) = boot("unplaced", 2, &[r#"automatic.exclude_more=["job"]"#]) else { return };
    let script = r#"set -e; seq 100 | xargs -P 12 -I@ awk 'BEGIN { while (i++ < 50000); }'; seq 24 | xargs -P 12 -I@ sleep 0.3
        seq 6 | xargs -P 6 -I@ "$1" /dev/null | grep -cx /dev/null | grep -qx 6"#;
    assert!(bed::status(&mut bed.start(bed.script("unplaced", script, &[&program]))).success());
    assert_eq!(bed.counters(0).placed, 0);
}

#[test]
fn lab_a_burst_ends_while_mosixd_hangs() {
    let Some((bed, program)) = boot("hung", 2, &[]) else { return };
    let burst = Burst::start(&bed, "hung", &program);
    let is_held = |pid: &i32| mosix_sys::hold::Hold::find(*pid).is_some_and(|hold| hold.is_asleep());
    eventually("mosixd is stopped while it holds a job", || {
        processes::kill(bed.daemon(0), Signal::SIGSTOP);
        let is_stopped =
            || mosix_sys::procfs::threads(bed.daemon(0)).unwrap().iter().all(|tid| matches!(processes::state(*tid), Some('T') | None));
        eventually("its threads have stopped", || is_stopped().then_some(()).ok_or_else(String::new));
        let jobs = bed.bodies("hung");
        // A stopped tracer keeps its tracee.
        if jobs.iter().any(is_held) && jobs.iter().all(|pid| processes::tracer(*pid).is_none()) {
            return Ok(());
        }
        processes::kill(bed.daemon(0), Signal::SIGCONT);
        Err("no job is held".into())
    });
    let killed = burst.finish();
    processes::kill(bed.daemon(0), Signal::SIGCONT);
    assert_eq!(killed, 0);
}

/// Which placement of a burst meets the fault.
#[derive(Clone, Copy, PartialEq)]
enum Victim {
    /// The first one, which CRIU moves.
    Moved,
    Executed,
}

/// Runs `fault` at each point of a placement, and then `repair`. A job may end with a party that `carries` it after the commit.
fn kill_at_each_step(name: &str, victim: Victim, carries: bool, fault: fn(&Bed), repair: fn(&Bed)) {
    let Some((bed, program)) = steps::are_enabled().then(|| boot(name, 2, &["policy.max_in=1"])).flatten() else { return };
    for point in FailPoint::ALL {
        let (path, known) = (Route::AWAY.socket(&bed, point), bed.commit_records().len());
        let (before, start) = (executed(&bed).len(), || Burst::start(&bed, &format!("{point:?}"), &program));
        let running = (victim == Victim::Executed).then(start).inspect(|_| await_executed(&bed, before + 2, "job"));
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let burst = running.unwrap_or_else(start);
        let held = eventually("a move reaches the point", || listener.accept().map_err(|error| error.to_string()));
        fs::remove_file(path).unwrap();
        burst.stop();
        fault(&bed);
        drop((held, listener));
        let killed = burst.finish();
        assert!(killed == 0 || carries && bed.commit_records().len() > known, "{point:?}: {killed} jobs were killed");
        repair(&bed);
    }
    bed.assert_nothing_left();
}

/// Also ends the back-off after a failed move.
fn restart_mosixd(bed: &Bed) {
    pvm_bench::cluster::Cluster::kill_daemon(bed, 0).unwrap();
    bed.start_daemon(0);
}

#[test]
fn lab_each_job_runs_once_if_mosixd_is_killed_at_any_step() {
    kill_at_each_step("placer", Victim::Moved, false, |bed| processes::end(bed.daemon(0)), restart_mosixd);
}

#[test]
fn lab_no_job_runs_twice_if_the_shim_at_home_is_killed_at_any_step() {
    kill_at_each_step("sender", Victim::Moved, true, |bed| bed.session_shims(0).into_iter().for_each(processes::end), restart_mosixd);
}

#[test]
fn lab_no_job_runs_twice_if_the_shim_at_the_target_is_killed_at_any_step() {
    kill_at_each_step("taker", Victim::Moved, true, |bed| bed.guest_shims(1).into_iter().for_each(processes::end), restart_mosixd);
}

#[test]
fn lab_no_executed_job_runs_twice_if_the_shim_at_home_is_killed_at_any_step() {
    let fault = |bed: &Bed| bed.session_shims(0).into_iter().for_each(processes::end);
    kill_at_each_step("execsender", Victim::Executed, true, fault, restart_mosixd);
}

#[test]
fn lab_no_executed_job_runs_twice_if_the_shim_at_the_target_is_killed_at_any_step() {
    kill_at_each_step("exectaker", Victim::Executed, true, |bed| bed.guest_shims(1).into_iter().for_each(processes::end), restart_mosixd);
}
