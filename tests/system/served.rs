//! Open files that stay at home while their process is away: shared offsets, locks, an input that several read, files that are cached.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};

use crate::bed::{self, Bed, eventually};
use crate::processes;

/// The numbers at home of the processes with this mark whose first arguments are these. The program may be named by its whole path.
fn running(bed: &Bed, mark: &str, arguments: &[&str]) -> Vec<i32> {
    let is_it = |pid: &i32| {
        let found = processes::arguments(*pid);
        let name = found.first().and_then(|program| program.rsplit('/').next());
        name.into_iter().chain(found.iter().skip(1).map(String::as_str)).take(arguments.len()).eq(arguments.iter().copied())
    };
    bed.bodies(mark).into_iter().filter(is_it).filter_map(processes::innermost).collect()
}

fn eventually_running(bed: &Bed, mark: &str, arguments: &[&str]) -> i32 {
    eventually("the process is there", || running(bed, mark, arguments).first().copied().ok_or_else(|| format!("no {arguments:?}")))
}

#[test]
fn lab_who_reads_on_begins_where_the_guest_left_off() {
    let Some(bed) = Bed::borrow("offset") else { return };
    bed.throttle();
    let (input, out, go, guest) = (bed.file("input"), bed.file("out"), bed.file("go"), bed.file("guest"));
    let lines: String = (1..=3000).map(|number| format!("line {number}\n")).collect();
    fs::write(&input, &lines).unwrap();
    // head(1) reads too much and goes back; the shell takes a line and no more; who opens it anew begins at its beginning, for itself.
    let script =
        "until [ -e \"$1\" ]; do :; done; head -n 1000; read -r line; echo \"$line\"; head -n 7 /dev/stdin >/dev/null; head -n 500";
    fs::write(&guest, script).unwrap();
    let whole = "(sh \"$1\" \"$2\"; cat) <\"$3\" >\"$4\"";
    let mut child = bed.start(bed.script("offset", whole, &[&guest, &go, &input, &out]));
    let pid = eventually_running(&bed, "offset", &["sh", guest.to_str().unwrap()]);
    for target in ["node2", "node3"] {
        bed.must_move(pid, target);
    }
    fs::write(&go, "").unwrap();
    assert!(bed::status(&mut child).success());
    assert!(fs::read_to_string(&out).unwrap() == lines, "some lines are missing, or there twice");
    bed.assert_nothing_left();
}

/// Writes to files of all kinds in its folder, and sees in each step that they are the same ones. At the end it completes their first lines, and names the file that
/// has no name yet.
const AUTHOR: &str = r#"
import fcntl, os, sys, time
here = os.open(".", os.O_DIRECTORY)
names = ["locked", ".nfs" + "7" * 24, "plain (deleted)"]
unnamed = os.open(".", os.O_TMPFILE | os.O_RDWR, 0o640)
files = [1] + [os.open(name, os.O_RDWR | os.O_CREAT) for name in names] + [unnamed]
fcntl.flock(files[1], fcntl.LOCK_EX)
def numbers(): return [os.fstat(file).st_ino for file in files[:-1]]
first = numbers()
for step in range(5):
    for file in files: os.write(file, b"step %d\n" % step)
    if numbers() != first: sys.exit(f"step {step}: {numbers()} instead of {first}")
    open(f"done {step}", "w").close()
    while not os.path.exists(f"go {step}"): time.sleep(0.002)
for file in files:
    os.lseek(file, 0, os.SEEK_SET)
    os.write(file, b"STEP")
    os.lseek(file, 0, os.SEEK_END)
os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=here, follow_symlinks=True)
"#;

