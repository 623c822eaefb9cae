//! Locks that a program at home takes again and again, and that a process which is away wants, too.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use mosix_lab::Child;

use crate::bed::{self, Bed, NO_REBUILD, eventually};
use crate::home_trees::{run, separate};

/// Adds to the one row of a database until a file is there, each time in a transaction of its own. Nobody takes away from it.
const ADDER: &str = r#"
import fcntl, os, sqlite3, sys, time
name, end, locked = sys.argv[1:]
base, lock = sqlite3.connect(name, isolation_level=None, timeout=60), open(name, "rb+")
# The file is served wherever the process is.
if locked == "locked": fcntl.flock(lock, fcntl.LOCK_SH)
added = last = 0
while not os.path.exists(end):
    base.execute("begin immediate")
    value = base.execute("select value from sum").fetchone()[0]
    if value < last: sys.exit(f"read {value} after {last}")
    last = value + 1
    base.execute("update sum set value = ?", (last,))
    base.execute("commit")
    added += 1
    print(added, flush=True)
    time.sleep(0.002)
"#;

/// Appends the next number to a file until another one is there, under flock(1).
const APPENDER: &str = r#"
added=0
while [ ! -e "$2" ]; do
    { flock 9; read -r last <<END
$(tail -n 1 "$1")
END
    echo $((last + 1)) >>"$1"; } 9>>"$1.lock"
    added=$((added + 1)); echo $added
done"#;

/// Adds to the number in one file under a lock on another one, until a third is there. The first stays open.
const GUARDED: &str = r#"
import fcntl, os, sys, time
name, end, served = sys.argv[1:]
data, lock = os.open(name, os.O_RDWR), os.open(name + ".lock", os.O_RDWR | os.O_CREAT)
# A file with a lock is served by itself. The other one is opened by its name in a tree.
if served != "neither": fcntl.lockf(lock if served == "lock" else data, fcntl.LOCK_SH, 1, 100)
added = 0
while not os.path.exists(end):
    if served == "neither": fcntl.flock(lock, fcntl.LOCK_EX)
    else: fcntl.lockf(lock, fcntl.LOCK_EX, 1, 0)
    os.pwrite(data, b"%09d" % (int(os.pread(data, 9, 0)) + 1), 0)
    if served == "neither": os.close(lock); lock = os.open(name + ".lock", os.O_RDWR)
    else: fcntl.lockf(lock, fcntl.LOCK_UN, 1, 0)
    added += 1
    print(added, flush=True)
    time.sleep(0.002)
"#;

fn said(bed: &Bed, name: &str) -> String {
    fs::read_to_string(bed.file(name)).unwrap_or_default()
}

/// What it has counted last.
fn count(bed: &Bed, name: &str) -> u64 {
    said(bed, name).lines().last().and_then(|line| line.parse().ok()).unwrap_or(0)
}

/// Moves the first of two around, each time until it has had its turn some times. Returns how often both had it.
fn take_turns(bed: &Bed, start: impl Fn(&str) -> Child, end: &Path) -> u64 {
    let names = ["hops", "stays"];
    let mut both = names.map(start);
    let goes_on = |name: &str| {
        let before = count(bed, name);
        eventually("it has its turn", || if count(bed, name) > before + 10 { Ok(()) } else { Err(said(bed, name)) });
    };
    names.into_iter().for_each(goes_on);
    for target in ["node2", "node3", "home", "node2"] {
        // With a lock that it has taken away it moves when it has given that back.
        bed.must_move_between(both[0].pid(), target, "when it has released");
        names.into_iter().for_each(goes_on);
    }
    fs::write(end, "").unwrap();
    for (name, child) in names.iter().zip(&mut both) {
        assert!(bed::status(child).success(), "{name}: {}", said(bed, name));
    }
    names.iter().map(|name| count(bed, name)).sum()
}

/// `file` is the database as the processes see it, in `folder` of this test.
fn two_who_add(bed: &Bed, folder: &Path, file: &Path, kind: &str) {
    let end = bed.file("end");
    let sqlite = |order: &str| {
        let script = format!("import sqlite3; b = sqlite3.connect('sum.db'); {order}; b.commit()");
        let output = Command::new("python3").args(["-c", &script]).current_dir(folder).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    sqlite("b.execute('create table sum(value)'); b.execute('insert into sum values(0)')");
    let start = |name: &str| {
        let argv = ["python3".into(), "-c".into(), ADDER.into(), file.into(), end.clone().into(), kind.into()];
        let said = File::create(bed.file(name)).unwrap();
        bed.start(bed.program(name, argv.into()).stdout(said.try_clone().unwrap()).stderr(said))
    };
    let added = take_turns(bed, start, &end);
    assert_eq!(sqlite("print(b.execute('select value from sum').fetchone()[0])").trim(), added.to_string());
    bed.assert_nothing_left();
}

#[test]
fn lab_two_who_add_to_a_database_lose_nothing_while_one_hops_around() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    // The file is served because of its lock, not as a part of a tree.
    let Some(bed) = Bed::boot_shared("adders", 3) else { return };
    let folder = bed.file("base");
    fs::create_dir(&folder).unwrap();
    two_who_add(&bed, &folder, &folder.join("sum.db"), "locked");
}

