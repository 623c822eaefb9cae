//! Idle rings of libuv move, and work afterwards; all others stay.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::Command;

use mosix_lab::Child;
use nix::poll::{PollFd, PollFlags, poll};

use crate::bed::{Bed, eventually};

/// A program that answers each line of its input with one line.
struct Program {
    child: Child,
    orders: PipeWriter,
    answers: BufReader<PipeReader>,
}

impl Program {
    fn start(bed: &Bed, argv: Vec<OsString>) -> Self {
        let ((stdin, orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        Self { child: bed.start(bed.program("rings", argv).stdin(stdin).stdout(stdout)), orders, answers: BufReader::new(answers) }
    }

    /// Starts `io_uring.c`, and lets it use one of its two rings.
    fn with_rings(bed: &Bed) -> Self {
        let program = bed.common_file("rings");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/system/io_uring.c");
        assert!(program.exists() || Command::new("cc").args([source, "-o"]).arg(&program).status().unwrap().success());
        let mut program = Self::start(bed, vec![program.into()]);
        program.run("one");
        program
    }

    fn ask(&mut self, order: &str) -> String {
        writeln!(self.orders, "{order}").unwrap();
        let is_ready = poll(&mut [PollFd::new(self.answers.get_ref().as_fd(), PollFlags::POLLIN)], 30_000_u16);
        assert_eq!(is_ready, Ok(1), "no answer to {order}");
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        answer.trim_end().to_owned()
    }

    fn run(&mut self, order: &str) {
        assert_eq!(self.ask(order), order);
    }

    fn assert_stays(&self, bed: &Bed, words: &str) {
        bed.must_stay(self.child.pid(), "node2", words);
    }
}

fn has_rings() -> bool {
    let is_enabled = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").is_ok_and(|value| value.trim() == "0");
    if !is_enabled {
        println!("skipped: needs io_uring");
    }
    is_enabled
}

/// Moves a process, whose rings must not keep it from being rebuilt at home.
fn move_to(bed: &Bed, pid: i32, node: &str) {
    let has_yama = std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").is_ok_and(|scope| scope.trim() != "0");
    let refusal = bed.must_move(pid, node).not_rebuilt;
    assert_eq!(refusal.filter(|why| !has_yama && !why.contains("max_freeze_ms")), None);
}

#[test]
fn lab_idle_rings_are_rebuilt_at_home() {
    let Some(bed) = has_rings().then(|| Bed::borrow("ringhome")).flatten() else { return };
    let mut program = Program::with_rings(&bed);
    for node in ["node2", "node1", "node2", "node1"] {
        program.run("begin");
        move_to(&bed, program.child.pid(), node);
        ["end", "many"].into_iter().for_each(|order| program.run(order));
    }
}

#[test]
fn lab_idle_rings_move_and_other_operations_run_at_home() {
    // Only a guest can leave with a worker thread.
    let Some(bed) = has_rings().then(|| Bed::boot_with("rings", 3, false, &["moving.rebuild=false"])).flatten() else { return };
    let mut program = Program::with_rings(&bed);
    let pid = program.child.pid();
    for node in ["node2", "node3", "node1", "node2"] {
        // One result is unread, and one entry is not submitted.
        program.run("begin");
        bed.must_move(pid, node);
        ["end", "many"].into_iter().for_each(|order| program.run(order));
        assert_eq!(bed.place_of(pid), node);
        match node {
            "node1" => program.run("worker"),
            "node3" => program.run("fork"),
            _ => {}
        }
    }
    program.run("open");
    eventually("it is at home", || if bed.place_of(pid) == "node1" && !bed.is_moving(pid) { Ok(()) } else { Err(bed.place_of(pid)) });
    program.assert_stays(&bed, "io_uring");
    program.run("many");
}

#[test]
fn lab_rings_in_use_stay() {
    let Some(bed) = has_rings().then(|| Bed::borrow("busy-rings")).flatten() else { return };
    let (mut native, mut returned) = (Program::with_rings(&bed), Program::with_rings(&bed));
    for node in ["node2", "node1"] {
        bed.must_move(returned.child.pid(), node);
    }
    let mut with_worker = Program::with_rings(&bed);
    with_worker.run("worker");
    with_worker.assert_stays(&bed, "worker thread");
    for program in [&mut native, &mut returned] {
        for (order, words) in [("register", "registered"), ("unregister", ""), ("poll", "in flight"), ("wake", "libuv")] {
            program.run(order);
            if !words.is_empty() {
                program.assert_stays(&bed, words);
            }
        }
        program.run("one");
    }
}

/// For each line: starts a child and reads its output, which changes the descriptors that the event loop watches.
const NODE: &str = r#"
let sum = 0;
require("readline").createInterface({ input: process.stdin }).on("line", (line) => {
    require("child_process").execFile("/bin/echo", [line], (_, text) => console.log(sum += Number(text)));
});
"#;

#[test]
fn lab_node_js_moves_with_its_rings() {
    let node = std::env::var_os("MOSIX_TOOLS").map(|tools| PathBuf::from(tools).join("jobs/conda/bin/node")).filter(|node| node.exists());
    let Some(node) = node else { return println!("skipped: needs the Node.js of `cargo xtask setup --jobs`") };
    let Some(bed) = has_rings().then(|| Bed::borrow("node")).flatten() else { return };
    let mut program = Program::start(&bed, vec![node.into(), "-e".into(), NODE.into()]);
    assert_eq!(program.ask("1"), "1");
    for (node, sum) in [("node2", "11"), ("node3", "21"), ("node1", "31"), ("node2", "41")] {
        move_to(&bed, program.child.pid(), node);
        assert_eq!((program.ask("10"), bed.place_of(program.child.pid())), (sum.into(), node.into()));
    }
}
