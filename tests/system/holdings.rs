//! What a process holds without anybody else: it goes along, with what is in it.

use std::fs;
use std::io::{BufRead, BufReader, Write};

use mosix_lab::find_beside;
use pvm_bench::zdtm::{Options, run};

use crate::bed::{self, Bed};

/// Holds a pair of Unix sockets with something in the queue and a deleted file with a line read, and waits; told to go on, it reads the rest.
const HOLDER: &str = r#"
use strict; use Socket;
my ($told, $path, $said) = @ARGV;
socketpair(my $one, my $other, AF_UNIX, SOCK_STREAM, 0) or die;
syswrite($one, "from the queue") or die;
open(my $file, '+>', $path) or die;
syswrite($file, "first\nsecond\n") or die;
sysseek($file, 0, 0); sysread($file, my $first, 6);
unlink($path) or die;
open(my $ready, '>', $told) or die; close($ready);
select(undef, undef, undef, 0.01) while -e $told;
sysread($other, my $queued, 100); sysread($file, my $second, 100);
open(my $out, '>', "$said.new") or die; print $out "$queued, $second"; close($out); rename("$said.new", $said);
"#;

#[test]
fn lab_sockets_within_and_deleted_files_go_along() {
    let Some(bed) = Bed::borrow("holdings") else { return };
    let (told, gone, said) = (bed.file("told"), bed.file("gone"), bed.file("said"));
    let words = ["perl", "-e", HOLDER].map(Into::into).into_iter();
    let argv = words.chain([&told, &gone, &said].map(|path| path.clone().into_os_string())).collect();
    let mut child = bed.start(bed.program("holdings", argv));
    bed::eventually("it holds everything", || if told.exists() { Ok(()) } else { Err("it does not".into()) });
    for target in ["node2", "node3", "home"] {
        bed.must_move(child.pid(), target);
    }
    fs::remove_file(&told).unwrap();
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&said).unwrap(), "from the queue, second\n");
    bed.assert_nothing_left();
}

/// Has memory by a descriptor and mapped; told to go on, it says whether the two are still one.
const MEMORY: &str = r#"
import mmap, os, sys, time
told, said = sys.argv[1:]
memory = os.memfd_create("memory"); os.ftruncate(memory, 8192)
shared = mmap.mmap(memory, 8192); shared[:5] = b"first"
open(told, "w").close()
while os.path.exists(told): time.sleep(0.01)
before = os.pread(memory, 5, 0); shared[4096:4101] = b"later"
with open(said, "wb") as out: out.write(before + b" " + os.pread(memory, 5, 4096))
"#;

#[test]
fn lab_memory_with_a_descriptor_goes_along() {
    if !std::path::Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("memfd") else { return };
    let (told, said) = (bed.file("told"), bed.file("said"));
    let argv =
        ["python3", "-c", MEMORY].map(Into::into).into_iter().chain([&told, &said].map(|path| path.clone().into_os_string())).collect();
    let mut child = bed.start(bed.program("memfd", argv));
    bed::eventually("it has its memory", || if told.exists() { Ok(()) } else { Err("it has not".into()) });
    for target in ["node2", "node3", "home"] {
        bed.must_move(child.pid(), target);
    }
    fs::remove_file(&told).unwrap();
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&said).unwrap(), "first later");
    bed.assert_nothing_left();
}

/// Answers each line with its time since boot, as `/proc/uptime` tells it.
const CLOCK: &str = "while read -r line; do read -r up rest < /proc/uptime; echo $up; done";

