//! Home's kernel chooses the ID of each process and thread of a guest. The scenarios are in `ids.sh`.

use std::time::Duration;

use mosix_sys::procfs;

use crate::bed::Bed;
use crate::processes;
use crate::scenario::Scenario;

const SCRIPT: &str = include_str!("ids.sh");

fn start(bed: &Bed, name: &str) -> Scenario {
    let program = bed.compile("ids", include_str!("ids.c"), &["-pthread"]);
    Scenario::start(bed, name, SCRIPT, &[name, program.to_str().unwrap()])
}

fn run(name: &str) {
    let Some(bed) = Bed::boot(&format!("ids-{name}"), 3, false) else { return };
    start(&bed, name).finish();
    bed.assert_nothing_left();
}

/// Before Linux 6.14, a test cannot change `pid_max` without changing the whole machine's.
fn has_own_pid_max() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release.split(['.', '-']).map_while(|part| part.trim().parse().ok()).collect();
    let has_own = version >= vec![6, 14];
    if !has_own {
        println!("skipped: needs Linux 6.14, where each PID namespace has its own pid_max");
    }
    has_own
}

/// Runs a shell command in the PID namespace of the scenario's guest.
fn beside_guest(bed: &Bed, mark: &str, command: &str) {
    let is_guest = |pid: &i32| procfs::status(*pid).is_ok_and(|status| status.seccomp);
    let init = bed.bodies(mark).into_iter().filter(is_guest).find_map(processes::init_of).unwrap();
    assert!(
        std::process::Command::new("nsenter")
            .args(["--pid", "--target", &init.to_string(), "sh", "-c", command])
            .status()
            .unwrap()
            .success()
    );
}

#[test]
fn lab_no_id_is_in_use_twice_while_home_and_guests_fork_and_the_ids_wrap_around() {
    let Some(bed) = has_own_pid_max().then(|| Bed::boot("ids-clash", 3, false)).flatten() else { return };
    start(&bed, "clash").finish_within(Duration::from_secs(330));
    bed.assert_nothing_left();
}

#[test]
fn lab_a_fork_whose_id_another_process_takes_on_the_holder_leaves_no_trace() {
    let Some(bed) = Bed::boot("ids-stolen", 2, false) else { return };
    let scenario = start(&bed, "stolen");
    scenario.await_file("away");
    beside_guest(&bed, "stolen", "for round in $(seq 20000); do (:); done");
    scenario.create("alone");
    scenario.finish();
}

#[test]
fn lab_a_guest_is_recalled_for_an_id_beyond_the_pid_max_of_its_holder() {
    let Some(bed) = has_own_pid_max().then(|| Bed::boot("ids-beyond", 2, false)).flatten() else { return };
    let scenario = start(&bed, "beyond");
    scenario.await_file("away");
    beside_guest(&bed, "beyond", "echo 5000 >/proc/sys/kernel/pid_max");
    scenario.create("lowered");
    scenario.finish();
}

#[test]
fn lab_threads_and_zombies_keep_their_ids_at_home_and_are_rebuilt() {
    run("kept");
}

#[test]
fn lab_a_guest_forks_under_a_fast_timer_and_constant_moves() {
    run("interrupted");
}
