//! A guest sees home's processes and mounts, and home sees what the guest uses. Each test is a function of `home_view.sh`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::bed::{Bed, PATIENCE};
use crate::scenario::Scenario;

fn run(arguments: &[&str]) {
    run_until(Scenario::finish, arguments);
}

fn run_until(finish: fn(Scenario), arguments: &[&str]) {
    static LABS: AtomicUsize = AtomicUsize::new(0);
    let Some(bed) = Bed::borrow(&format!("view{}", LABS.fetch_add(1, Ordering::Relaxed))) else { return };
    finish(Scenario::start(&bed, "view", include_str!("home_view.sh"), arguments));
    bed.assert_nothing_left();
}

fn with_library(dir: &Path) {
    if !dir.join("libc.so.6").exists() {
        return println!("skipped: no C library in {}; `cargo xtask setup` fetches those of conda-forge with micromamba", dir.display());
    }
    run(&["other_library", dir.to_str().unwrap(), concat!(env!("CARGO_MANIFEST_DIR"), "/system/patched.c")]);
}

fn unpacked(name: &str) -> PathBuf {
    PathBuf::from(std::env::var_os("MOSIX_TOOLS").unwrap_or_default()).join("libc").join(name)
}

#[test]
fn lab_a_handler_learns_the_sender_of_a_key_and_of_a_flood() {
    run(&["senders_in_handlers"]);
}

#[test]
fn lab_a_guest_dumps_core_at_home() {
    run(&["cores"]);
}

#[test]
fn lab_a_main_thread_exits_at_home() {
    run(&["main_thread_exits"]);
}

#[test]
fn lab_a_duplicate_of_a_shared_file_has_its_position() {
    run(&["duplicated_position"]);
}

#[test]
fn lab_another_process_in_proc_needs_home() {
    run(&["other_process"]);
}

#[test]
fn lab_psutil_that_starts_away_sees_all_processes_of_home() {
    run(&["psutil_started_away"]);
}

#[test]
fn lab_a_parent_that_cannot_map_memory_stays() {
    run(&["full_address_space"]);
}

#[test]
fn lab_a_program_that_starts_away_recognizes_a_shared_file() {
    run(&["shared_file_identity"]);
}

#[test]
fn lab_a_write_to_a_full_disk_fails_at_once() {
    run(&["full_disk"]);
}

#[test]
fn lab_the_file_size_limit_holds_for_a_shared_descriptor() {
    run(&["shared_size_limit"]);
}

#[test]
fn lab_a_guest_follows_a_rename_of_its_working_directory() {
    run(&["renamed_directory"]);
}

#[test]
fn lab_a_guest_sees_a_new_mount_at_home() {
    run(&["new_mount"]);
}

#[test]
fn lab_an_open_during_a_write_keeps_no_old_size() {
    run(&["open_while_written"]);
}

#[test]
fn lab_the_cpus_and_own_processes_in_proc_need_no_recall() {
    run(&["local_files"]);
}

#[test]
fn lab_home_sees_the_program_and_files_of_a_guest() {
    run(&["used_files"]);
}

#[test]
fn lab_fuser_kills_only_the_users_of_a_file() {
    run(&["users_killed"]);
}

#[test]
fn lab_a_signal_to_a_process_group_reaches_a_new_child() {
    run(&["group_signal"]);
}

#[test]
fn lab_a_kill_of_a_leader_spares_its_new_child() {
    run(&["leader_killed"]);
}

#[test]
fn lab_siblings_with_a_deleted_program_are_rebuilt() {
    run(&["deleted_program"]);
}

#[test]
fn lab_balancing_leaves_measured_and_unpatchable_programs() {
    run(&["unsafe_programs"]);
}

#[test]
fn lab_balancing_leaves_state_that_a_move_would_change() {
    run(&["inexact_state"]);
}

#[test]
fn lab_a_move_fails_if_the_destination_cannot_patch() {
    run(&["foreign_hook"]);
}

