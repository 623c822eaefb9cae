//! The guests of one session and user share an environment on their node, and do not disturb each other. Each test is a function of
//! `environments.sh`.

use mosix_protocol::agent::ENVIRONMENT;
use mosix_sys::procfs;

use crate::bed::Bed;
use crate::processes;
use crate::scenario::Scenario;

/// The servers of the environments on a node.
pub(crate) fn servers(bed: &Bed, node: usize) -> Vec<i32> {
    let is_server = |pid: &i32| procfs::text(pid, "cmdline").is_ok_and(|line| line.split('\0').any(|word| word == ENVIRONMENT));
    bed.guest_shims(node).into_iter().flat_map(processes::descendants).map(|(pid, _)| pid).filter(is_server).collect()
}

fn run(name: &str) {
    Bed::boot(name, 3, false).into_iter().for_each(|bed| run_in(&bed, name));
}

fn run_in(bed: &Bed, name: &str) {
    let scenario = Scenario::start(bed, name, include_str!("environments.sh"), &[name]);
    scenario.await_file("together");
    assert_eq!((bed.guest_shims(1).len(), servers(bed, 1).len()), (1, 1));
    scenario.create("counted");
    scenario.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_kill_a_recall_a_move_or_a_write_error_touches_no_sibling() {
    run("endings");
}

#[test]
fn lab_the_locks_of_siblings_exclude_each_other_and_follow_their_jobs() {
    run("locks");
}

#[test]
fn lab_a_job_that_opens_the_mapped_file_of_a_sibling_recalls_only_that() {
    run("mappings");
}

#[test]
fn lab_a_change_by_a_sibling_does_not_overtake_its_signal() {
    run("order");
}

#[test]
fn lab_a_name_that_siblings_keep_replacing_is_never_stale() {
    run("replacing");
}

#[test]
fn lab_a_job_does_not_keep_the_file_systems_of_an_ended_sibling_busy() {
    run("unmounting");
}

#[test]
fn lab_a_job_with_a_mapped_file_moves_on_just_after_its_sibling() {
    run("following");
}

#[test]
fn lab_a_job_joins_a_sibling_whose_stub_has_got_overlays() {
    let Some(bed) = Bed::boot("overlays", 3, false) else { return };
    if !bed.counters(0).probe.starts_with("bpf") {
        return println!("skipped: overlays need BPF");
    }
    run_in(&bed, "overlays");
}
