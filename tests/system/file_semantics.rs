//! Rarely used properties of files are those of home: locks without a descriptor, inode flags, groups, and files without a name.

use std::fs;

use crate::bed::Bed;
use crate::home_trees::separate;
use crate::way_home::Program;

const MAPPER: &str = r#"
import ctypes
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
def hold(name, flags):
    os.ftruncate(fd := opened(name + ".lock"), 8)
    fcntl.flock(fd, fcntl.LOCK_EX)
    address = libc.mmap(None, 8, mmap.PROT_READ, flags, fd, 0)
    os.close(fd)
    step(name)
    libc.munmap(ctypes.c_void_p(address), 8)
hold("home", mmap.MAP_PRIVATE)
fcntl.flock(served := opened("served"), fcntl.LOCK_EX)
os.ftruncate(served, 8)
step("unmapped")
hold("away", mmap.MAP_PRIVATE)
table = mmap.mmap(served, 0)
step("shared")
"#;

#[test]
fn lab_a_process_stays_while_a_move_would_break_its_mapping() {
    let Some(bed) = Bed::boot_with("mappedlock", 3, false, &[crate::bed::NO_REBUILD]) else { return };
    let job = separate(&bed);
    let mapper = Program::start(&bed, "mapper", MAPPER);
    let pid = mapper.child.pid();
    let stays_at = |step: &str, reason: &str| {
        mapper.reaches(step);
        bed.must_stay(pid, "node3", reason);
        fs::write(job.join(step), "").unwrap();
    };
    stays_at("home", "only a mapping holds the lock");
    mapper.reaches("unmapped");
    bed.must_move(pid, "node2");
    fs::write(job.join("unmapped"), "").unwrap();
    stays_at("away", "only a mapping holds the lock");
    mapper.reaches("shared");
    crate::bed::eventually("its recall has ended", || if bed.is_moving(pid) { Err("moving".into()) } else { Ok(()) });
    stays_at("shared", "mapped, which belongs to its home");
    mapper.succeeds();
}

const USER: &str = r#"
GETFLAGS = 0x80086601
def flags():
    try: return fcntl.ioctl(data, GETFLAGS, bytes(8))
    except OSError as error: return error.errno
data = opened("data")
os.mkdir("team"), os.chown("team", 0, 4711), os.chmod("team", 0o770)
before = flags()
step("away")
os.setgroups([4711]), os.seteuid(1000)
os.close(opened("team/result"))
os.seteuid(0)
assert flags() == before, (flags(), before)
"#;

#[test]
fn lab_a_guest_has_its_groups_and_sees_inode_flags() {
    let Some(bed) = Bed::borrow("groups") else { return };
    let job = separate(&bed);
    let user = Program::start(&bed, "user", USER);
    user.reaches("away");
    bed.must_move(user.child.pid(), "node2");
    fs::write(job.join("away"), "").unwrap();
    user.succeeds();
}

const TEMPORARY: &str = r#"
os.chdir("own"), os.setuid(1000)
unnamed, deleted = os.open(".", os.O_TMPFILE | os.O_RDWR), opened("deleted")
os.unlink("deleted"), os.ftruncate(deleted, 4), os.fchmod(deleted, 0o400), os.chdir("..")
table = mmap.mmap(deleted, 0)
identities = lambda: [os.fstat(fd)[1:3] for fd in (unnamed, deleted)]
before = identities()
for place, name in enumerate("abcd"):
    step(name)
    assert identities() == before, (identities(), before)
    os.write(unnamed, name.encode())
    table[place] = ord(name)
assert table[:] == os.pread(deleted, 9, 0) == b"abcd", table[:]
os.link(f"/proc/self/fd/{unnamed}", "own/result", src_dir_fd=unnamed)
"#;

#[test]
fn lab_private_files_without_a_name_are_not_copied() {
    let Some(bed) = Bed::borrow("private") else { return };
    let job = separate(&bed);
    fs::create_dir(job.join("own")).and_then(|()| std::os::unix::fs::chown(job.join("own"), Some(1000), None)).unwrap();
    let program = Program::start(&bed, "temporary", TEMPORARY);
    for (step, node) in [("a", "node2"), ("b", "node3"), ("c", "node1"), ("d", "node2")] {
        program.reaches(step);
        bed.must_move(program.child.pid(), node);
        fs::write(job.join(step), "").unwrap();
    }
    program.succeeds();
    assert_eq!(fs::read_to_string(job.join("own/result")).unwrap(), "abcd");
}

