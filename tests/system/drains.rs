//! Drains of jobs that depend on each other. The scenarios are in `drains.sh`, and their programs in `drains.py`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;

use mosix_sys::fail_point::FailPoint;
use tempfile::TempDir;

use crate::bed::{Bed, eventually};
use crate::scenario::Scenario;
use crate::steps::{self, Route};

const USERS: &str = "automatic.min_uid=1000";

/// The disk of node1, which outlives a lab.
struct Disk(TempDir);

impl Disk {
    fn new() -> Self {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        fs::write(dir.path().join("jobs.py"), include_str!("drains.py")).unwrap();
        Self(dir)
    }

    fn boot(&self, name: &str) -> Option<Bed> {
        Bed::boot_with(name, 1, false, &[USERS, &format!("jobs.dir={}", self.0.path().join("store").display())])
    }

    fn start(&self, bed: &Bed, mark: &str, function: &str) -> Scenario {
        Scenario::start(bed, mark, include_str!("drains.sh"), &["on_disk", self.0.path().to_str().unwrap(), function])
    }
}

/// Runs each function in a boot of its own. The next boot deletes the paths that it lists in the file `temporary`.
fn boots(functions: &[&str]) {
    let disk = Disk::new();
    for function in functions {
        let Some(bed) = disk.boot(&function.replace('_', "-")) else { return };
        disk.start(&bed, function, function).finish();
        drop(bed);
        let list = disk.0.path().join("run/temporary");
        for path in fs::read_to_string(&list).unwrap_or_default().lines() {
            fs::remove_dir_all(path).or_else(|_| fs::remove_file(path)).unwrap();
        }
        let _ = fs::remove_file(list);
    }
}

#[test]
fn lab_locks_and_waiting_between_jobs_survive_a_reboot() {
    boots(&["locks", "locks_after"]);
}

#[test]
fn lab_connections_between_jobs_survive_a_reboot_with_their_data() {
    boots(&["links", "links_after"]);
}

#[test]
fn lab_a_notebook_and_a_shared_wal_database_survive_a_reboot() {
    boots(&["servers", "servers_after"]);
}

#[test]
fn lab_a_pool_with_named_semaphores_survives_a_reboot() {
    boots(&["pool", "pool_after"]);
}

#[test]
fn lab_the_rest_of_a_typed_command_line_survives_a_reboot() {
    boots(&["shells", "shells_after"]);
}

#[test]
fn lab_a_saved_shell_stays_usable_if_the_node_is_opened_instead() {
    boots(&["reopened"]);
}

#[test]
fn lab_a_job_that_cannot_resume_holds_back_only_those_that_may_need_it() {
    boots(&["stuck"]);
}

#[test]
fn lab_a_drain_hands_over_only_if_all_writable_directories_are_shared() {
    let Some(bed) = Bed::boot_shared_with("writable", 2, &[USERS]) else { return };
    let disk = Disk::new();
    disk.start(&bed, "writable", "writable").finish();
}

#[test]
fn lab_fault_home_in_a_drain_saves_all_jobs_or_none() {
    let disk = Disk::new();
    let Some(bed) = steps::are_enabled().then(|| disk.boot("draining")).flatten() else { return };
    for point in [FailPoint::Dumped, FailPoint::Committed, FailPoint::Restored, FailPoint::Running] {
        let path = Route { source: 0, target: 0 }.socket(&bed, point);
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let scenario = disk.start(&bed, &format!("{point:?}"), "faulty");
        let held = eventually("the drain reaches the point", || listener.accept().map_err(|error| error.to_string()));
        fs::remove_file(path).unwrap();
        bed.kill_daemon(0);
        drop((held, listener));
        bed.start_daemon(0);
        scenario.create("repaired");
        scenario.finish();
    }
    bed.assert_nothing_left();
}