#[test]
fn lab_open_files_are_the_same_ones_everywhere() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("author") else { return };
    // Not UTF-8, and like the name of a deleted one.
    let (files, out) = (bed.file("files"), bed.file("out"));
    let dir = files.join(OsStr::from_bytes(b"Gr\xf6\xdfe\n(deleted)"));
    fs::create_dir_all(&dir).unwrap();
    let script = "{ (cd \"$2\"/*deleted* && python3 -c \"$1\"); echo end; } >\"$3\"";
    let mut child = bed.start(bed.script("author", script, &[Path::new(AUTHOR), &files, &out]));
    let pid = eventually_running(&bed, "author", &["python3", "-c", AUTHOR]);
    for (step, target) in ["node2", "node3", "home", "node2", "node3"].into_iter().enumerate() {
        let is_done = || if dir.join(format!("done {step}")).exists() { Ok(()) } else { Err("not yet".into()) };
        eventually("it has written", is_done);
        bed.must_move(pid, target);
        fs::write(dir.join(format!("go {step}")), "").unwrap();
    }
    assert!(bed::status(&mut child).success());
    let lines = "STEP 0\nstep 1\nstep 2\nstep 3\nstep 4\n";
    assert_eq!(fs::read_to_string(&out).unwrap(), format!("{lines}end\n"));
    for name in ["locked", ".nfs777777777777777777777777", "plain (deleted)", "named"] {
        assert_eq!(fs::read_to_string(dir.join(name)).unwrap(), lines, "{name}");
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_who_works_in_a_deleted_folder_leaves_the_next_of_its_name_alone() {
    // The destination's CRIU must find the new folder under the name of the deleted one.
    let Some(bed) = Bed::boot_shared("next", 3) else { return };
    let (dir, ready) = (bed.file("work"), bed.file("ready"));
    let script = "mkdir -p \"$1/inner\"; cd \"$1/inner\"; rm -r \"$1\"; mkdir \"$1\"; touch \"$2\"; while :; do sleep 0.05; done";
    let mut child = bed.start(bed.script("next", script, &[&dir, &ready]));
    eventually("it has begun", || if ready.exists() { Ok(()) } else { Err("not yet".into()) });
    let found = || fs::metadata(&dir).map(|found| found.ino()).ok();
    let before = found();
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(child.pid(), target);
        assert!(before.is_some() && found() == before && fs::read_dir(&dir).unwrap().next().is_none(), "{target}");
    }
    bed.signal(child.pid(), "KILL");
    bed::status(&mut child);
    bed.assert_nothing_left();
}

/// Opens a file twice, and closes one after the other when it is told to.
const CLOSER: &str = r#"
import os, sys, time
log, order = sys.argv[1:]
files = [open(log, "w"), open(log)]
while files:
    while os.path.exists(order): time.sleep(0.002)
    open(order, "w").close()
    files.pop().close()
time.sleep(1000)
"#;

#[test]
fn lab_what_is_closed_away_is_closed_at_home() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("closes") else { return };
    let (log, order) = (bed.file("log"), bed.file("order"));
    fs::write(&order, "").unwrap();
    let mut child = bed.start(bed.program(
        "closes",
        ["python3", "-c", CLOSER].into_iter().map(Into::into).chain([log.clone().into(), order.clone().into()]).collect(),
    ));
    eventually("it has begun", || if log.exists() { Ok(()) } else { Err("not yet".into()) });
    bed.must_move(child.pid(), "node2");
    let stub = processes::in_node(bed.lab_id(), "node1", child.pid()).unwrap();
    // A deleted log takes space until nobody has it open.
    fs::remove_file(&log).unwrap();
    let open = || {
        let links = fs::read_dir(format!("/proc/{stub}/fd")).unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
        links.filter(|link| link.to_string_lossy().starts_with(log.to_str().unwrap())).count()
    };
    assert_eq!(open(), 2);
    for _ in 0..2 {
        fs::remove_file(&order).unwrap();
        eventually("it has closed one", || if order.exists() { Ok(()) } else { Err("not yet".into()) });
    }
    eventually("home has closed them", || if open() == 0 { Ok(()) } else { Err(format!("{} are open", open())) });
    bed.signal(child.pid(), "KILL");
    bed::status(&mut child);
    bed.assert_nothing_left();
}

/// Locks two files in two ways; gives each back when it is told to, and takes it again.
const LOCKER: &str = r#"
import fcntl, os, sys, time
dir = sys.argv[1]
def wait(name):
    while not os.path.exists(dir + "/" + name): time.sleep(0.002)
def say(name): open(dir + "/" + name, "w").close()
files = [open(dir + "/" + name, "r+") for name in ("flock", "lockf")]
ways = [fcntl.flock, fcntl.lockf]
for file, lock in zip(files, ways): lock(file, fcntl.LOCK_EX)
say("locked")
wait("free")
for file, lock in zip(files, ways): lock(file, fcntl.LOCK_UN)
say("freed")
wait("again")
for file, lock in zip(files, ways): lock(file, fcntl.LOCK_EX)
say("has them")
files[0].seek(0, 2); files[0].write("written away\n"); files[0].close()
wait("end")
"#;

