//! The directories of `handover --take` and `fetch`. The scenarios are in `job_files.sh`.

use std::fs;

use crate::bed::Bed;
use crate::scenario::Scenario;

pub(crate) const SCRIPT: &str = include_str!("job_files.sh");

fn run(bed: &Bed, names: &[&str]) {
    for name in names {
        Scenario::start(bed, name, SCRIPT, &[name]).finish();
    }
}

/// Runs a script on `node2`, with the path of a scenario's directory as `$1`.
#[track_caller]
fn at_new_home(bed: &Bed, scenario: &str, script: &str) {
    let (status, said) = bed.node(1).output(bed.script("new-home", script, &[&bed.file(scenario)])).unwrap();
    assert!(status.success(), "{script}: {said}");
}

#[test]
fn lab_fetch_applies_only_the_changes_of_the_job_and_survives_faults() {
    let Some(bed) = Bed::boot("fetch", 2, false) else { return };
    at_new_home(&bed, "no_room_there", r#"mkdir -p "$1" && mount -t tmpfs -o size=1m,uid=4242 tiny "$1""#);
    run(&bed, &["differences", "project_group", "no_room_there", "no_room_here", "killed"]);
    at_new_home(&bed, "no_room_there", r#"[ -z "$(ls -A "$1")" ] && umount "$1""#);
}

#[test]
fn lab_a_copy_is_removed_only_if_that_loses_nothing() {
    let Some(mut bed) = Bed::boot_prepared("copies", 2, false, |lab| vec![format!("jobs.dir={}", lab.dir().join("jobs").display())]) else {
        return;
    };
    run(&bed, &["unfetched", "fetched", "next_run", "forced", "round_trips", "parked"]);
    at_new_home(&bed, "next_run", r#"[ ! -e "$1/result" ]"#);
    at_new_home(&bed, "forced", r#"[ -s "$1/result" ]"#);

    // The daemon tends its jobs in the order of their creation.
    let [unfetched, fetched] = ["node1-1", "node1-2"].map(|job| bed.lab.dir().join("jobs/node2").join(job));
    for job in [&unfetched, &fetched] {
        fs::File::open(job).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }
    bed.kill_daemon(1);
    bed.restart(1);
    crate::bed::eventually("the fetched job expires", || if fetched.exists() { Err("it is there".into()) } else { Ok(()) });
    assert!(unfetched.exists());
    at_new_home(&bed, "unfetched", r#"[ -s "$1/result" ]"#);
    at_new_home(&bed, "fetched", r#"[ ! -e "$1/result" ]"#);
}
