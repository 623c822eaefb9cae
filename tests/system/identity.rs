//! Files have the same device and inode numbers before and after a move, however a program asks for them.

use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};

use mosix_lab::Child;

use crate::bed::{Bed, eventually};
use crate::home_trees::separate;
use crate::way_home::Program;

/// `identity.c`.
struct Asker<'a> {
    bed: &'a Bed,
    child: Child,
    orders: PipeWriter,
    answers: BufReader<PipeReader>,
    at_home: String,
}

impl<'a> Asker<'a> {
    /// Starts it at home. Its files are on the device of home's root directory, and on another one.
    fn start(bed: &'a Bed, linking: &str) -> Self {
        let (program, disk) = (bed.compile(&format!("identity{linking}"), include_str!("identity.c"), &[linking]), bed.file("disk"));
        let script =
            r#"mkdir -p "$2" && { mountpoint -q "$2" || mount -t tmpfs tmpfs "$2"; } && : >"$2/file" && exec "$1" / "$1" "$2" "$2/file""#;
        let ((stdin, orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let child = bed.start(bed.script(&format!("identity{linking}"), script, &[&program, &disk]).stdin(stdin).stdout(stdout));
        let mut asker = Self { bed, child, orders, answers: BufReader::new(answers), at_home: String::new() };
        asker.at_home = asker.ask("stat");
        assert!(asker.at_home.split_whitespace().count() == 4, "{}", asker.at_home);
        asker
    }

    fn ask(&mut self, way: &str) -> String {
        writeln!(self.orders, "{way}").unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        answer
    }

    fn go_to(&self, node: &str) {
        self.bed.must_move(self.child.pid(), node);
    }

    /// Expects home's numbers, and the process on `node` afterwards.
    fn expect(&mut self, ways: &[&str], node: &str) {
        let (bed, pid) = (self.bed, self.child.pid());
        for way in ways {
            assert_eq!(self.ask(way), self.at_home, "{way}");
            eventually(way, || if bed.place_of(pid) == node && !bed.is_moving(pid) { Ok(()) } else { Err(bed.place_of(pid)) });
        }
    }
}

#[test]
fn lab_a_static_program_sees_the_device_and_inode_numbers_of_home() {
    let Some(bed) = Bed::boot("static-stat", 3, false) else { return };
    for linking in ["-static", "-static-pie"] {
        let mut asker = Asker::start(&bed, linking);
        for node in ["node2", "node3"] {
            asker.go_to(node);
            asker.expect(&["fstat", "direct_fstat", "statx_of_fd"], node);
        }
        asker.expect(&["stat", "direct_lstat", "statx"], "node3");
        writeln!(asker.orders, "exec").unwrap();
        asker.expect(&["fstat", "stat", "statx"], "node3");
        writeln!(asker.orders, "catch").unwrap();
        asker.expect(&["stat"], "node3");
    }
}

#[test]
fn lab_a_program_that_bypasses_the_stat_functions_of_glibc_sees_the_numbers_of_home() {
    let Some(bed) = Bed::boot("direct-stat", 3, false) else { return };
    let mut asker = Asker::start(&bed, "-pie");
    for node in ["node2", "node3"] {
        asker.go_to(node);
        asker.expect(&["stat", "fstat", "statx", "statx_of_fd", "direct_fstat"], node);
    }
    asker.expect(&["direct_lstat", "statx"], "node3");
}

#[test]
fn lab_a_program_that_is_started_away_sees_the_mounts_of_home() {
    let Some(bed) = Bed::boot("started-stat", 3, false) else { return };
    let mut asker = Asker::start(&bed, "-pie");
    asker.go_to("node2");
    writeln!(asker.orders, "exec").unwrap();
    asker.expect(&["stat", "fstat", "statx"], "node2");
    for (target, node) in [("node3", "node3"), ("home", "node1")] {
        asker.go_to(target);
        asker.expect(&["stat", "fstat", "statx"], node);
    }
}

#[test]
fn lab_a_static_program_that_is_loaded_among_libraries_starts_away() {
    let Some(bed) = Bed::boot("started-static", 2, false) else { return };
    let mut asker = Asker::start(&bed, "-static-pie");
    asker.go_to("node2");
    writeln!(asker.orders, "exec").unwrap();
    asker.expect(&["fstat", "stat"], "node2");
    for node in ["node1", "node2"] {
        asker.go_to(node);
        asker.expect(&["fstat", "stat"], node);
    }
}

/// Stops a child at the loader's first instruction. The loader calls stat(2) for each directory of its search path.
const LOADING: &str = r#"
import ctypes, signal
TRACEME, DETACH, ptrace = 0, 17, ctypes.CDLL(None).ptrace
if (pid := os.fork()) == 0:
    ptrace(TRACEME, 0, None, None)
    os.execve("/bin/sh", ["sh", "-c", "echo loaded; exec sleep 600"], {"LD_LIBRARY_PATH": "/srv/job"})
os.wait(), ptrace(DETACH, pid, None, ctypes.c_long(signal.SIGSTOP)), os.waitpid(pid, os.WUNTRACED)
print(pid), step("stopped")
"#;

#[test]
fn lab_a_program_that_moves_before_it_has_loaded_glibc_stays_away() {
    let Some(bed) = Bed::borrow("loading") else { return };
    separate(&bed);
    let parent = Program::start(&bed, "loading", LOADING);
    parent.reaches("stopped");
    let pid = parent.said().lines().next().unwrap().parse().unwrap();
    bed.must_move(pid, "node2");
    bed.signal(pid, "CONT");
    parent.reaches("loaded");
    assert_eq!(bed.place_of(pid), "node2");
}
