//! A child on another node behaves towards its tree as if it were there.

use std::fs;

use crate::bed::{Bed, eventually};
use crate::home_trees::separate;
use crate::steps::{self, FailPoint, Route};
use crate::way_home::Program;

/// `child(WORK)` forks a process that calls WORK, and writes its PID to the file `child`.
const PRELUDE: &str = r#"
def child(work):
    if (pid := os.fork()) == 0: work(), os._exit(0)
    with open("child", "w") as file: file.write(str(pid))
    print("forked", flush=True)
    return pid
def until(name):
    while not os.path.exists(name): time.sleep(0.01)
"#;

fn start(bed: &Bed, code: &str) -> Program {
    let program = Program::start(bed, "tree", &format!("{PRELUDE}{code}"));
    program.reaches("forked");
    program
}

fn number_in(bed: &Bed, name: &str) -> i32 {
    fs::read_to_string(bed.file("srv/job").join(name)).unwrap().parse().unwrap()
}

/// Starts a program, and moves it to `node2`. Returns it with the PID of its child.
fn tree_away(bed: &Bed, code: &str) -> (Program, i32) {
    let program = start(bed, code);
    bed.must_move(program.child.pid(), "node2");
    (program, number_in(bed, "child"))
}

/// `{ job; echo END; } | reader`, with a slow reader.
const PIPELINE: &str = r#"
source, sink = os.pipe()
LINES = b"".join(b"%d\n" % number for number in range(60000))
if os.fork() == 0:
    os.close(source)
    os.waitpid(child(lambda: (until("go"), os.write(sink, LINES))), 0)
    os.write(sink, b"END\n"), os._exit(0)
os.close(sink)
text = b""
while part := os.read(source, 4096): text += part; time.sleep(0.02)
assert text == LINES + b"END\n", (text.find(b"END"), len(text))
"#;

#[test]
fn lab_the_output_of_a_child_precedes_that_of_the_next_command() {
    let Some(bed) = Bed::borrow("exitorder") else { return };
    let job = separate(&bed);
    for hops in [false, true] {
        let (tree, child) = tree_away(&bed, PIPELINE);
        bed.must_move(child, "node3");
        if hops {
            bed.must_move(tree.child.pid(), "node1");
        }
        fs::write(job.join("go"), "").unwrap();
        tree.succeeds();
        fs::remove_file(job.join("go")).unwrap();
    }
    bed.assert_nothing_left();
}

/// The job leaves a process behind, and the reader pauses for longer than exits wait.
const LINGERS: &str = r#"
source, sink = os.pipe()
LINES = b"".join(b"%d\n" % number for number in range(60000))
def job():
    until("go")
    if os.fork() == 0: os.close(sink), until("end")
    else: os.write(sink, LINES)
if os.fork() == 0:
    os.close(source), os.waitpid(child(job), 0), os.write(sink, b"END\n"), os._exit(0)
os.close(sink), until("go"), time.sleep(4)
text = b""
while len(text) < len(LINES) + 4: text += os.read(source, 16384); time.sleep(0.02)
opened("end")
assert text == LINES + b"END\n", (text.find(b"END"), len(text))
"#;

#[test]
fn lab_the_output_of_a_job_precedes_its_exit_although_its_child_lives_on() {
    let Some(bed) = Bed::borrow("lingers") else { return };
    let job = separate(&bed);
    let shell = start(&bed, LINGERS);
    bed.must_move(number_in(&bed, "child"), "node2");
    fs::write(job.join("go"), "").unwrap();
    shell.succeeds();
}

/// Nobody reads the terminal until the child has written before and after its split.
const TERMINAL: &str = r#"
import pty
def count(numbers): print(*numbers, flush=True)
def work(): until("first"), count(range(20000)), opened("half"), until("second"), count(range(20000, 40000)), opened("all")
leader, master = pty.fork()
if leader == 0:
    if (tree := os.fork()) == 0: os.waitpid(child(work), 0), os._exit(0)
    with open("tree", "w") as file: file.write(str(tree))
    print("started", flush=True), os.wait(), print("end", flush=True), until("read"), os._exit(0)
text = b""
while text.count(b"\n") < 2: text += os.read(master, 99)
print("forked", flush=True), until("all")
text = b""
while b"end" not in text: text += os.read(master, 4096); time.sleep(0.002)
opened("read")
assert text.split()[:-1] == [b"%d" % number for number in range(40000)]
"#;

