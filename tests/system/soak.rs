//! `pvm-bench soak`, small: a few moves of all its processes at once, after which everything is right and nothing is left.
//!
//! Needs root, CRIU, cgroup v2, and the workspace's programs beside this test's; else skipped.

use mosix_lab::{Lab, LabSpec, StopFlag};
use pvm_bench::cluster::obstacle;
use pvm_bench::soak::{Options, run};

#[test]
fn lab_forty_moves_leave_nothing_behind() {
    if let Some(why) = obstacle(&["churn", "shuffle"]) {
        println!("skipped: {why}");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let id = format!("s-{}", std::process::id());
    let lab = Lab::up(&LabSpec { id, run_dir: dir.path().join("run"), nodes: 3, speed: 0.2, ..LabSpec::default() }).unwrap();
    let report = run(&lab, &Options { moves: 40, seed: 7, config: Vec::new(), kill_every: None }, &StopFlag::default()).unwrap();
    assert!(report.is_sound(40), "{report:#?}");
    assert!(report.before.processes.contains_key("mosixd") && report.before.descriptors.len() == 3, "{:?}", report.before);
}
