//! What the machines of real sites have: batch systems, limits, packet filters, name services, file servers and AMX. The scenarios are in `sites.sh`.

use std::fs;
use std::path::PathBuf;

use mosix_api::control::{Reply, Request};
use mosix_lab::Exec;

use crate::bed::Bed;
use crate::scenario::Scenario;

const SCRIPT: &str = include_str!("sites.sh");

#[test]
fn lab_balancing_leaves_the_jobs_of_a_batch_system_alone() {
    let Some(bed) = Bed::boot("batch", 3, false) else { return };
    let cgroup = bed.node(0).cgroup_v2_path.as_ref().unwrap().to_str().unwrap();
    let scenario = Scenario::start(&bed, "batch", SCRIPT, &["batch", cgroup]);
    bed.throttle();
    scenario.await_file("started");
    bed.set_balance(true).unwrap();
    scenario.finish();
}

#[test]
fn lab_a_request_for_amx_runs_at_home() {
    let Some(bed) = Bed::boot("amx", 2, false) else { return };
    Scenario::start(&bed, "amx", SCRIPT, &["amx"]).finish();
    if !bed.file("amx/granted").exists() {
        println!("skipped: this CPU lacks AMX, so only the recall is tested, and not the refusals");
    }
}

#[test]
fn lab_a_guest_triggers_an_automount_of_its_home() {
    let Some(bed) = Bed::boot("automount", 2, false) else { return };
    if !fs::read_to_string("/proc/filesystems").unwrap().contains("debugfs") {
        return println!("skipped: this kernel lacks debugfs");
    }
    Scenario::start(&bed, "automount", SCRIPT, &["automount"]).finish();
    if !bed.file("automount/seen").exists() {
        println!("skipped: this kernel's debugfs has no automount point");
    }
}

fn run(name: &str, arguments: &[&str]) -> Option<Bed> {
    Bed::boot(name, 3, false).inspect(|bed| Scenario::start(bed, name, SCRIPT, arguments).finish())
}

#[test]
fn lab_a_guest_is_frozen_with_its_cgroup() {
    let Some(bed) = Bed::boot("frozen", 3, false) else { return };
    Scenario::start(&bed, "frozen", SCRIPT, &["freezer", bed.node(0).cgroup_v2_path.as_ref().unwrap().to_str().unwrap()]).finish();
}

#[test]
fn lab_a_job_with_a_cgroup_limit_comes_home_and_stays() {
    let cgroups = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].map(|root| PathBuf::from(format!("{root}/mosix-test-{}", std::process::id())));
    let cgroup = cgroups.iter().find(|dir| fs::create_dir(dir).is_ok());
    let result = std::panic::catch_unwind(|| match cgroup.filter(|dir| dir.join("pids.max").exists()) {
        Some(dir) => drop(run("limited", &["limits", dir.to_str().unwrap()])),
        None => println!("skipped: needs root and the cgroup controller `pids`"),
    });
    cgroup.into_iter().for_each(|dir| drop(fs::remove_dir(dir)));
    result.unwrap();
}

fn with_nftables(name: &str, function: &str) {
    let has_nftables = std::process::Command::new("unshare").args(["--net", "/usr/sbin/nft", "add table inet site"]).status();
    if !has_nftables.is_ok_and(|status| status.success()) {
        return println!("skipped: needs root and a kernel with nftables");
    }
    let Some(bed) = Bed::boot(name, 3, false) else { return };
    Scenario::start(&bed, name, SCRIPT, &[function]).finish();
}

#[test]
fn lab_no_socket_escapes_the_packet_filter() {
    with_nftables("filter", "packet_filter");
}

#[test]
fn lab_a_new_filter_rule_keeps_a_guest_at_home_and_protects_its_next_socket() {
    with_nftables("late-filter", "late_filter");
}

#[test]
fn lab_a_guest_asks_the_nscd_of_its_home() {
    let Ok(tools) = std::env::var("MOSIX_TOOLS") else { return println!("skipped: needs the nscd of `cargo xtask setup`") };
    run("nscd", &["nscd", &format!("{tools}/site/usr/sbin/nscd")]);
}

#[test]
fn lab_a_connection_to_a_name_service_moves_along() {
    run("names", &["name_connection"]);
}

#[test]
fn lab_a_job_moves_whose_files_root_cannot_open() {
    if run("squash", &["root_squash"]).is_some_and(|bed| !bed.file("squash/squashed").exists()) {
        println!("skipped: needs ID-mapped mounts of tmpfs");
    }
}

#[test]
fn lab_files_in_a_btrfs_subvolume_are_cached() {
    let Some(bed) = Bed::boot("btrfs", 2, false) else { return };
    Scenario::start(&bed, "btrfs", SCRIPT, &["subvolume"]).finish();
    if !bed.file("btrfs/read").exists() {
        println!("skipped: needs btrfs and loop devices");
    }
}

#[test]
fn lab_a_node_is_emptied_before_it_sleeps() {
    let Some(bed) = Bed::boot("suspend", 2, false) else { return };
    let guest = bed.start_on(1, Exec::new(["env", "-C", "/", "sleep", "1000"]));
    crate::bed::eventually("the guest arrives", || match bed.ask(1, &Request::Migrate { pid: guest.pid(), target: "node1".into() }) {
        Ok(Reply::Moved(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    Scenario::start(&bed, "suspend", SCRIPT, &["suspend"]).finish();
}

#[test]
fn lab_doctor_moves_a_process_to_each_node_that_can_hold_one() {
    let Some(bed) = Bed::boot_with("probes", 3, false, &[]) else { return };
    let hide_fuse = "mount --bind /dev/fuse /dev/fuse && mount -o remount,bind,nodev /dev/fuse";
    assert!(bed.lab.nodes()[2].spawn(Exec::new(["sh", "-c", hide_fuse])).unwrap().wait().unwrap().success());
    crate::processes::end(bed.daemon(2));
    bed.start_daemon(2);
    let Ok(Reply::Status(status)) = bed.ask(2, &Request::Status) else { panic!("node3 has no status") };
    assert!(status.health.contains("takes no guests, because they need /dev/fuse"), "{}", status.health);
    Scenario::start(&bed, "probes", SCRIPT, &["test_moves"]).finish();
}
