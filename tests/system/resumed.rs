//! Jobs after they have resumed: their periodic checkpoints, and their moves out of a PID namespace. The scenarios are in `resumed.sh`.

use std::os::unix::net::UnixListener;

use mosix_api::checkpoint::{Checkpoint, newest};
use mosix_sys::fail_point::FailPoint;

use crate::bed::{Bed, eventually};
use crate::scenario::Scenario;
use crate::steps::{self, Route};

const SCRIPT: &str = include_str!("resumed.sh");

#[test]
fn lab_periodic_checkpoints_continue_after_parking_a_drain_and_a_handover() {
    let Some(bed) = Bed::boot_with("protected", 2, false, &["automatic.min_uid=1000"]) else { return };
    let saved = bed.common_file("saved");
    let scenario = Scenario::start(&bed, "protected", SCRIPT, &["protected", saved.to_str().unwrap()]);
    scenario.await_file("drained");
    bed.kill_daemon(0);
    bed.start_daemon(0);
    bed.wait_for_port(0);
    scenario.create("restarted");
    scenario.await_file("handed-over");
    let read = || Checkpoint::read(&newest(&saved.with_extension("node2"))).map_err(|error| error.to_string());
    assert_eq!(eventually("the new home saves the job", read).home, "node2");
    scenario.create("checked");
    scenario.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_periodic_checkpoints_continue_after_a_failed_commit() {
    let Some(bed) = steps::are_enabled().then(|| Bed::boot("uncommitted", 2, false)).flatten() else { return };
    let scenario = Scenario::start(&bed, "uncommitted", SCRIPT, &["uncommitted"]);
    scenario.await_file("saved");
    let path = Route::AWAY.socket(&bed, FailPoint::Accepted);
    let listener = UnixListener::bind(&path).unwrap();
    listener.set_nonblocking(true).unwrap();
    scenario.create("armed");
    let held = eventually("the job is frozen", || listener.accept().map_err(|error| error.to_string()));
    std::fs::remove_file(path).unwrap();
    scenario.create("frozen");
    scenario.await_file("signalled");
    drop(held);
    scenario.finish();
}

#[test]
fn lab_a_job_in_a_pid_namespace_moves_and_keeps_its_pids() {
    let Some(bed) = Bed::boot("movable", 3, false) else { return };
    for name in ["travels", "forks", "listens", "shares", "balanced"] {
        Scenario::start(&bed, name, SCRIPT, &[name]).finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_job_in_a_pid_namespace_restarts_from_its_checkpoint_only_if_it_is_lost() {
    let Some(mut bed) = Bed::boot("restarts", 2, false) else { return };
    Scenario::start(&bed, "ends", SCRIPT, &["ends"]).finish();
    let scenario = Scenario::start(&bed, "restarts", SCRIPT, &["restarts"]);
    scenario.await_file("away");
    bed.kill_daemon(1);
    bed.restart(1);
    scenario.finish();
}