#[test]
fn lab_time_reports_the_usage_on_all_nodes() {
    run(&["measured", "node2", "node3", "home", "node2"]);
}

#[test]
fn lab_time_reports_the_usage_of_a_job_that_exits_at_home() {
    run(&["measured", "node2", "home"]);
}

#[test]
fn lab_a_guest_keeps_its_usage_across_execve() {
    run(&["usage_after_exec"]);
}

#[test]
fn lab_a_moving_parent_counts_its_remote_child_once() {
    run(&["measured_by_moving_parent"]);
}

#[test]
fn lab_a_process_that_handles_its_own_system_calls_stays() {
    run(&["own_system_calls"]);
}

#[test]
fn lab_the_slave_of_a_pseudo_terminal_keeps_its_owner() {
    run(&["unopened_slave"]);
}

#[test]
fn lab_a_new_pseudo_terminal_gets_the_group_and_mode_of_home() {
    run(&["terminal_options"]);
}

#[test]
fn lab_a_child_that_is_continued_away_gets_signals_from_home() {
    run(&["continued_child"]);
}

#[test]
fn lab_a_guest_learns_the_senders_of_signals() {
    run(&["senders"]);
}

#[test]
fn lab_a_static_program_needs_home_for_another_process_in_proc() {
    run(&["direct_open"]);
}

#[test]
fn lab_the_systems_glibc_is_patched() {
    with_library(Path::new("/lib/x86_64-linux-gnu"));
}

#[test]
fn lab_glibc_of_debian_13_is_patched() {
    with_library(&unpacked("trixie"));
}

#[test]
fn lab_glibc_2_34_is_patched() {
    with_library(&unpacked("2.34"));
}

#[test]
fn lab_glibc_2_39_is_patched() {
    with_library(&unpacked("2.39"));
}

#[test]
fn lab_a_process_without_other_restrictions_keeps_mdwe() {
    run(&["mdwe"]);
}

#[test]
fn lab_statfs_describes_the_file_systems_of_home() {
    run(&["file_system_status"]);
}

#[test]
fn lab_home_shows_stopped_guests_as_stopped() {
    run(&["stopped_states"]);
}

#[test]
fn lab_a_guest_at_home_maps_the_real_file_of_a_served_descriptor() {
    run(&["shared_mapping"]);
}

#[test]
fn lab_a_guest_can_share_the_port_of_its_own_socket() {
    run(&["shared_port"]);
}

#[test]
fn lab_a_static_program_sees_homes_file_systems_and_processes() {
    run(&["direct_lookups"]);
}

#[test]
fn lab_only_the_libraries_of_dask_read_io_counters_without_a_recall() {
    run(&["io_counters"]);
}

#[test]
fn lab_a_process_with_locks_on_too_many_file_systems_stays() {
    run(&["many_file_systems"]);
}

/// A way makes thousands of round trips, and on a busy machine each waits for a CPU several times. So each way has a long timeout of its own.
fn file_order(writer: &str) {
    for way in ["open", "reopen", "rename", "create", "append", "names"] {
        let arguments = ["file_order", concat!(env!("CARGO_MANIFEST_DIR"), "/system/file_order.py"), way, writer];
        run_until(|scenario| scenario.finish_within(PATIENCE * 8), &arguments);
    }
}

#[test]
fn lab_a_guest_sees_the_changes_of_home_in_order() {
    file_order("node1");
}

#[test]
fn lab_a_guest_sees_the_changes_of_another_holder_in_order() {
    file_order("node3");
}

#[test]
fn lab_read_ahead_does_not_recall_another_guest() {
    run(&["read_ahead_of_mapping"]);
}

#[test]
fn lab_stamped_input_follows_the_changes_before_it() {
    run(&["input_after_change", "pass"]);
}

#[test]
fn lab_input_arrives_while_home_refuses_the_signals_of_a_guest() {
    run(&["input_after_change", "while True:\n        with contextlib.suppress(PermissionError): os.kill(other, 0)"]);
}