#[test]
fn lab_locks_are_kept_while_their_holder_hops_around() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("locks") else { return };
    let dir = bed.file("locks");
    fs::create_dir(&dir).unwrap();
    let open = |name: &str| File::options().read(true).append(true).create(true).open(dir.join(name)).unwrap();
    let (whole, part) = (open("flock"), open("lockf"));
    let has = |name: &str| eventually(name, || if dir.join(name).exists() { Ok(()) } else { Err("not yet".into()) });
    let argv = ["python3", "-c", LOCKER].map(Into::into).into_iter().chain([dir.clone().into_os_string()]).collect();
    let mut child = bed.start(bed.program("locks", argv));
    let take = |kind: i32| {
        let lock = nix::libc::flock { l_type: kind as i16, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        fcntl(&part, FcntlArg::F_SETLK(&lock)).is_ok()
    };
    has("locked");
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(child.pid(), target);
        assert!(whole.try_lock().is_err() && !take(nix::libc::F_WRLCK), "the locks were free on {target}");
    }
    fs::write(dir.join("free"), "").unwrap();
    has("freed");
    assert!(whole.try_lock().is_ok() && take(nix::libc::F_WRLCK), "they were given back");
    fs::write(dir.join("again"), "").unwrap();
    // It waits for us now, and goes on waiting elsewhere.
    std::thread::sleep(Duration::from_millis(100));
    bed.must_move(child.pid(), "node3");
    assert!(!dir.join("has them").exists());
    whole.unlock().unwrap();
    assert!(take(nix::libc::F_UNLCK));
    has("has them");
    // The first file has been closed.
    eventually("its lock ends with it", || whole.try_lock().map_err(|error| error.to_string()));
    assert_eq!(fs::read_to_string(dir.join("flock")).unwrap(), "written away\n");
    assert!(!take(nix::libc::F_WRLCK));
    fs::write(dir.join("end"), "").unwrap();
    assert!(bed::status(&mut child).success());
    assert!(take(nix::libc::F_WRLCK), "the lock of a process that has ended");
    bed.assert_nothing_left();
}

/// Takes numbers of 8 bytes from its input, and writes each with its own name.
const TAKER: &str =
    r#"$| = 1; while (sysread(STDIN, my $number, 8)) { syswrite(STDOUT, "$number$ARGV[0]\n"); select(undef, undef, undef, 0.002) }"#;

#[test]
fn lab_two_who_take_from_one_pipe_get_everything_once() {
    let Some(bed) = Bed::borrow("takers") else { return };
    let (input, mut feed) = std::io::pipe().unwrap();
    let (mut output, theirs) = std::io::pipe().unwrap();
    // What it starts in the background a shell gives /dev/null, unless told otherwise.
    let script = "exec 3<&0; for taker in a b; do perl -e \"$1\" $taker <&3 & done; wait";
    let mut child = bed.start(bed.script("takers", script, &[Path::new(TAKER)]).stdin(input).stdout(theirs));
    let takers = ["a", "b"].map(|taker| eventually_running(&bed, "takers", &["perl", "-e", TAKER, taker]));
    let text = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut text = String::new();
            output.read_to_string(&mut text).unwrap();
            text
        });
        bed.must_move(takers[0], "node2");
        for number in 0..400 {
            feed.write_all(format!("{number:07} ").as_bytes()).unwrap();
            if number == 200 {
                bed.must_move(takers[0], "node3");
            }
        }
        drop(feed);
        assert!(bed::status(&mut child).success());
        reader.join().unwrap()
    });
    let mut numbers: Vec<&str> = text.lines().map(|line| &line[..7]).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..400).map(|number| format!("{number:07}")).collect::<Vec<_>>());
    assert!(["a", "b"].iter().all(|taker| text.lines().any(|line| line.ends_with(taker))), "only one of them got something");
    bed.assert_nothing_left();
}

/// Sends on what comes, from one named pipe to another.
const BETWEEN: &str = r#"
use strict;
my ($dir) = @ARGV;
open(my $in, '+<', "$dir/in") or die; open(my $out, '>', "$dir/out") or die;
while (1) {
    select(undef, undef, undef, 0.002) while -e "$dir/busy";
    sysread($in, my $text, 100) or die; syswrite($out, $text) or die;
    exit 5 if $text =~ /end/;
}
"#;

#[test]
fn lab_both_ends_of_a_named_pipe_find_each_other() {
    let Some(bed) = Bed::borrow("named") else { return };
    bed.throttle();
    let dir = bed.file("named");
    fs::create_dir(&dir).unwrap();
    for name in ["in", "out"] {
        nix::unistd::mkfifo(&dir.join(name), nix::sys::stat::Mode::S_IRWXU).unwrap();
    }
    // For both, since to open it for reading only would wait for the other.
    let mut lines = BufReader::new(File::options().read(true).write(true).open(dir.join("out")).unwrap()).lines();
    let argv = ["perl", "-e", BETWEEN].map(Into::into).into_iter().chain([dir.clone().into_os_string()]).collect();
    let mut child = bed.start(bed.program("named", argv));
    // Opened anew each time.
    let say = |text: &str| fs::write(dir.join("in"), format!("{text}\n")).unwrap();
    let mut heard = || lines.next().unwrap().unwrap();
    say("first");
    assert_eq!(heard(), "first");
    for target in ["node2", "node3", "home", "node2"] {
        // It may just be reading: the second stays in the pipe.
        fs::write(dir.join("busy"), "").unwrap();
        say(target);
        say("unread");
        bed.must_move(child.pid(), target);
        fs::remove_file(dir.join("busy")).unwrap();
        assert_eq!((heard().as_str(), heard().as_str()), (target, "unread"));
    }
    say("end");
    assert_eq!((heard().as_str(), bed::status(&mut child).code()), ("end", Some(5)));
    bed.assert_nothing_left();
}

