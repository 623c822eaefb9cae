//! A saved or detached job continues rightly, or not at all. The scenarios are in `saved_jobs.sh`.

use crate::bed::Bed;
use crate::scenario::Scenario;

fn run(scenario: &str, nodes: usize, settings: &[&str]) {
    let Some(bed) = Bed::boot_with(&scenario.replace('_', "-"), nodes, false, settings) else { return };
    Scenario::start(&bed, scenario, include_str!("saved_jobs.sh"), &[scenario]).finish();
}

#[test]
fn lab_a_checkpoint_whose_output_is_gone_is_refused_or_passed_over() {
    run("short_output", 1, &[]);
}

#[test]
fn lab_a_restore_does_not_use_up_the_saved_pids() {
    run("next_pids", 1, &[]);
}

#[test]
fn lab_a_resume_puts_back_no_deleted_file() {
    run("deleted", 1, &[]);
}

#[test]
fn lab_ctrl_c_ends_each_command_of_a_resumed_pipeline() {
    run("interrupted", 1, &[]);
}

#[test]
fn lab_a_job_starts_again_after_its_shim_or_keeper_was_killed() {
    run("crashes", 2, &[]);
}

#[test]
fn lab_ended_jobs_make_room_for_new_ones() {
    run("ended", 1, &["checkpoints.user_mib=1"]);
}
