//! With the default configuration a moved process finds at every path what it finds at home.

use std::fs;
use std::path::{Path, PathBuf};

use mosix_lab::Exec;

use crate::bed::{self, Bed, eventually};

/// Runs each script that appears as `ask` in the directory `$1`, and leaves its output as `said`.
const OBEYS: &str = r#"cd "$1" || exit 1
while [ ! -e stop ]; do
    if [ -e ask ]; then mv ask script; sh ./script >saying 2>&1; mv saying said; else sleep 0.05; fi
done"#;

/// Data disks and directories that only home has, and others that only the other nodes have.
const AT_HOME: &str = "mount -t tmpfs tmpfs /media && mkdir -m 777 /media/disk /media/other && mount -t tmpfs tmpfs /media/disk \
    && mount -t tmpfs tmpfs /usr/local && mount -t tmpfs tmpfs /dev/shm && mkdir -m 777 /run/job \
    && for dir in /media/disk /usr/local /dev/shm /run/job; do echo home >$dir/input; done";
const ELSEWHERE: &str = "for dir in /media /usr/local /dev/shm; do mount -t tmpfs tmpfs $dir && echo holder >$dir/foreign; done";

const LOOKS: &str = "ls -A / /media /dev; cat /etc/hostname /etc/hosts; ls /usr/local/foreign /dev/shm/foreign /media/foreign
cat /media/disk/input /usr/local/input /dev/shm/input /run/job/input; stat -c %w /media/disk/input
head -c 3 /dev/zero | od -c; head -c 8 /dev/urandom | wc -c; echo lost >/dev/null; echo through | cat /dev/stdin; ls /dev/fd/ >/dev/null";

const WRITTEN: [&str; 4] = ["/media/disk", "/usr/local", "/dev/shm", "/run/job"];

fn run(bed: &Bed, node: usize, command: &str) -> String {
    let (status, said) = bed.node(node).output(Exec::new(["sh", "-c", command]).throttled(false)).unwrap();
    assert!(status.success(), "{command}: {said}");
    said
}

/// The output of a script that the shell of [`OBEYS`] runs where it is.
fn ask(dir: &Path, script: &str) -> String {
    fs::write(dir.join("asking"), script).unwrap();
    fs::rename(dir.join("asking"), dir.join("ask")).unwrap();
    let said = eventually("the script has run", || fs::read_to_string(dir.join("said")).map_err(|error| error.to_string()));
    fs::remove_file(dir.join("said")).unwrap();
    said
}

/// Gives the nodes different mounts. Returns a new directory of home.
fn separate(bed: &Bed) -> PathBuf {
    run(bed, 0, AT_HOME);
    (1..3).for_each(|node| drop(run(bed, node, ELSEWHERE)));
    let dir = bed.file("job");
    fs::create_dir(&dir).unwrap();
    dir
}

#[test]
fn lab_a_process_finds_homes_files_at_every_path_and_writes_nothing_elsewhere() {
    let Some(bed) = Bed::boot("names", 3, false) else { return };
    bed.throttle();
    let dir = separate(&bed);
    let mut shell = bed.start(bed.script("names", OBEYS, &[&dir]));
    let at_home = ask(&dir, LOOKS);
    assert!(at_home.contains("home\nhome\nhome\nhome\n") && at_home.contains("through"), "{at_home}");
    for (node, target) in [(1, "node2"), (2, "node3")] {
        bed.must_move(shell.pid(), target);
        assert_eq!(ask(&dir, LOOKS), at_home, "on {target}");
        assert_eq!(ask(&dir, &WRITTEN.map(|dir| format!("echo {target} >{dir}/result\n")).concat()), "");
        for dir in WRITTEN {
            assert_eq!(run(&bed, 0, &format!("cat {dir}/result && rm {dir}/result")).trim(), target);
            run(&bed, node, &format!("test ! -e {dir}/result"));
        }
        // The mounts of the guest outlive changes of the directories that they are in.
        run(&bed, 0, "touch /run/criu.kdat; chmod 755 /run");
        assert_eq!(ask(&dir, "ls /run >/dev/null; stat -f -c %T /run/criu.kdat /proc"), "tmpfs\nproc\n");
    }
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut shell).success());
    bed.assert_nothing_left();
}

