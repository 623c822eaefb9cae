//! Locks that a guest's node grants by itself while nobody else has the file open.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::Command;

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;

use crate::bed::{self, Bed, eventually};
use crate::home_trees::separate;

/// Waits for `go`, in a transaction if it is told to. Then reads in short transactions and adds 1 in some, until `end` is there. Prints how much it has added.
const READER: &str = r#"
import os, sqlite3, sys, time
name, go, end, locked = sys.argv[1:]
base = sqlite3.connect(name, isolation_level=None, timeout=60)
base.executescript("pragma synchronous = off; create table sum(value); insert into sum values(0)")
if locked == "locked": base.executescript("begin; select * from sum")
print("ready", flush=True)
while not os.path.exists(go): time.sleep(0.01)
if locked == "locked": base.execute("commit")
added = last = 0
while not os.path.exists(end):
    for _ in range(20):
        [(value,)] = base.execute("select value from sum").fetchall()
        assert value >= last, (value, last)
        last = value
    base.execute("update sum set value = value + 1")
    added += 1
    time.sleep(0.005)
print(added)
"#;

const ADDED_AT_HOME: u64 = 1_000_000;

/// SQLite itself never locks a whole file.
fn wait_for_delegation(file: &Path) {
    let inode = format!(":{} 0 EOF", fs::metadata(file).unwrap().ino());
    eventually("its locks are delegated", || {
        let locks = fs::read_to_string("/proc/locks").unwrap();
        if locks.lines().any(|line| line.ends_with(&inode)) { Ok(()) } else { Err(locks) }
    });
}

/// Opens a file as `tar` does. Returns whether its first byte is locked then.
fn is_locked_for_an_opener(file: &Path) -> bool {
    let opened = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(file).unwrap();
    let mut first_byte = libc::flock { l_type: libc::F_WRLCK as i16, l_whence: 0, l_start: 0, l_len: 1, l_pid: 0 };
    fcntl(&opened, FcntlArg::F_OFD_GETLK(&mut first_byte)).unwrap();
    i32::from(first_byte.l_type) != libc::F_UNLCK
}

fn sqlite(file: &Path, order: &str) -> String {
    let script =
        "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1], isolation_level=None, timeout=60).execute(sys.argv[2]).fetchone() or ())";
    let output = Command::new("/usr/bin/python3").args(["-c", script]).arg(file).arg(order).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// `file` is the database as this test sees it, `name` as the process does.
fn others_come_and_go(bed: &Bed, file: &Path, name: &Path, kind: &str) {
    let [go, end, said] = ["go", "end", "said"].map(|name| bed.file(name));
    let argv = ["/usr/bin/python3".into(), "-c".into(), READER.into(), name.into(), go.clone().into(), end.clone().into(), kind.into()];
    let output = File::create(&said).unwrap();
    let mut child = bed.start(bed.program("reader", argv.into()).stdout(output.try_clone().unwrap()).stderr(output));
    let said = || fs::read_to_string(&said).unwrap();
    eventually("it is ready", || if said() == "ready\n" { Ok(()) } else { Err(said()) });
    bed.must_move(child.pid(), "node2");
    fs::write(&go, "").unwrap();
    let targets = ["node3", "node2"];
    for target in targets {
        wait_for_delegation(file);
        assert!(!is_locked_for_an_opener(file));
        wait_for_delegation(file);
        sqlite(file, &format!("update sum set value = value + {ADDED_AT_HOME}"));
        wait_for_delegation(file);
        // With a lock in a tree it moves when it has given that back.
        bed.must_move_between(child.pid(), target, "when it has released");
    }
    wait_for_delegation(file);
    fs::write(&end, "").unwrap();
    assert!(bed::status(&mut child).success(), "{}", said());
    let added: u64 = said().lines().last().unwrap().parse().unwrap();
    assert_eq!(sqlite(file, "select value from sum").trim(), (added + targets.len() as u64 * ADDED_AT_HOME).to_string());
    bed.assert_nothing_left();
}

/// Skips the test if this kernel or the folder's file system has no delegations.
fn can_delegate(bed: &Bed) -> bool {
    let probe = File::create(bed.file("probe")).unwrap();
    mosix_files::OpenGate::close(&probe, Vec::new(), || ()).inspect_err(|error| println!("skipped: no delegations here: {error}")).is_ok()
}

#[test]
fn lab_nobody_notices_that_the_locks_of_a_served_file_are_delegated() {
    // The file is served because of its lock, not as a part of a tree.
    let Some(bed) = Bed::boot_shared("delegated", 3).filter(can_delegate) else { return };
    let file = bed.file("sum.db");
    others_come_and_go(&bed, &file, &file, "locked");
}

#[test]
fn lab_nobody_notices_that_the_locks_of_a_file_in_a_tree_are_delegated() {
    let Some(bed) = Bed::boot("treelocks", 3, false).filter(can_delegate) else { return };
    let file = separate(&bed).join("sum.db");
    others_come_and_go(&bed, &file, Path::new("/srv/job/sum.db"), "plain");
}