fn uptime_s(text: &str) -> f64 {
    text.split_ascii_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn lab_clocks_do_not_fall_behind_home() {
    let Some(bed) = Bed::borrow("clock") else { return };
    let (theirs_in, mut stdin) = std::io::pipe().unwrap();
    let (stdout, theirs_out) = std::io::pipe().unwrap();
    let mut lines = BufReader::new(stdout).lines();
    let child = bed.start(bed.script("clock", CLOCK, &[]).stdin(theirs_in).stdout(theirs_out));
    for target in ["node2", "node3", "node2", "home"] {
        bed.must_move(child.pid(), target);
        let before = uptime_s(&fs::read_to_string("/proc/uptime").unwrap());
        stdin.write_all(b"?\n").unwrap();
        let there = uptime_s(&lines.next().unwrap().unwrap());
        assert!(there >= before, "on {target} it was {there} s, at home already {before} s");
    }
}

/// A few of CRIU's own tests, as `cargo xtask zdtm` runs all of them.
#[test]
fn lab_some_of_crius_own_tests_pass_moved() {
    let suite = std::env::var_os("MOSIX_TOOLS").map(|tools| std::path::PathBuf::from(tools).join("zdtm"));
    let Some(suite) = suite.filter(|suite| suite.join("commands").is_file() && find_beside("mosixctl").is_ok()) else {
        println!("skipped: CRIU's own tests are not built (cargo xtask setup)");
        return;
    };
    // As `cargo xtask zdtm` without `--apart`: all nodes have the tests' folder.
    let Some((lab, dir)) = bed::lab_with("zdtm", 3, mosix_lab::Folders::Shared) else { return };
    let only = ["pthread0", "cow0", "proc-self", "unhashed_proc", "pidfd_child"].map(|name| format!("static/{name}")).to_vec();
    // A rebuild gives each process its own copy of the pages that `cow0` expects to be shared.
    let config = vec![bed::NO_REBUILD.parse().unwrap()];
    let options = Options { suite, hops: 3, only, jobs: 2, work: dir.path().join("work"), config };
    let report = run(&lab, &options, &mosix_lab::StopFlag::default()).unwrap();
    lab.down().unwrap();
    assert!(report.bare.pass >= 6, "{report:?}");
    assert!(report.moved.pass >= 6 && report.moved.fail.is_empty(), "{report:?}");
}

/// Asks to be killed when its parent ends (`PR_SET_PDEATHSIG`), which is init.
const DEPENDENT: &str = r#"
my ($told) = @ARGV;
syscall(157, 1, 9, 0, 0, 0) == 0 && getppid() == 1 or die;
open(my $ready, '>', $told) or die; close($ready);
select(undef, undef, undef, 0.01) while -e $told;
"#;

#[test]
fn lab_who_depends_on_init_outlives_its_moves() {
    let Some(bed) = Bed::borrow("init") else { return };
    let told = bed.file("told");
    let argv = ["perl", "-e", DEPENDENT].map(Into::into).into_iter().chain([told.clone().into_os_string()]).collect();
    let mut child = bed.start(bed.program("init", argv));
    bed::eventually("it has asked", || if told.exists() { Ok(()) } else { Err("it has not".into()) });
    for target in ["node2", "node3", "home"] {
        bed.must_move(child.pid(), target);
    }
    fs::remove_file(&told).unwrap();
    assert!(bed::status(&mut child).success());
    bed.assert_nothing_left();
}

/// May hand on a capability that nobody may get any more: CRIU learns only after the commit that the kernel does not allow that again. Then it waits
/// in poll(2) for its input, and ends well if nothing else ends that.
const PRIVILEGED: &str = r#"
my ($told) = @ARGV;
my ($head, $sets) = (pack("Li", 0x20080522, 0), "\0" x 24);
syscall(125, $head, $sets) == 0 or die;
my @sets = unpack("L6", $sets); $sets[2] |= 1 << 13; $sets = pack("L6", @sets);
syscall(126, $head, $sets) == 0 && syscall(157, 24, 13, 0, 0, 0) == 0 or die;
open(my $ready, '>', $told) or die; close($ready);
my $input = pack("iss", 0, 1, 0);
exit(syscall(7, $input, 1, -1) == 1 ? 0 : 1);
"#;

#[test]
fn lab_a_copy_that_cannot_be_started_after_the_commit_costs_nothing() {
    let Some(bed) = Bed::boot("privileged", 2, false) else { return };
    let told = bed.file("told");
    let argv = ["perl", "-e", PRIVILEGED].map(Into::into).into_iter().chain([told.clone().into_os_string()]).collect();
    let (input, mut end) = std::io::pipe().unwrap();
    let mut child = bed.start(bed.program("privileged", argv).stdin(input));
    bed::eventually("it has its capability", || if told.exists() { Ok(()) } else { Err("it has not".into()) });
    let why = bed.migrate(child.pid(), "node2").unwrap_err();
    assert!(bed.commit_records().iter().any(|record| record.contains("Committed")), "{why}");
    assert_eq!(bed.places("privileged"), ["node1"], "{why}");
    end.write_all(b"x").unwrap();
    assert!(bed::status(&mut child).success(), "the move that was given up has interrupted it");
    bed.assert_nothing_left();
}