#[test]
fn lab_served_descriptors_answer_as_the_real_ones() {
    let Some(bed) = Bed::borrow("servedcalls") else { return };
    let job = separate(&bed);
    let program = Program::start(&bed, "calls", include_str!("served_calls.py"));
    fs::write(job.join("unmoved"), "").unwrap();
    for node in ["node2", "node3", "node1"] {
        program.reaches(node);
        bed.must_move(fs::read_to_string(job.join("child")).unwrap().parse().unwrap(), node);
        fs::write(job.join(node), "").unwrap();
    }
    program.succeeds();
}

/// execve(2) closes the only descriptor of one locked file, one of two of another, and a file that was locked away.
const EXEC_LOCKS: &str = r#"
fcntl.flock(opened("once"), fcntl.LOCK_EX), fcntl.flock(opened("twice"), fcntl.LOCK_EX)
os.set_inheritable(second := opened("twice"), True)
step("locked")
for _ in range(10):
    if os.fork() == 0:
        fcntl.lockf(opened("record"), fcntl.LOCK_EX)
        print("child", flush=True)
        os.execv("/bin/true", ["true"])
    assert os.wait()[1] == 0
os.execv("/bin/sh", ["sh", "-c", f"flock once true && flock {second}"])
"#;

#[test]
fn lab_execve_releases_the_locks_of_the_files_that_it_closes() {
    let Some(bed) = Bed::borrow("execlocks") else { return };
    let job = separate(&bed);
    let program = Program::start(&bed, "execlocks", EXEC_LOCKS);
    program.reaches("locked");
    bed.must_move(program.child.pid(), "node2");
    fs::write(job.join("locked"), "").unwrap();
    program.succeeds();
}

/// The child writes long records while its parent writes short ones: by a shared output, a shared description, and descriptions of their own.
const LONG_RECORDS: &str = r#"
files = [os.open("output", os.O_CREAT | os.O_WRONLY), opened("shared")]
if (child := os.fork()) == 0:
    with open("child", "w") as file: file.write(str(os.getpid()))
    print("forked", flush=True)
while not os.path.exists("go"): time.sleep(0.01)
files.append(os.open("appended", os.O_CREAT | os.O_WRONLY | os.O_APPEND))
long, parts = b"x" * 1_500_000 + b"\n", [b"y" * 40] * 999 + [b"\n"]
if child == 0:
    for fd in files * 4: assert os.write(fd, long) == len(long) and os.writev(fd, parts) == len(b"".join(parts))
    os.ftruncate(source := opened("source"), size := 70 << 20), os.pwrite(source, b"z", size - 1)
    assert os.copy_file_range(source, copy := opened("copy"), 1 << 40) == size and os.pread(copy, 9, size - 1) == b"z"
    sys.exit()
while (status := os.waitpid(child, os.WNOHANG))[0] == 0:
    for fd in files: os.write(fd, b"-\n"), time.sleep(0.0001)
for name in "output", "shared", "appended":
    records = [line for line in open(name, "rb") if line != b"-\n"]
    assert records == [long, b"".join(parts)] * 4, (name, list(map(len, records)))
sys.exit(status[1] != 0)
"#;

#[test]
fn lab_long_writes_and_copies_stay_whole() {
    let Some(bed) = Bed::borrow("longwrites") else { return };
    let job = separate(&bed);
    let program = Program::start(&bed, "records", LONG_RECORDS);
    program.reaches("forked");
    bed.must_move(fs::read_to_string(job.join("child")).unwrap().parse().unwrap(), "node2");
    fs::write(job.join("go"), "").unwrap();
    program.succeeds();
}

