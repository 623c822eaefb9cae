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
# With PYTHONUNBUFFERED a line takes two writes, between which another process can write.
sys.stdout.reconfigure(line_buffering=True, write_through=False)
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
pub(crate) struct Program {
    pub(crate) child: Child,
    output: PathBuf,
}

impl Program {
    pub(crate) fn start(bed: &Bed, name: &str, code: &str) -> Self {
        let output = bed.file(name);
        let (file, argv) = (File::create(&output).unwrap(), ["/usr/bin/python3".into(), "-c".into(), format!("{PRELUDE}{code}").into()]);
        Self { child: bed.start(bed.program(name, argv.into()).stdout(file.try_clone().unwrap()).stderr(file)), output }
    }

    pub(crate) fn said(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    pub(crate) fn reaches(&self, step: &str) {
        eventually(step, || if self.said().lines().any(|line| line == step) { Ok(()) } else { Err(self.said()) });
    }

    pub(crate) fn succeeds(mut self) {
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
    let Some(bed) = Bed::borrow("lockshome") else { return };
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
    bed.must_stay(pid, "node3", "can move when it has released the file");
    let why = bed.must_stay(pid, "node1", "/srv/job/posix");
    assert!(why.contains("try again"), "{why}");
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
    let Some(bed) = Bed::borrow("mappedhome") else { return };
    let job = separate(&bed);
    let mapper = Program::start(&bed, "mapper", MAPPER);
    let pid = mapper.child.pid();
    mapper.reaches("mapped");
    let reader = Program::start(&bed, "reader", "fd = os.open('table', os.O_RDONLY)\nstep('open')");
    reader.reaches("open");
    bed.must_stay(pid, "node2", "/srv/job/table");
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
    let Some(bed) = Bed::borrow("renamedhome") else { return };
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
    let Some(bed) = Bed::borrow("indexhome") else { return };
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

/// Needs its home while it has a write lock.
const HOLDER: &str = r#"
step("away")
fcntl.lockf(fd := opened("mutex"), fcntl.LOCK_EX)
step("locked")
os.mkfifo("fifo")
os.write(fd, b"first ")
step("home")
os.write(fd, b"again")
"#;

/// Waits for that lock (`how` is 0), or tries to take it all the time.
const WAITER: &str = r#"
fd = opened("mutex")
print("open", flush=True)
while not is_free(lambda: fcntl.lockf(fd, fcntl.LOCK_EX | how)): pass
assert (text := os.read(fd, 99)) == b"first again", text
"#;

#[test]
fn lab_a_write_lock_comes_home_while_others_want_it() {
    let Some(bed) = Bed::borrow("contended") else { return };
    bed.throttle();
    let job = separate(&bed);
    let allow = |step: &str| fs::write(job.join(step), "").unwrap();
    let holder = Program::start(&bed, "holder", HOLDER);
    holder.reaches("away");
    bed.must_move(holder.child.pid(), "node2");
    allow("away");
    holder.reaches("locked");
    let waiter = |name: &str, how: &str| Program::start(&bed, name, &format!("step('begin'); how = {how}{WAITER}"));
    let waiters = [waiter("blocks", "0"), waiter("spins", "fcntl.LOCK_NB"), waiter("remote", "fcntl.LOCK_NB")];
    waiters.iter().for_each(|waiter| waiter.reaches("begin"));
    bed.must_move(waiters[2].child.pid(), "node3");
    allow("begin");
    waiters.iter().for_each(|waiter| waiter.reaches("open"));
    allow("locked");
    holder.reaches("home");
    allow("home");
    holder.succeeds();
    waiters.into_iter().for_each(Program::succeeds);
    bed.assert_nothing_left();
}

/// Reads files that it keeps open, and one that it opens each time. Signals from home tell it when.
const READER: &str = r#"
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
step("away")
kept, written = os.open("kept", os.O_RDONLY), opened("written")
def check(text):
    with open("closed", "rb") as closed: found = [os.pread(kept, 4, 0), os.pread(written, 4, 0), closed.read()]
    assert found == [text] * 3, (text, found)
check(b"0000")
for number in range(1, 9):
    print(number, flush=True)
    signal.sigwait([signal.SIGUSR1])
    check(b"%04d" % number)
print("polling", flush=True)
while os.pread(kept, 4, 0) != b"last": time.sleep(0.01)
"#;

const STORER: &str = r#"
import signal
tables = [mmap.mmap(opened(name), 0) for name in ["kept", "written", "closed"]]
print("mapped", flush=True)
for number in range(1, 9):
    step(f"store{number}")
    for table in tables: table[:] = b"%04d" % number
    os.kill(reader, signal.SIGUSR1)
step("last")
tables[0][:] = b"last"
step("end")
"#;

#[test]
fn lab_a_guest_reads_what_home_stores_through_a_mapping() {
    let Some(bed) = Bed::borrow("stores") else { return };
    let root = separate(&bed);
    for is_mapped_first in [true, false] {
        let name = format!("first-{is_mapped_first}");
        let (job, enter) = (root.join(&name), format!("os.chdir('{name}')\n"));
        fs::create_dir(&job).unwrap();
        ["kept", "written", "closed"].iter().for_each(|name| fs::write(job.join(name), "0000").unwrap());
        let allow = |step: &str| fs::write(job.join(step), "").unwrap();
        let reader = Program::start(&bed, "reader", &format!("{enter}{READER}"));
        reader.reaches("away");
        bed.must_move(reader.child.pid(), "node2");
        if !is_mapped_first {
            allow("away");
            reader.reaches("1");
        }
        let storer = Program::start(&bed, "storer", &format!("{enter}reader = {}{STORER}", reader.child.pid()));
        storer.reaches("mapped");
        allow("away");
        for number in 1..9 {
            reader.reaches(&number.to_string());
            allow(&format!("store{number}"));
        }
        reader.reaches("polling");
        allow("last");
        reader.succeeds();
        allow("end");
        storer.succeeds();
    }
}

const SHARER: &str = r#"
step("away")
shared, own = opened("shared"), os.open("own", os.O_RDWR | os.O_CREAT | os.O_APPEND)
os.unlink("own")
step("open")
os.unlink("shared")
step("deleted")
os.write(shared, b"both")
os.pwrite(own, b"own", 0)
assert os.pread(own, 9, 0) == b"own"
"#;

#[test]
fn lab_a_deleted_file_stays_shared() {
    let Some(bed) = Bed::borrow("deleted") else { return };
    let job = separate(&bed);
    let allow = |step: &str| fs::write(job.join(step), "").unwrap();
    let other = Program::start(&bed, "other", "fd = opened('shared'); step('written'); assert os.read(fd, 9) == b'both'");
    let sharer = Program::start(&bed, "sharer", SHARER);
    let pid = sharer.child.pid();
    other.reaches("written");
    sharer.reaches("away");
    bed.must_move(pid, "node2");
    allow("away");
    sharer.reaches("open");
    let changed = || fs::metadata(&job).unwrap().modified().unwrap();
    let before = changed();
    bed.must_move(pid, "node3");
    assert_eq!(changed(), before, "the move has made or removed a name");
    allow("open");
    sharer.reaches("deleted");
    bed.must_stay(pid, "node2", "/srv/job/shared");
    bed.must_move(pid, "node1");
    // Now home has the description, and serves it.
    bed.must_move(pid, "node2");
    allow("deleted");
    sharer.succeeds();
    allow("written");
    other.succeeds();
}

/// Needs its home while clients wait to be accepted.
const SERVER: &str = r#"
import select, socket
server = socket.create_server(("127.0.0.1", 47611))
before = os.listdir("/proc/self/fd")
step("listens")
os.mkfifo("fifo")
for number in range(3):
    assert select.select([server], [], [], 60)[0]
    connection, peer = server.accept()
    assert (text := connection.recv(99)) == f"{number} {peer}".encode(), (text, peer)
    connection.sendall(text), connection.close()
assert not select.select([server], [], [], 0)[0]
step("served")
assert os.listdir("/proc/self/fd") == before
"#;

const CLIENTS: &str = r#"
import socket
clients = [socket.create_connection(("127.0.0.1", 47611)) for _ in range(3)]
texts = [f"{number} {client.getsockname()}".encode() for number, client in enumerate(clients)]
for client, text in zip(clients, texts): client.sendall(text)
clients[1].shutdown(socket.SHUT_WR)
print("connected", flush=True)
assert [client.makefile("rb").read() for client in clients] == texts
"#;

#[test]
fn lab_connections_that_wait_to_be_accepted_come_home() {
    let Some(bed) = Bed::boot("backlog", 3, false) else { return };
    let job = separate(&bed);
    let server = Program::start(&bed, "server", SERVER);
    server.reaches("listens");
    bed.must_move(server.child.pid(), "node2");
    let clients = Program::start(&bed, "clients", CLIENTS);
    clients.reaches("connected");
    fs::write(job.join("listens"), "").unwrap();
    server.reaches("served");
    clients.succeeds();
    bed.must_move(server.child.pid(), "node3");
    fs::write(job.join("served"), "").unwrap();
    server.succeeds();
}

/// Tells its parent of each new port by a pipe. The parent connects at once.
const ANNOUNCER: &str = r#"
import socket
(ports, to_parent), (turns, to_child) = os.pipe(), os.pipe()
if (child := os.fork()) == 0:
    os.close(ports), os.close(to_child)
    first = socket.create_server(("127.0.0.1", 0))
    while os.read(turns, 1):
        with socket.create_server(("127.0.0.1", 0)) as server:
            os.write(to_parent, b"%d" % server.getsockname()[1])
            server.accept()[0].close()
    os._exit(0)
os.close(to_parent), os.close(turns)
def connect():
    os.write(to_child, b".")
    socket.create_connection(("127.0.0.1", int(os.read(ports, 9)))).close()
connect()
print(child)
step("ready")
for _ in range(300): connect()
"#;

#[test]
fn lab_a_port_accepts_connections_when_listen_returns() {
    let Some(bed) = Bed::boot("listens", 3, false) else { return };
    let job = separate(&bed);
    let announcer = Program::start(&bed, "announcer", ANNOUNCER);
    announcer.reaches("ready");
    let child = announcer.said().lines().next().unwrap().parse().unwrap();
    bed.must_move(child, "node2");
    fs::write(job.join("ready"), "").unwrap();
    announcer.succeeds();
}

const VIEWER: &str = r#"
step("away")
view = mmap.mmap(os.open("table", os.O_RDONLY), 0, prot=mmap.PROT_READ)
step("mapped")
assert view[:] == b"new", view[:]
"#;

#[test]
fn lab_all_who_have_mapped_a_file_come_home_for_a_writer() {
    let Some(bed) = Bed::borrow("viewers") else { return };
    let job = separate(&bed);
    fs::write(job.join("table"), "old").unwrap();
    let viewers = ["node2", "node3"].map(|node| {
        let viewer = Program::start(&bed, node, VIEWER);
        viewer.reaches("away");
        bed.must_move(viewer.child.pid(), node);
        viewer
    });
    fs::write(job.join("away"), "").unwrap();
    viewers.iter().for_each(|viewer| viewer.reaches("mapped"));
    Program::start(&bed, "writer", "os.write(opened('table'), b'new')").succeeds();
    fs::write(job.join("mapped"), "").unwrap();
    viewers.into_iter().for_each(Program::succeeds);
}

/// Shares a log with a child that stays at home.
const LOGGER: &str = r#"
import stat
log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
identity = os.fstat(log).st_ino
os.write(log, b"first\n")
if os.fork() == 0:
    if os.fork() == 0:
        for place in "abc":
            while not os.path.exists(place): time.sleep(0.01)
            os.write(log, b"other\n")
    os._exit(0)
os.wait()
for place in "abc":
    size = os.fstat(log).st_size
    step(place)
    while os.fstat(log).st_size == size: time.sleep(0.01)
    os.write(log, b"own\n")
    assert os.lseek(log, 0, os.SEEK_CUR) == size + 10
    os.pwrite(log, b"end\n", 0)
    os.fsync(log)
    found = os.fstat(log)
    assert stat.S_ISREG(found.st_mode) and (found.st_ino, found.st_size) == (identity, size + 14), found
    assert os.lseek(log, 0, os.SEEK_END) == size + 14
"#;

#[test]
fn lab_a_shared_log_remains_a_regular_file() {
    let Some(bed) = Bed::borrow("log") else { return };
    let job = separate(&bed);
    let logger = Program::start(&bed, "logger", LOGGER);
    for (step, node) in [("a", "node2"), ("b", "node3"), ("c", "node1")] {
        logger.reaches(step);
        bed.must_move(logger.child.pid(), node);
        fs::write(job.join(step), "").unwrap();
    }
    logger.succeeds();
    assert_eq!(fs::read_to_string(job.join("log")).unwrap(), format!("first\n{}", "other\nown\nend\n".repeat(3)));
}

#[test]
fn lab_truncate_by_path_needs_write_permission_although_the_file_is_open() {
    const CODE: &str = r#"
os.setuid(1000)
step("away")
fd = opened("own/file")
os.chmod("own/file", 0o444)
assert not is_free(lambda: os.truncate("own/file", 7))
os.ftruncate(fd, 3)
assert os.stat("own/file").st_size == 3
"#;
    let Some(bed) = Bed::borrow("truncate") else { return };
    let job = separate(&bed);
    fs::create_dir(job.join("own")).and_then(|()| std::os::unix::fs::chown(job.join("own"), Some(1000), None)).unwrap();
    let program = Program::start(&bed, "truncater", CODE);
    program.reaches("away");
    bed.must_move(program.child.pid(), "node2");
    fs::write(job.join("away"), "").unwrap();
    program.succeeds();
}

const SEMAPHORE: &str = r#"
import ctypes
libc, SEM_UNDO, IPC_RMID = ctypes.CDLL(None), 0x1000, 0
step("home")
assert libc.semop(number := libc.semget(0, 1, 0o600), struct.pack("Hhh", 0, 1, SEM_UNDO), 1) == 0
step("taken")
libc.semctl(number, 0, IPC_RMID)
"#;

#[test]
fn lab_a_process_stays_with_a_semaphore_that_it_has_taken_back_home() {
    let Some(bed) = Bed::boot("semhome", 3, false) else { return };
    let job = separate(&bed);
    let program = Program::start(&bed, "semaphore", SEMAPHORE);
    program.reaches("home");
    ["node2", "node1"].into_iter().for_each(|node| drop(bed.must_move(program.child.pid(), node)));
    fs::write(job.join("home"), "").unwrap();
    program.reaches("taken");
    bed.must_stay(program.child.pid(), "node2", "System V semaphore");
    fs::write(job.join("taken"), "").unwrap();
    program.succeeds();
}
