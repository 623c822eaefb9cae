//! Placed jobs that are executed at their destination: they start as they would at home, in seats that earlier jobs have left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use mosix_lab::Child;
use nix::sys::signal::Signal;

use crate::bed::{self, Bed, eventually};
use crate::bursts::{await_executed, await_placements, boot, executed};
use crate::processes;

/// `placed.py`, which checks each job.
struct Launcher {
    dir: PathBuf,
    script: Child,
}

impl Launcher {
    fn start(bed: &Bed, way: &str) -> Self {
        let (dir, program) = (bed.file(way), bed.compile("placed", include_str!("placed.c"), &["-w"]));
        fs::create_dir(&dir).unwrap();
        let argv = ["/usr/bin/python3", "-c", include_str!("placed.py"), dir.to_str().unwrap(), program.to_str().unwrap(), way];
        Self { script: bed.start(bed.program(way, argv.map(Into::into).into())), dir }
    }

    fn await_more(&mut self, bed: &Bed, count: usize) {
        let before = executed(bed).len();
        for wanted in before + 1..=before + count {
            eventually("a job is executed", || {
                assert_eq!(self.script.wait_for(Some(Default::default())).unwrap(), None, "a job has noticed its placement");
                (executed(bed).len() >= wanted).then_some(()).ok_or_else(|| format!("only {}", wanted - 1))
            });
        }
    }

    /// The next six jobs do this.
    fn order(&self, order: &str) {
        fs::write(self.dir.join("next"), order).and_then(|()| fs::rename(self.dir.join("next"), self.dir.join("order"))).unwrap();
        eventually("the order is taken", || if self.dir.join("order").exists() { Err(order.into()) } else { Ok(()) });
    }

    fn finish(mut self, bed: &Bed) {
        fs::write(self.dir.join("stop"), "").unwrap();
        assert!(bed::status(&mut self.script).success());
        bed.assert_nothing_left();
    }
}

fn starts_as_at_home(way: &str) {
    let Some((bed, _)) = boot(way, 2, &[]) else { return };
    let mut launcher = Launcher::start(&bed, way);
    launcher.await_more(&bed, 15);
    launcher.finish(&bed);
}

#[test]
fn lab_an_executed_job_starts_as_at_home() {
    starts_as_at_home("program");
}

#[test]
fn lab_an_executed_script_starts_as_at_home() {
    starts_as_at_home("script");
}

#[test]
fn lab_an_executed_job_starts_as_at_home_on_its_terminal() {
    starts_as_at_home("terminal");
}

/// The agents of the burst's shim on the second node.
fn agents(bed: &Bed) -> BTreeSet<i32> {
    let children =
        |pid| mosix_sys::procfs::threads(pid).unwrap_or_default().into_iter().flat_map(move |tid| mosix_sys::procfs::children(pid, tid));
    bed.guest_shims(1).into_iter().flat_map(children).flatten().collect()
}

#[test]
fn lab_jobs_take_over_environments_and_a_lock_a_kill_or_a_recall_touches_no_other_job() {
    let Some((bed, _)) = boot("reused", 2, &[]) else { return };
    let mut launcher = Launcher::start(&bed, "reused");
    // Jobs that CRIU must move bring new agents at any time, so the number of agents says nothing.
    let mut first_jobs = BTreeMap::new();
    let mut has_second_job = |agent| {
        let job = processes::descendants(agent).into_iter().find_map(|(pid, name)| (name == "placed").then_some(pid));
        job.is_some_and(|job| *first_jobs.entry(agent).or_insert(job) != job)
    };
    let is_reused = (0..40).any(|_| {
        let (before, mut is_reused) = (executed(&bed).len(), false);
        eventually("a job is executed", || {
            is_reused = agents(&bed).into_iter().any(&mut has_second_job);
            (is_reused || executed(&bed).len() > before).then_some(()).ok_or_else(|| format!("only {before}"))
        });
        is_reused
    });
    assert!(is_reused, "no agent has run two jobs: {first_jobs:?}");
    for order in ["lock", "wait"] {
        launcher.order(order);
        launcher.await_more(&bed, 6);
    }
    launcher.order("recall");
    launcher.order("");
    launcher.finish(&bed);
}

#[test]
fn lab_jobs_start_while_their_gate_hangs() {
    let Some((bed, _)) = boot("gate", 2, &[]) else { return };
    let mut launcher = Launcher::start(&bed, "gate");
    launcher.await_more(&bed, 1);
    let gate = eventually("a gate runs", || {
        processes::descendants(bed.daemon(0)).into_iter().find(|(_, name)| name == "mosix-gate").ok_or_else(String::new)
    });
    processes::kill(gate.0, Signal::SIGSTOP);
    launcher.await_more(&bed, 8);
    assert!(!matches!(processes::state(gate.0), Some('T')));
    launcher.finish(&bed);
}

/// Computes for 0.3 s. It fails if `mounted` exists, but not the file on the new mount.
const MOUNT_JOB: &str = r#"
#include <time.h>
#include <unistd.h>
int main(void) {
    int is_stale = access("disk/above", F_OK) && !access("mounted", F_OK);
    while (clock() < CLOCKS_PER_SEC * 0.3 && access("stop", F_OK))
        for (volatile int i = 0; i < 5000000; i++) {}
    return is_stale;
}"#;
/// Runs jobs until `stop` exists. Between two of their batches it mounts a file system, once `mount` exists.
const MOUNT: &str = r#"set -e; cd "$1"; mkdir disk
    jobs_until() { seq 9999 | xargs -P 6 -I@ sh -c '[ -e $1 ] && exit 255; "$0" || touch failed' "$1" $2 2>/dev/null || [ -e $2 ]; }
    jobs_until "$2" mount; mount -t tmpfs tmpfs disk; touch disk/above mounted
    jobs_until "$2" stop; umount --lazy disk; [ ! -e failed ]"#;

#[test]
fn lab_a_job_sees_a_mount_that_is_newer_than_the_idle_environments() {
    let Some((bed, _)) = boot("mount", 2, &[]) else { return };
    let (dir, program) = (bed.file("jobs"), bed.compile("looker", MOUNT_JOB, &[]));
    fs::create_dir(&dir).unwrap();
    let mut jobs = bed.start(bed.script("jobs", MOUNT, &[&dir, &program]));
    await_placements(&bed, 8);
    fs::write(dir.join("mount"), "").unwrap();
    eventually("the mount", || dir.join("mounted").exists().then_some(()).ok_or_else(String::new));
    await_placements(&bed, bed.counters(0).placed + 8);
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut jobs).success());
    bed.assert_nothing_left();
}

/// Compiles a source of 400 functions until `stop` exists. Each object must equal the first one.
const BUILD: &str = r#"set -e; cd "$1"; seq 400 | sed 's/.*/int f&(int x) { while (x % &) x = x * 3 + 1; return x; }/' >source.h
    echo '#include "source.h"' >source.c; gcc -O2 -c source.c -o first
    seq 9999 | xargs -P 6 -I@ sh -c '[ -e stop ] && exit 255; gcc -O2 -c source.c -o @.o || touch failed' 2>/dev/null || [ -e stop ]
    [ ! -e failed ]; for object in *.o; do cmp first $object; done"#;

#[test]
fn lab_the_driver_of_a_compiler_is_placed() {
    let Some((bed, _)) = boot("driver", 2, &[]) else { return };
    let dir = bed.file("build");
    fs::create_dir(&dir).unwrap();
    let mut build = bed.start(bed.script("build", BUILD, &[Path::new(&dir)]));
    await_executed(&bed, 3, "gcc");
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut build).success());
    bed.assert_nothing_left();
}
