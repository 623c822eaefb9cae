//! The habits of scientific programs do not keep them at home. The scenarios are in `programs.sh`.

use std::process::Command;

use crate::bed::Bed;
use crate::scenario::Scenario;

fn run(bed: &Bed, arguments: &[&str]) {
    Scenario::start(bed, arguments[0], include_str!("programs.sh"), arguments).finish();
}

#[test]
fn lab_a_program_leaves_with_the_network_after_its_first_socket() {
    let Some(bed) = Bed::boot("first-socket", 2, false) else { return };
    run(&bed, &["first_socket"]);
}

#[test]
fn lab_musl_and_static_programs_start_away() {
    if Command::new("musl-gcc").output().is_err() {
        return println!("skipped: no musl-gcc, which `cargo xtask setup` installs");
    }
    let Some(bed) = Bed::boot("musl-start", 2, false) else { return };
    run(&bed, &["started_away", "clocks_in_libraries"]);
}

#[test]
fn lab_a_training_shares_memory_away_from_home() {
    let Some(bed) = Bed::boot("training", 3, false) else { return };
    for method in ["fork", "forkserver"] {
        run(&bed, &[&format!("training_by_{method}")]);
    }
}

#[test]
fn lab_a_connection_to_the_socket_of_a_training_recalls_it() {
    let Some(bed) = Bed::boot("outsider", 2, false) else { return };
    run(&bed, &["outsider"]);
}

#[test]
fn lab_a_script_moves_with_its_short_commands() {
    let Some(bed) = Bed::boot("script-loop", 2, true) else { return };
    run(&bed, &["script_loops"]);
}

#[test]
fn lab_an_unused_polled_ring_moves_and_works_afterwards() {
    let is_enabled = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").is_ok_and(|value| value.trim() == "0");
    if !is_enabled {
        return println!("skipped: needs io_uring");
    }
    let Some(bed) = Bed::boot("polled-ring", 3, false) else { return };
    run(&bed, &["polled_ring"]);
}
