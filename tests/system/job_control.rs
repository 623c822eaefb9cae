//! Saved jobs as users and administrators see and steer them. The scenarios are in `job_control.sh`.

use std::fs;

use crate::bed::Bed;
use crate::scenario::Scenario;

/// Runs the scenarios in one lab. Each gets the configuration file of `node1`.
fn run(bed: &Bed, scenarios: &[&str]) {
    let config = bed.config(0).unwrap().display().to_string();
    for name in scenarios {
        Scenario::start(bed, name, include_str!("job_control.sh"), &[name, &config]).finish();
    }
}

#[test]
fn lab_saved_jobs_obey_the_usual_commands() {
    let Some(bed) = Bed::boot("job-verbs", 3, false) else { return };
    run(&bed, &["spellings", "evicted", "permissions", "announced", "guest"]);
    let guests = crate::members::ctl(&bed, 1, &["guests"]).unwrap();
    assert_eq!(guests.matches("perl (job node1-").count(), 1, "{guests}");
}

#[test]
fn lab_sigkill_for_a_stand_in_ends_its_job_unless_the_session_or_node_goes_down() {
    let Some(bed) = Bed::boot("job-kill", 2, false) else { return };
    run(&bed, &["killed", "spared"]);
}

#[test]
fn lab_stopped_jobs_are_reported() {
    let Some(bed) = Bed::boot("job-stuck", 2, false) else { return };
    run(&bed, &["stuck", "disk_full"]);
}

#[test]
fn lab_a_node_leaves_only_when_no_job_needs_it() {
    let Some(bed) = Bed::boot("job-leave", 2, false) else { return };
    let second = bed.config(1).unwrap().with_extension("");
    fs::copy(second.with_file_name("authority").join("ca.key"), second.join("ca.key")).unwrap();
    run(&bed, &["leaves"]);
}
