//! Locks and shared mappings of files in home's trees, when a process comes home or others want the file.

use std::fs::{self, File};
use std::path::PathBuf;

use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};
use crate::home_trees::separate;

/// `step(NAME)` prints the name, and waits for the file `/srv/job/NAME`.
const PRELUDE: &str = r#"
import fcntl, mmap, os, struct, sys, time
os.chdir("/srv/job")
def step(name):
    print(name, flush=True)
    while not os.path.exists(name): time.sleep(0.01)
def opened(name): return os.open(name, os.O_RDWR | os.O_CREAT)
def ofd(fd, kind): fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi", kind, 0, 0, 0, 0))
def is_free(take):
    try: take()
    except (BlockingIOError, PermissionError): return False
    return True
"#;

/// A Python program on the first node.
struct Program {
    child: Child,
    output: PathBuf,
}

impl Program {
    fn start(bed: &Bed, name: &str, code: &str) -> Self {
        let output = bed.file(name);
        let (file, argv) = (File::create(&output).unwrap(), ["/usr/bin/python3".into(), "-c".into(), format!("{PRELUDE}{code}").into()]);
        Self { child: bed.start(bed.program(name, argv.into()).stdout(file.try_clone().unwrap()).stderr(file)), output }
    }

    fn said(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    fn reaches(&self, step: &str) {
        eventually(step, || if self.said().lines().any(|line| line == step) { Ok(()) } else { Err(self.said()) });
    }

    fn succeeds(mut self) {
        assert!(bed::status(&mut self.child).success(), "{}", self.said());
    }
}

/// Takes locks of all kinds while it is away.
const LOCKER: &str = r#"
step("away")
posix, shared, description, alone, wanted = map(opened, ["posix", "shared", "description", "alone", "wanted"])
fcntl.lockf(posix, fcntl.LOCK_EX, 10, 5)
mapped = (os.ftruncate(shared, 10), mmap.mmap(shared, 0, mmap.MAP_PRIVATE))
fcntl.lockf(shared, fcntl.LOCK_SH)
ofd(description, fcntl.F_WRLCK)
fcntl.flock(alone, fcntl.LOCK_EX)
fcntl.flock(wanted, fcntl.LOCK_EX)
os.write(wanted, b"one ")
step("locked")
os.write(wanted, b"two")
fcntl.lockf(shared, fcntl.LOCK_EX | fcntl.LOCK_NB)
for fd in posix, shared, description, alone, wanted: os.close(fd)
step("released")
"#;

/// Tries to get each lock all the time. It keeps two of the files open, and `posix` at first.
const RIVAL: &str = r#"
NOW = fcntl.LOCK_EX | fcntl.LOCK_NB
posix, shared, wanted = map(opened, ["posix", "shared", "wanted"])
step("open")
assert is_free(lambda: fcntl.lockf(posix, NOW, 5, 0))
os.close(posix)
def briefly(name, take):
    fd = opened(name)
    try: return is_free(lambda: take(fd))
    finally: os.close(fd)
def free(all):
    found = [is_free(lambda: fcntl.lockf(shared, NOW)), is_free(lambda: fcntl.flock(wanted, fcntl.LOCK_SH | fcntl.LOCK_NB))]
    if all: found += [briefly("posix", lambda fd: fcntl.lockf(fd, NOW, 1, 14)), briefly("description", lambda fd: ofd(fd, fcntl.F_RDLCK))]
    if all: found += [briefly("alone", lambda fd: fcntl.flock(fd, NOW))]
    return found
print("trying", flush=True)
while not os.path.exists("home"):
    assert not any(found := free(False)), found
assert not any(found := free(True)), found
step("still locked")
assert all(found := free(True)), found
"#;

#[test]
fn lab_a_process_comes_home_with_its_locks() {
    let Some(bed) = Bed::boot("lockshome", 3, false) else { return };
    let job = separate(&bed);
    let allow = |step: &str| fs::write(job.join(step), "").unwrap();
    let locker = Program::start(&bed, "locker", LOCKER);
    let pid = locker.child.pid();
    locker.reaches("away");
    bed.must_move(pid, "node2");
    allow("away");
    locker.reaches("locked");
    let rival = Program::start(&bed, "rival", RIVAL);
    rival.reaches("open");
    let why = bed.migrate(pid, "node3").unwrap_err();
    assert!(why.contains("it can move when it has given that back"), "{why}");
    let why = bed.migrate(pid, "node1").unwrap_err();
    assert!(why.contains("/srv/job/posix") && why.contains("try again"), "{why}");
    allow("open");
    rival.reaches("trying");
    bed.must_move(pid, "node1");
    allow("home");
    rival.reaches("still locked");
    allow("locked");
    locker.reaches("released");
    allow("still locked");
    rival.succeeds();
    allow("released");
    locker.succeeds();
    assert_eq!(fs::read_to_string(job.join("wanted")).unwrap(), "one two");
    bed.assert_nothing_left();
}

/// Has a file mapped when it moves, and another one locked.
const MAPPER: &str = r#"
locked = opened("locked")
fcntl.flock(locked, fcntl.LOCK_EX)
os.ftruncate(fd := opened("table"), 8)
table = mmap.mmap(fd, 0)
step("mapped")
table[:4] = b"away"
os.fchmod(locked, 0o640)
os.utime(locked, (5, 7))
assert (os.fstat(locked).st_mode & 0o777, os.fstat(locked).st_mtime) == (0o640, 7)
step("written")
assert table[:] == b"awayhome", table[:]
"#;

const SECOND_MAPPER: &str = r#"
table = mmap.mmap(opened("table"), 0)
assert table[:4] == b"away", table[:]
table[4:] = b"home"
assert (os.stat("locked").st_mode & 0o777, os.stat("locked").st_mtime) == (0o640, 7)
"#;

#[test]
fn lab_a_process_comes_home_when_another_one_opens_its_mapped_file() {
    let Some(bed) = Bed::boot("mappedhome", 3, false) else { return };
    let job = separate(&bed);
    let mapper = Program::start(&bed, "mapper", MAPPER);
    let pid = mapper.child.pid();
    mapper.reaches("mapped");
    let reader = Program::start(&bed, "reader", "fd = os.open('table', os.O_RDONLY)\nstep('open')");
    reader.reaches("open");
    let why = bed.migrate(pid, "node2").unwrap_err();
    assert!(why.contains("/srv/job/table"), "{why}");
    fs::write(job.join("open"), "").unwrap();
    reader.succeeds();
    bed.must_move(pid, "node2");
    bed.must_move(pid, "node3");
    fs::write(job.join("mapped"), "").unwrap();
    mapper.reaches("written");
    assert_eq!(bed.place_of(pid), "node3");
    Program::start(&bed, "second", SECOND_MAPPER).succeeds();
    eventually("it is at home", || Some(bed.place_of(pid)).filter(|place| place != "node1").map_or(Ok(()), Err));
    fs::write(job.join("written"), "").unwrap();
    mapper.succeeds();
    bed.assert_nothing_left();
}

const WRITER: &str = r#"
os.mkdir("work")
log, gone = opened("log"), opened("gone")
os.write(log, b"one ")
os.write(gone, b"still there")
os.chdir("work")
print("open", flush=True)
while not os.path.exists("/srv/job/open"): time.sleep(0.01)
os.write(log, b"two")
os.close(opened("result"))
assert os.pread(gone, 99, 0) == b"still there"
"#;

#[test]
fn lab_a_process_comes_home_though_its_files_were_renamed_or_deleted() {
    let Some(bed) = Bed::boot("renamedhome", 3, false) else { return };
    let job = separate(&bed);
    let writer = Program::start(&bed, "writer", WRITER);
    writer.reaches("open");
    bed.must_move(writer.child.pid(), "node2");
    Program::start(&bed, "rotate", "os.rename('log', 'log.1'); opened('log'); os.rename('work', 'done'); os.unlink('gone')").succeeds();
    bed.must_move(writer.child.pid(), "node1");
    fs::write(job.join("open"), "").unwrap();
    writer.succeeds();
    assert_eq!(["log.1", "log", "done/result"].map(|name| fs::read_to_string(job.join(name)).unwrap()), ["one two", "", ""]);
    bed.assert_nothing_left();
}

/// As SQLite does with the index of a database in WAL mode.
const INDEXER: &str = r#"
step("away")
fd = opened("db-shm")
fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 120)
os.ftruncate(fd, 4)
mmap.mmap(fd, 0)[:] = b"head"
step("written")
"#;

#[test]
fn lab_a_process_comes_home_before_it_locks_the_index_of_a_database() {
    let Some(bed) = Bed::boot("indexhome", 3, false) else { return };
    let job = separate(&bed);
    let (indexer, other) = (Program::start(&bed, "indexer", INDEXER), Program::start(&bed, "other", "opened('db-shm'); step('written')"));
    indexer.reaches("away");
    other.reaches("written");
    bed.must_move(indexer.child.pid(), "node2");
    fs::write(job.join("away"), "").unwrap();
    indexer.reaches("written");
    fs::write(job.join("written"), "").unwrap();
    [indexer, other].into_iter().for_each(Program::succeeds);
    assert_eq!(fs::read_to_string(job.join("db-shm")).unwrap(), "head");
    bed.assert_nothing_left();
}