#[test]
fn lab_output_to_a_terminal_stays_in_order_across_a_split() {
    let Some(bed) = Bed::borrow("splittty") else { return };
    let job = separate(&bed);
    let terminal = start(&bed, TERMINAL);
    bed.must_move(number_in(&bed, "tree"), "node2");
    fs::write(job.join("first"), "").unwrap();
    eventually("the first half is written", || fs::metadata(job.join("half")).map_err(|error| error.to_string()));
    bed.must_move(number_in(&bed, "child"), "node3");
    fs::write(job.join("second"), "").unwrap();
    terminal.succeeds();
}

const WAITS_FIRST: &str = r#"
source, sink = os.pipe()
LINES = (b"x" * 2500 + b"\n") * 26
pid = child(lambda: (os.close(source), until("go"), os.write(sink, LINES)))
os.close(sink), os.waitpid(pid, 0), os.set_blocking(source, False)
assert os.read(source, 1 << 20) == LINES
"#;

#[test]
fn lab_a_parent_finds_all_output_after_wait() {
    let Some(bed) = Bed::borrow("waitfirst") else { return };
    let job = separate(&bed);
    let (tree, child) = tree_away(&bed, WAITS_FIRST);
    bed.must_move(child, "node3");
    fs::write(job.join("go"), "").unwrap();
    tree.succeeds();
    bed.assert_nothing_left();
}

const CHANGES: &str = r#"
import socket
def work():
    until("socket")
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0)), step("end")
assert os.waitpid(child(work), 0)[1] == 0
"#;

#[test]
fn lab_a_child_stays_if_it_opens_a_socket_during_its_split() {
    let Some(bed) = steps::are_enabled().then(|| Bed::boot_with("changes", 3, false, &[crate::bed::NO_REBUILD])).flatten() else { return };
    let job = separate(&bed);
    let (tree, child) = tree_away(&bed, CHANGES);
    bed.must_move(tree.child.pid(), "node1");
    let change = || fs::write(job.join("socket"), "").map(|()| tree.reaches("end")).unwrap();
    let why = Route::AWAY.move_with(&bed, child, FailPoint::Copied, change).0.unwrap_err();
    assert!(why.contains("opened a pipe, socket"), "{why}");
    bed.must_stay(child, "node2", "network socket");
    fs::write(job.join("end"), "").unwrap();
    tree.succeeds();
    bed.assert_nothing_left();
}

/// A write is queued only while home's last report of free space holds. If the disk has taken longer to fill, the write fails at once.
const FULL_DISK: &str = r#"
def work():
    until("write")
    while True:
        os.write(fd := opened("small/result"), bytes(4096)), os.fsync(fd), os.mkdir("fill")
        while os.path.exists("fill"): time.sleep(0.01)
        try:
            assert os.write(fd, bytes(8192)) == 8192
            break
        except OSError: os.close(fd), os.unlink("small/filler"), os.unlink("small/result"), time.sleep(1)
    step("written")
    try: os.close(fd)
    except OSError as error: os._exit(error.errno)
assert (status := os.waitpid(child(work), 0)[1] >> 8) == 28, status
"#;

const FILLER: &str =
    "cd /srv/job; until [ -e written ]; do if [ -e fill ]; then cat /dev/zero >small/filler; rmdir fill; fi; sleep 0.01; done";

#[test]
fn lab_a_move_does_not_hide_a_failed_write() {
    let Some(bed) = Bed::boot("hidden", 3, false) else { return };
    let job = separate(&bed);
    crate::home_trees::run(&bed, 0, "mkdir /srv/job/small && mount -t tmpfs -o size=17m tmpfs /srv/job/small");
    let mut filler = bed.start(bed.script("filler", FILLER, &[]));
    let (tree, child) = tree_away(&bed, FULL_DISK);
    fs::write(job.join("write"), "").unwrap();
    tree.reaches("written");
    for pid in [child, tree.child.pid()] {
        bed.must_stay(pid, "node3", "when it has closed");
    }
    fs::write(job.join("written"), "").unwrap();
    tree.succeeds();
    assert!(crate::bed::status(&mut filler).success());
}