const SPARSE_MAPPER: &str = r#"
import errno
step("away")
os.ftruncate(fd := opened("sparse"), 4 << 20)
table = mmap.mmap(fd, 0)
table[2 << 20] = 1
assert os.system("tar -cSf archive sparse && tar -xOf archive | cmp - sparse") == 0
table[3 << 20] = 2
assert os.system("cp sparse copy && cmp copy sparse") == 0
table[0] = 3
os.utime(fd, (5, 7)), table.close(), os.close(fd)
assert os.stat("sparse").st_mtime == 7
try: os.listdir(), os.stat("x" * 300)
except OSError as error: assert error.errno == errno.ENAMETOOLONG, error
step("done")
"#;

#[test]
fn lab_stores_through_a_mapping_precede_holes_and_times() {
    let Some(bed) = Bed::borrow("sparsemap") else { return };
    let job = separate(&bed);
    let program = Program::start(&bed, "sparse", SPARSE_MAPPER);
    program.reaches("away");
    bed.must_move(program.child.pid(), "node2");
    fs::write(job.join("away"), "").unwrap();
    program.reaches("done");
    assert_eq!(bed.place_of(program.child.pid()), "node2");
}

/// Parent and child create each directory at about the same time.
const MAKERS: &str = r#"
os.chmod(".", 0o777), os.setuid(1000)
if (child := os.fork()) == 0:
    with open("child", "w") as file: file.write(str(os.getpid()))
    print("forked", flush=True)
while not os.path.exists("go"): time.sleep(0.01)
for _ in range(200):
    time.sleep(0.02 - time.time() % 0.02)
    os.makedirs(f"d{round(time.time() * 50)}", exist_ok=True)
sys.exit(child and os.wait()[1] != 0)
"#;

#[test]
fn lab_a_directory_that_mkdir_has_found_exists() {
    let Some(bed) = Bed::borrow("makedirs") else { return };
    let job = separate(&bed);
    let makers = Program::start(&bed, "makers", MAKERS);
    makers.reaches("forked");
    bed.must_move(fs::read_to_string(job.join("child")).unwrap().parse().unwrap(), "node2");
    fs::write(job.join("go"), "").unwrap();
    makers.succeeds();
}

/// A thread appends to a log that the process also reads and renames, while others change its directory.
const ROTATOR: &str = r#"
import threading
os.chmod(".", 0o777), os.setuid(1000), step("go")
writer, reader = open("log", "ab", 0), open("log", "rb", 0)
(thread := threading.Thread(target=lambda: [writer.write(b"x") and reader.read() for _ in range(300)])).start()
while thread.is_alive(): os.rename("log", "log.1"), os.rename("log.1", "log"), os.path.exists("other")
opened("done")
assert reader.tell() == 300
"#;

#[test]
fn lab_a_log_is_rotated_in_a_busy_directory() {
    let Some(bed) = Bed::borrow("rotation") else { return };
    separate(&bed);
    let rotator = Program::start(&bed, "rotator", ROTATOR);
    rotator.reaches("go");
    bed.must_move(rotator.child.pid(), "node2");
    let other = "opened('go')\nwhile not os.path.exists('done'): os.mkdir('other'), os.rmdir('other'), time.sleep(0.01)";
    [Program::start(&bed, "other", other), rotator].into_iter().for_each(Program::succeeds);
}

const NODE: &str = r#"
import subprocess
source, sink = os.pipe()
node = subprocess.Popen(["/usr/bin/node", "-e", "console.log(1); process.stdin.resume()"], stdin=subprocess.PIPE, stdout=sink)
os.read(source, 2)
with open("child", "w") as file: file.write(str(node.pid))
step("started"), node.communicate()
assert node.returncode == 0 and os.get_blocking(sink)
"#;

#[test]
fn lab_node_js_leaves_its_output_blocking_for_the_next_command() {
    if !std::path::Path::new("/usr/bin/node").exists() {
        return println!("skipped: no Node.js");
    }
    let Some(bed) = Bed::borrow("nodepipe") else { return };
    let job = separate(&bed);
    let shell = Program::start(&bed, "shell", NODE);
    shell.reaches("started");
    bed.must_move(fs::read_to_string(job.join("child")).unwrap().parse().unwrap(), "node2");
    fs::write(job.join("started"), "").unwrap();
    shell.succeeds();
}
