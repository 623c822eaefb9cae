//! Jobs that are parked, handed over and drained. The scenarios are in `handover.sh`.

use std::os::unix::net::UnixListener;

use mosix_sys::fail_point::FailPoint;

use crate::bed::{Bed, eventually};
use crate::processes;
use crate::scenario::Scenario;
use crate::steps::{self, Route};

const SCRIPT: &str = include_str!("handover.sh");
const SETTINGS: &[&str] = &["jobs.output_mib=1", "automatic.min_uid=1000"];

fn run(name: &str) {
    let Some(bed) = Bed::boot_with(name, 3, false, SETTINGS) else { return };
    Scenario::start(&bed, name, SCRIPT, &[name]).finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_job_changes_its_home_and_its_parent_gets_output_and_status() {
    run("handover");
}

#[test]
fn lab_no_input_or_output_is_lost_in_a_handover() {
    run("streams");
}

#[test]
fn lab_a_pipeline_is_parked_as_a_whole() {
    run("pipeline");
}

#[test]
fn lab_a_parked_job_survives_an_upgrade_and_keeps_its_lock() {
    run("upgrade");
}

#[test]
fn lab_a_directory_is_taken_along_and_fetched() {
    run("take");
}

#[test]
fn lab_a_job_keeps_a_temporary_directory_that_it_does_not_have_open() {
    run("temporary");
}

#[test]
fn lab_a_job_that_shares_a_file_offset_is_not_parked() {
    run("offset");
}

#[test]
fn lab_a_directory_is_not_taken_while_it_is_read_and_comes_back_without_deleted_files() {
    run("deletes");
}

#[test]
fn lab_a_parked_job_does_not_resume_in_the_directory_of_another_user() {
    run("substituted");
}

#[test]
fn lab_the_child_of_a_session_leader_keeps_its_terminal() {
    let Some(bed) = Bed::boot("leader", 2, false) else { return };
    for how in ["move", "handover"] {
        Scenario::start(&bed, how, SCRIPT, &["leader", how]).finish();
    }
}

#[test]
fn lab_the_old_terminal_controls_a_job_after_its_handover() {
    run("terminal");
}

#[test]
fn lab_a_drain_succeeds_only_if_a_reboot_loses_no_job() {
    run("drain");
}

#[test]
fn lab_a_drain_saves_the_temporary_results_of_an_ended_job() {
    let Some(bed) = Bed::boot_with("results", 3, false, SETTINGS) else { return };
    Scenario::start(&bed, "results", SCRIPT, &["results", &bed.config(0).unwrap().display().to_string()]).finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_fetch_spares_an_unrelated_directory_of_the_same_name() {
    let Some(bed) = Bed::boot("unrelated", 3, false) else { return };
    let (dir, mosixctl) = (bed.file("taken"), mosix_lab::find_beside("mosixctl").unwrap());
    let on_third = |script: &str| bed.node(2).output(bed.script("third", script, &[&dir, &mosixctl])).unwrap().1;
    on_third(r#"mkdir -p "$1" && echo own >"$1/out" && chown -R 4242 "$1""#);
    Scenario::start(&bed, "taken", SCRIPT, &["ends_away"]).finish();
    let said = on_third(r#""$2" fetch node1-1 2>&1; cat "$1/out""#);
    assert!(said.contains("the directory of node1") && said.trim_end().ends_with("\nown"), "{said}");
}

/// Kills a node's daemon and shims at each point. Afterwards exactly one copy runs, and its output is complete.
fn matrix(verb: &str, victim: usize, points: &[FailPoint]) {
    let Some(mut bed) = steps::are_enabled().then(|| Bed::boot(&format!("{verb}{victim}"), 2, false)).flatten() else { return };
    for point in points {
        let (mark, path) = (format!("{point:?}"), Route::AWAY.socket(&bed, *point));
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let scenario = Scenario::start(&bed, &mark, SCRIPT, &["faulty", verb]);
        let held = eventually("the command reaches the point", || listener.accept().map_err(|error| error.to_string()));
        std::fs::remove_file(path).unwrap();
        bed.kill_daemon(victim);
        drop(held);
        bed.restart(victim);
        scenario.create("repaired");
        scenario.await_file("runs");
        eventually("one copy is left", || {
            let copies = bed.bodies(&mark).into_iter().filter(|pid| processes::name(*pid).is_some_and(|name| name == "perl")).count();
            if copies == 1 { Ok(()) } else { Err(format!("there are {copies}")) }
        });
        scenario.create("checked");
        scenario.finish();
    }
    bed.assert_nothing_left();
}

const HANDOVER: [FailPoint; 6] =
    [FailPoint::Dumped, FailPoint::Received, FailPoint::Restored, FailPoint::Accepted, FailPoint::Committed, FailPoint::Running];

#[test]
fn lab_fault_old_home_in_a_handover() {
    matrix("handover", 0, &HANDOVER);
}

#[test]
fn lab_fault_new_home_in_a_handover() {
    matrix("handover", 1, &HANDOVER);
}

#[test]
fn lab_fault_home_while_parking() {
    matrix("park", 0, &[FailPoint::Stopped, FailPoint::Dumped, FailPoint::Accepted, FailPoint::Committed]);
}
