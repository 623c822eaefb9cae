//! Unprivileged containers move with their files and ID maps, and gain no rights. The scenarios are in `containers.sh`.

use std::process::Command;

use crate::bed::{Bed, NO_REBUILD};
use crate::scenario::Scenario;

fn run(scenario: &str, settings: &[&str]) {
    let as_user = ["--reuid", "4242", "--regid", "4242", "--clear-groups", "bwrap", "--dev-bind", "/", "/", "true"];
    let has_bubblewrap = Command::new("setpriv").args(as_user).status().is_ok_and(|status| status.success());
    if !has_bubblewrap {
        return println!("skipped: needs root, and bubblewrap with unprivileged user namespaces");
    }
    let Some(bed) = Bed::boot_with(&format!("ct-{scenario}{}", settings.len()), 3, false, settings) else { return };
    Scenario::start(&bed, scenario, include_str!("containers.sh"), &[scenario]).finish();
}

#[test]
fn lab_a_container_keeps_its_files_and_ids() {
    run("view", &[]);
}

#[test]
fn lab_a_container_keeps_its_files_and_ids_as_a_guest_at_home() {
    run("view", &[NO_REBUILD]);
}

#[test]
fn lab_a_container_is_recalled_when_it_looks_at_the_session_directory_of_apptainer() {
    run("session", &[]);
}

#[test]
fn lab_a_pool_in_a_container_moves_apart() {
    run("pool", &[]);
}

#[test]
fn lab_a_container_stays_if_it_would_gain_rights() {
    run("refusals", &[]);
}