/// Says what a locked file begins with whenever somebody tells it something: by a pipe, a named pipe or a signal.
const TOLD: &str = r#"
import fcntl, os, select, signal, sys
file, fifo = os.open(sys.argv[1], os.O_RDWR), os.open(sys.argv[2], os.O_RDWR)
fcntl.flock(file, fcntl.LOCK_EX)
def answer(*_): os.write(1, os.pread(file, 8, 0))
signal.signal(signal.SIGUSR1, answer)
answer()
while True:
    for ready in select.select([0, fifo], [], [])[0]:
        if not os.read(ready, 1): sys.exit()
        answer()
"#;

#[test]
fn lab_who_is_told_of_a_change_by_home_reads_it() {
    const ROUNDS: u64 = 100;
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("told") else { return };
    let (path, fifo) = (bed.file("state"), bed.file("fifo"));
    fs::write(&path, [0; 8]).unwrap();
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let (input, mut pipe) = std::io::pipe().unwrap();
    let (mut answers, theirs) = std::io::pipe().unwrap();
    let argv = ["python3", "-c", TOLD].map(Into::into).into_iter().chain([path.clone().into(), fifo.clone().into()]).collect();
    let mut child = bed.start(bed.program("told", argv).stdin(input).stdout(theirs));
    let mut state = 0u64;
    let file = File::options().write(true).open(&path).unwrap();
    let mut answer = || {
        let mut bytes = [0; 8];
        answers.read_exact(&mut bytes).unwrap();
        u64::from_ne_bytes(bytes)
    };
    assert_eq!(answer(), 0);
    // Opened for both, it never has to wait.
    let mut fifo = File::options().read(true).write(true).open(&fifo).unwrap();
    for target in ["node2", "node3", "home"] {
        bed.must_move(child.pid(), target);
        for round in 0..2 * ROUNDS + 10 {
            state += 1;
            file.write_all_at(&state.to_ne_bytes(), 0).unwrap();
            match round / ROUNDS {
                0 => pipe.write_all(b"x").unwrap(),
                1 => fifo.write_all(b"x").unwrap(),
                _ => bed.signal(child.pid(), "USR1"),
            }
            assert_eq!(answer(), state, "round {round} on {target}");
        }
    }
    drop(pipe);
    assert!(bed::status(&mut child).success());
    bed.assert_nothing_left();
}

/// Reads a locked file from end to end, and asks for another lock each time.
const READER: &str = r#"
import fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
fcntl.flock(file, fcntl.LOCK_SH)
print("ready", flush=True)
while True:
    for start in range(0, 30_000_000, 100_000):
        os.pread(file, 50_000, start)
        if start % 1_000_000 == 0:
            fcntl.lockf(file, fcntl.LOCK_SH); fcntl.lockf(file, fcntl.LOCK_UN)
"#;

#[test]
fn lab_who_reads_what_others_change_can_be_killed_at_any_time() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("killed") else { return };
    let path = bed.file("large");
    fs::write(&path, vec![1; 30_000_000]).unwrap();
    let file = File::options().write(true).open(&path).unwrap();
    for round in 0..10 {
        let argv = ["python3", "-c", READER].map(Into::into).into_iter().chain([path.clone().into()]).collect();
        let (output, theirs) = std::io::pipe().unwrap();
        let mut child = bed.start(bed.program("killed", argv).stdout(theirs));
        assert_eq!(BufReader::new(output).lines().next().unwrap().unwrap(), "ready");
        bed.must_move(child.pid(), "node2");
        for change in 0..100 + 37 * round {
            file.write_all_at(&[2; 1000], change * 7919 % 29_000_000).unwrap();
            std::thread::sleep(Duration::from_micros(500));
        }
        bed.signal(child.pid(), "KILL");
        assert!(!bed::status(&mut child).success());
        // The kernel would keep all who wait for a file that nobody serves any more.
        bed.assert_nothing_left();
    }
}
