//! Studies on four workstations: the real PVM, the real daemons, one run of each kind.
//!
//! Needs root, PVM and the workspace's programs; else skipped. Times are not checked: that is what the studies are for.

use std::path::Path;

use mosix_lab::StopFlag;
use pvm_bench::cluster::obstacle;
use pvm_bench::pvm::installed;
use pvm_bench::scale::TimeScale;
use pvm_bench::study::args::{Place, Plan, Size};
use pvm_bench::study::{Figures, Step, find};

/// Runs the first steps of a study, with so many processes; skipped where that is impossible.
fn first(study: &str, steps: usize, processes: u32, folder: &Path) -> Option<Vec<(Step, Figures)>> {
    let why = obstacle(&["burn", "pvm-master", "pvm-worker", "pvm-ring", "tcp-ring"]).or_else(|| Some(installed().err()?.to_string()));
    if let Some(why) = why {
        println!("skipped: {why}");
        return None;
    }
    let plan = Plan { size: Size::Quick, repeat: Some(1), seed: 1, scale: TimeScale::new(1.0).unwrap() };
    let place = Place { id: format!("t-{study}-{}", std::process::id()), run_dir: folder.into(), nodes: 4 };
    let study = find(study).unwrap();
    let steps: Vec<Step> = study.steps(&plan).into_iter().take(steps).map(|step| Step { processes, ..step }).collect();
    let mut bench = study.open(&place, &steps[0], &StopFlag::default()).unwrap();
    let run = |step: &Step| {
        let outcomes = bench.run(step).unwrap();
        let outcome = outcomes.into_iter().find(|outcome| outcome.step == *step).unwrap();
        assert!(outcome.figures.value > 0.0 && outcome.figures.ideal > Some(0.0), "{outcome:?}");
        (outcome.step, outcome.figures)
    };
    let runs = steps.iter().map(run).collect();
    bench.close().unwrap();
    Some(runs)
}

#[test]
fn a_background_load_runs_beside_tasks_that_stay_or_move() {
    let folder = tempfile::tempdir().unwrap();
    let Some(runs) = first("fig3", 2, 5, folder.path()) else { return };
    let [(_, stayed), (_, moved)] = &runs[..] else { panic!("{runs:?}") };
    assert!(stayed.moves.is_none() && moved.moves.is_some() && stayed.ideal == moved.ideal, "{runs:?}");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0, "both labs are gone");
}

#[test]
fn a_ring_talks_by_all_three_ways() {
    let folder = tempfile::tempdir().unwrap();
    let Some(runs) = first("table2", 3, 4, folder.path()) else { return };
    let systems: Vec<&str> = runs.iter().map(|(step, _)| step.system.as_str()).collect();
    assert_eq!(systems, ["PVM, default route", "PVM, direct route", "plain sockets"]);
}
