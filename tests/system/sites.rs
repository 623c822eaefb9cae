//! What the machines of real sites have: batch systems, automounts and AMX. The scenarios are in `sites.sh`.

use std::fs;

use crate::bed::Bed;
use crate::scenario::Scenario;

const SCRIPT: &str = include_str!("sites.sh");

#[test]
fn lab_balancing_leaves_the_jobs_of_a_batch_system_alone() {
    let Some(bed) = Bed::boot("batch", 3, false) else { return };
    let cgroup = bed.node(0).cgroup_v2_path.as_ref().unwrap().to_str().unwrap();
    let scenario = Scenario::start(&bed, "batch", SCRIPT, &["batch", cgroup]);
    bed.throttle();
    scenario.await_file("started");
    bed.set_balance(true).unwrap();
    scenario.finish();
}

#[test]
fn lab_a_request_for_amx_runs_at_home() {
    let Some(bed) = Bed::boot("amx", 2, false) else { return };
    Scenario::start(&bed, "amx", SCRIPT, &["amx"]).finish();
    if !bed.file("amx/granted").exists() {
        println!("skipped: this CPU lacks AMX, so only the recall is tested, and not the refusals");
    }
}

#[test]
fn lab_a_guest_triggers_an_automount_of_its_home() {
    let Some(bed) = Bed::boot("automount", 2, false) else { return };
    if !fs::read_to_string("/proc/filesystems").unwrap().contains("debugfs") {
        return println!("skipped: this kernel lacks debugfs");
    }
    Scenario::start(&bed, "automount", SCRIPT, &["automount"]).finish();
    if !bed.file("automount/seen").exists() {
        println!("skipped: this kernel's debugfs has no automount point");
    }
}
