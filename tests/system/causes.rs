//! The cause of a failed move reaches the client from agents and other nodes, whatever the message says.

use std::fs::{self, File};

use crate::bed::{self, Bed, eventually};
use crate::home_trees::separate;

/// Opens the file `argv[1]` once the file `argv[2]` exists, locks it if that is `lock`, and exits once the file `stop` exists.
const OPENER: &str = r#"
import fcntl, os, sys, time
os.chdir("/srv/job")
def step(name):
    print(name, flush=True)
    while not os.path.exists(name): time.sleep(0.01)
step(sys.argv[2])
file = open(sys.argv[1], "r+")
if sys.argv[2] == "lock": fcntl.lockf(file, fcntl.LOCK_EX)
step("stop")
"#;

/// The message of a failed move, and whether the daemon calls the failure transient.
pub(crate) fn failure(bed: &Bed, pid: i32, target: &str) -> (String, bool) {
    let mut is_transient = false;
    let result = bed.migrate_unless(pid, target, |why| {
        is_transient = !why.contains("being moved already");
        is_transient
    });
    (result.unwrap_err(), is_transient)
}

/// A guest on `node2` locks the file `name` of its home. Returns the failure of its hop to `node3`, which is permanent, and that of its move
/// home while another process has the file open, which is transient.
pub(crate) fn failures_with_lock(bed: &Bed, name: &str) -> [(String, bool); 2] {
    let job = separate(bed);
    let allow = |step: &str| fs::write(job.join(step), "").unwrap();
    let reaches = |role: &str, step: &str| {
        eventually(step, || Some(fs::read_to_string(bed.file(role)).unwrap()).filter(|said| said.contains(step)).ok_or("not yet".into()));
    };
    allow(name);
    let [mut locker, mut rival] = ["lock", "open"].map(|role| {
        let argv = ["/usr/bin/python3", "-c", OPENER, name, role].map(Into::into).into();
        let child = bed.start(bed.program(role, argv).stdout(File::create(bed.file(role)).unwrap()));
        reaches(role, role);
        child
    });
    bed.must_move(locker.pid(), "node2");
    for role in ["lock", "open"] {
        allow(role);
        reaches(role, "stop");
    }
    let failures = ["node3", "node1"].map(|target| failure(bed, locker.pid(), target));
    allow("stop");
    assert!(bed::status(&mut locker).success() && bed::status(&mut rival).success());
    failures
}

#[test]
fn lab_the_name_of_a_file_does_not_make_a_failure_transient() {
    let Some(bed) = Bed::borrow("causes") else { return };
    let failures = failures_with_lock(&bed, "try again");
    assert_eq!(failures.each_ref().map(|(_, is_transient)| *is_transient), [false, true], "{failures:?}");
    assert!(failures.iter().all(|(why, _)| why.contains("/srv/job/try again") && !why.contains("[cause")), "{failures:?}");
}