#[test]
fn lab_two_who_add_to_a_database_that_only_home_has_both_have_their_turn() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("turns") else { return };
    let folder = separate(&bed);
    two_who_add(&bed, &folder, Path::new("/srv/job/sum.db"), "plain");
}

#[test]
fn lab_two_who_append_under_a_lock_miss_no_number() {
    let Some(bed) = Bed::borrow("appenders") else { return };
    bed.throttle();
    let (folder, end) = (separate(&bed), bed.file("end"));
    fs::write(folder.join("log"), "0\n").unwrap();
    let start = |name: &str| {
        let said = File::create(bed.file(name)).unwrap();
        bed.start(bed.script(name, APPENDER, &[Path::new("/srv/job/log"), &end]).stdout(said.try_clone().unwrap()).stderr(said))
    };
    let added = take_turns(&bed, start, &end);
    let numbers: Vec<String> = (0..=added).map(|number| number.to_string()).collect();
    assert!(fs::read_to_string(folder.join("log")).unwrap().lines().eq(numbers), "{added} numbers were added");
    bed.assert_nothing_left();
}

/// Runs two of [`GUARDED`] on a file in node1's `directory`.
fn add_under_a_lock(bed: &Bed, directory: &str, served: &str) {
    let (end, file) = (bed.file("end"), format!("{directory}/with-{served}"));
    run(bed, 0, &format!("printf 000000000 >{file}"));
    let start = |name: &str| {
        let argv = ["python3".into(), "-c".into(), GUARDED.into(), file.clone().into(), end.clone().into(), served.into()];
        let said = File::create(bed.file(name)).unwrap();
        bed.start(bed.program(name, argv.into()).stdout(said.try_clone().unwrap()).stderr(said))
    };
    let added = take_turns(bed, start, &end);
    run(bed, 0, &format!("cat {file}; grep -qx {added:09} {file}"));
    fs::remove_file(end).unwrap();
}

#[test]
fn lab_a_lock_guards_other_files_however_each_is_served() {
    let Some(bed) = Bed::borrow("guarded") else { return };
    separate(&bed);
    for served in ["lock", "data", "neither"] {
        add_under_a_lock(&bed, "/srv/job", served);
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_lock_guards_a_served_file_of_a_guest_at_home() {
    let Some(bed) = Bed::boot_with("guarded-home", 3, false, &[NO_REBUILD]) else { return };
    separate(&bed);
    add_under_a_lock(&bed, "/srv/job", "data");
    // FUSE has no passthrough to an overlay of an overlay, as it has none before Linux 6.9.
    let overlay =
        |n: u8| format!("mkdir {n} upper{n} work{n}; mount -t overlay -o lowerdir={},upperdir=upper{n},workdir=work{n} none {n}", n - 1);
    run(&bed, 0, &format!("set -e; mount -t tmpfs none /srv/job; cd /srv/job; mkdir 0; {}; {}", overlay(1), overlay(2)));
    add_under_a_lock(&bed, "/srv/job/2", "data");
    bed.assert_nothing_left();
}

/// Holds a read lock on a database, which it has open twice, until `go` is there. Then it counts in short transactions until `end` is there, and tells where its
/// descriptors lead.
const RETURNER: &str = r#"
import os, sqlite3, sys, time
name, go, end = sys.argv[1:]
base, other = sqlite3.connect(name, isolation_level=None, timeout=60), open(name, "rb", buffering=0)
base.executescript("pragma synchronous = off; create table sum(value); insert into sum values(0); begin; select * from sum")
other.seek(7)
descriptors = lambda: sorted((fd, os.get_inheritable(int(fd))) for fd in os.listdir("/proc/self/fd")[:-1])
before = descriptors()
print("locked", flush=True)
while not os.path.exists(go): time.sleep(0.01)
base.execute("commit")
added, served = 0, None
while not os.path.exists(end):
    base.execute("update sum set value = value + 1")
    added += 1
    assert base.execute("select value from sum").fetchall() == [(added,)]
    if served != (served := os.readlink(f"/proc/self/fd/{other.fileno()}") != name): print("served" if served else "real", flush=True)
    time.sleep(0.002)
assert other.read(6) == b"format" and descriptors() == before
"#;

#[test]
fn lab_a_process_that_locks_often_gets_the_real_file_back_home() {
    let Some(bed) = Bed::borrow("returner") else { return };
    let [base, go, end] = ["sum.db", "go", "end"].map(|name| bed.file(name));
    let argv = ["/usr/bin/python3".into(), "-c".into(), RETURNER.into(), base.into(), go.clone().into(), end.clone().into()];
    let output = File::create(bed.file("said")).unwrap();
    let mut child = bed.start(bed.program("returner", argv.into()).stdout(output.try_clone().unwrap()).stderr(output));
    let has_said = |wanted: &str| eventually(wanted, || Some(said(&bed, "said")).filter(|said| said != wanted).map_or(Ok(()), Err));
    has_said("locked\n");
    bed.must_move(child.pid(), "node2");
    fs::write(&go, "").unwrap();
    has_said("locked\nserved\n");
    bed.must_move(child.pid(), "home");
    has_said("locked\nserved\nreal\n");
    bed.must_move(child.pid(), "node2");
    fs::write(&end, "").unwrap();
    assert!(bed::status(&mut child).success(), "{}", said(&bed, "said"));
    bed.assert_nothing_left();
}
