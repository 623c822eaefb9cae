//! Moves over slow links. The scenarios are in `links.sh`.

use mosix_lab::Folders;
use pvm_bench::cluster::ClusterSpec;

use crate::bed::{self, Bed};
use crate::scenario::Scenario;

fn run(name: &str, link: &str, settings: &[&str]) {
    let Some((lab, dir)) = bed::lab_linked(name, 2, Folders::Own, Some(link.parse().unwrap())) else { return };
    let bed = Bed::boot_in(
        lab,
        dir,
        ClusterSpec { balance: false, ..ClusterSpec::default() },
        settings.iter().copied().map(str::to_owned).collect(),
    );
    Scenario::start(&bed, name, include_str!("links.sh"), &[name]).finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_copy_that_makes_progress_outlasts_its_time_limits() {
    run("slow", "20mbit,2ms,1%", &["timing.move_ms=10000", "timing.copy_ms=1000"]);
}

#[test]
fn lab_a_copy_is_given_up_when_its_node_has_a_free_cpu() {
    run("futile", "20mbit,2ms", &[]);
}

#[test]
fn lab_events_state_the_predicted_and_the_real_gain() {
    run("gain", "1gbit,0.3ms", &[]);
}

#[test]
fn lab_bring_includes_a_process_that_is_just_leaving() {
    run("leaving", "20mbit,2ms", &[]);
}

#[test]
fn lab_the_shim_has_a_high_priority_only_during_a_move() {
    run("priority", "20mbit,2ms", &[]);
}
