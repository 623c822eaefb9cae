//! What one user can see of another, and do to them. The scenarios are in `strangers.sh`.

use crate::bed::Bed;
use crate::scenario::Scenario;

const SCRIPT: &str = include_str!("strangers.sh");

/// All that a node has of ours which another user can open, lock or connect to. `N` is a number.
const REACHABLE: [&str; 7] = [
    // Resumes a stream after a reset. Both ends check that the other one is root.
    "abstract @mosix-stream",
    // Nothing of ours locks these, and the recording has no private text.
    "-rw-r--r-- /run/mosix/replay/N.jsonl",
    "drwxr-xr-x /run/mosix",
    "drwxr-xr-x /run/mosix/replay",
    // It has a quota for each user.
    "srw-rw-rw- /run/mosix/control.sock",
    // The oldest client that has not shown its certificate is dropped.
    "tcp 7660",
    // Datagrams without the gossip key are dropped.
    "udp 7660",
];

#[test]
fn lab_a_stranger_reaches_only_the_listed_files_and_sockets() {
    let Some(bed) = Bed::boot("reach", 2, false) else { return };
    let scenario = Scenario::start(&bed, "work", SCRIPT, &["all_kinds_of_work"]);
    scenario.await_file("busy");
    let mut found = std::collections::BTreeSet::new();
    for node in 0..2 {
        let script = [include_str!("scenario.sh").replace("chown 4242 .", "set +x").as_str(), SCRIPT, "reachable 2>/dev/null"].concat();
        let (_, listed) = bed.node(node).output(mosix_lab::Exec::new(["bash", "-c", &script]).cwd("/")).unwrap();
        found.extend(listed.lines().filter(|line| !line.starts_with('+')).map(str::to_owned));
    }
    assert_eq!(found, REACHABLE.map(str::to_owned).into());
    scenario.create("listed");
    scenario.finish();
}

#[test]
fn lab_a_stranger_who_locks_and_occupies_everything_stops_no_job() {
    let Some(bed) = Bed::boot("occupy", 2, false) else { return };
    Scenario::start(&bed, "occupied", SCRIPT, &["occupied"]).finish();
}

#[test]
fn lab_a_stranger_sees_no_path_argument_or_error_of_another_user() {
    let Some(bed) = Bed::boot_with("private", 2, false, &["metrics.listen=127.0.0.1:9660", "metrics.page=true"]) else { return };
    Scenario::start(&bed, "unseen", SCRIPT, &["unseen"]).finish();
}