/// Compares the numbers of files with those that it saw first, until there is a file `stop`, and counts its rounds in `rounds`. The roots of the two
/// disks have the same inode number.
const COMPARES: &str = r#"
import ctypes, os, sys
os.chdir(sys.argv[1])
libc, found, kept = ctypes.CDLL(None), (ctypes.c_uint64 * 32)(), os.open("kept", os.O_CREAT)
def numbers(path):
    assert libc.statx(-100, path.encode(), 0, 0xfff, found) == 0
    return os.stat(path)[1:3], os.lstat(path)[1:3], found[4], found[17], found[10], found[11]
paths = "/ . kept /usr/bin /media /media/disk /media/disk/input /dev/shm/input /usr/local/input".split()
look = lambda: [os.fstat(kept)[1:3], *map(numbers, paths)]
first, log = look(), open("rounds", "wb", buffering=0)
while not os.path.exists("stop"):
    now = look()
    if now != first: sys.exit(open("wrong", "w").write(f"{first}\n{now}"))
    log.write(b".")
"#;

#[test]
fn lab_files_keep_their_device_and_inode_numbers_across_moves() {
    let Some(python) = crate::trees::python() else { return println!("skipped: no python3") };
    let Some(bed) = Bed::boot("identity", 3, false) else { return };
    let dir = separate(&bed);
    let mut child = bed.start(bed.program("identity", vec![python.into(), "-c".into(), COMPARES.into(), dir.clone().into()]));
    compares_on(&bed, &dir, child.pid(), &["node2", "node3", "home", "node2"]);
    assert!(bed::status(&mut child).success());
}

#[test]
fn lab_a_program_that_was_started_away_keeps_its_device_numbers() {
    let Some(python) = crate::trees::python() else { return println!("skipped: no python3") };
    let Some(bed) = Bed::boot("alias", 3, false) else { return };
    bed.throttle();
    let dir = separate(&bed);
    let compares = COMPARES.replace(" /usr/bin /media /media/disk /media/disk/input /dev/shm/input /usr/local/input", "");
    let waits = ["sh".into(), "-c".into(), r#"until [ -e "$3/go" ]; do :; done; exec "$0" "$@""#.into()];
    let argv = waits.into_iter().chain([python.into(), "-c".into(), compares.into(), dir.clone().into()]).collect();
    let mut child = bed.start(bed.program("alias", argv));
    bed.must_move(child.pid(), "node2");
    fs::write(dir.join("go"), "").unwrap();
    compares_on(&bed, &dir, child.pid(), &["home", "node3", "node2", "home"]);
    assert!(bed::status(&mut child).success());
}

/// Moves a process that runs [`COMPARES`] to each target, and then stops it.
fn compares_on(bed: &Bed, dir: &std::path::Path, pid: i32, targets: &[&str]) {
    let goes_on = || {
        let rounds = || fs::metadata(dir.join("rounds")).map_or(0, |found| found.len());
        let before = rounds();
        eventually("it compares", || {
            assert_eq!(fs::read_to_string(dir.join("wrong")).unwrap_or_default(), "");
            if rounds() > before + 3 { Ok(()) } else { Err(format!("{before} rounds")) }
        });
    };
    goes_on();
    for target in targets {
        bed.must_move(pid, target);
        goes_on();
    }
    fs::write(dir.join("stop"), "").unwrap();
}

/// cp(1) sets the mode by an access list. A write clears the set-user-ID bit.
const COPIES: &str = r#"mkdir -p source; echo 'echo runs' >source/script; chmod 755 source source/script; echo old >copy; cp -p source/script copy; ./copy
cp -a source tree; stat -c %a copy tree tree/script; chmod 4755 copy; echo >>copy; stat -c %a copy; rm -r source tree copy
"#;

#[test]
fn lab_a_guest_sees_the_modes_that_its_calls_have_set() {
    let Some(bed) = Bed::boot("modes", 3, false) else { return };
    let dir = separate(&bed);
    std::os::unix::fs::chown(&dir, Some(1000), Some(1000)).unwrap();
    let script = format!("cd {}; while [ ! -e go ]; do sleep 0.05; done; exec >said 2>&1; {COPIES}", dir.display());
    let words =
        ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups", "sh", "-c", &format!(": >{}/up; {script}", dir.display())];
    let mut shell = bed.start(bed.program("modes", words.map(Into::into).into()));
    eventually("it runs", || fs::metadata(dir.join("up")).map_err(|error| error.to_string()));
    bed.must_move(shell.pid(), "node2");
    fs::write(dir.join("go"), "").unwrap();
    assert!(bed::status(&mut shell).success());
    assert_eq!(fs::read_to_string(dir.join("said")).unwrap(), "runs\n755\n755\n755\n755\n");
}
