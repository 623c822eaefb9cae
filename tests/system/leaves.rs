//! Leaves of trees: children that move alone while their parents stay, in the programs that people start children with.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mosix_lab::Child;

use crate::bed::{Bed, eventually};
use crate::processes;

/// Between two looks for processes to move.
const PAUSE: Duration = Duration::from_millis(20);
/// A program of this test that takes longer is stuck.
const PATIENCE: Duration = Duration::from_secs(240);

/// What became of the attempts to move whatever could be found.
#[derive(Debug, Default)]
struct Tally {
    moves: usize,
    /// Reasons, without their numbers, and how often each was given.
    stays: BTreeMap<String, usize>,
}

impl Tally {
    fn count(&mut self, result: Result<mosix_api::control::Moved, String>) {
        match result {
            Ok(_) => self.moves += 1,
            Err(why) => *self.stays.entry(without_numbers(&why)).or_default() += 1,
        }
    }
}

fn without_numbers(text: &str) -> String {
    let mut short = String::new();
    for c in text.chars() {
        if !c.is_ascii_digit() {
            short.push(c);
        } else if !short.ends_with('#') {
            short.push('#');
        }
    }
    short
}

/// Name of the file that [`move_all`] creates after its first move.
const MOVED: &str = "first-move";

/// Moves every process with the mark that can be moved, from wherever it is to the next node, until `child` has ended.
fn move_all(bed: &Bed, mark: &str, child: &mut Child) -> (std::process::ExitStatus, Tally) {
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let mut tally = Tally::default();
            let mut turn = 0;
            while !over.load(Ordering::Relaxed) {
                for pid in bed.bodies(mark) {
                    let Some(number) = processes::innermost(pid) else { continue };
                    turn += 1;
                    tally.count(bed.migrate(number, ["node2", "node3", "home"][turn % 3]));
                    if tally.moves > 0 {
                        fs::write(bed.file(MOVED), "").unwrap();
                    }
                }
                thread::sleep(PAUSE);
            }
            tally
        });
        let deadline = Instant::now() + PATIENCE;
        let status = loop {
            match child.wait_for(Some(Duration::from_secs(5))).unwrap() {
                Some(status) => break Some(status),
                None if Instant::now() > deadline => break None,
                None => {}
            }
        };
        over.store(true, Ordering::Relaxed);
        let tally = mover.join().unwrap();
        println!("{} moves", tally.moves);
        for (why, count) in &tally.stays {
            println!("{count:5} x {why}");
        }
        (status.expect("the program did not end"), tally)
    })
}

/// A C project: `count` modules, each with some work for the compiler.
pub(crate) fn c_project(dir: &Path, count: usize) {
    fs::create_dir_all(dir).unwrap();
    let mut makefile = String::from("all: sub\nsub:\n\t+$(MAKE) program\nprogram:");
    (0..count).for_each(|module| makefile += &format!(" m{module}.o"));
    makefile += " main.o\n\tgcc -o $@ $^\n%.o: %.c\n\tgcc -O2 -c -o $@ $<\n";
    fs::write(dir.join("Makefile"), makefile).unwrap();
    let mut main = String::from("#include <stdio.h>\n");
    for module in 0..count {
        let mut text = String::from("#include <stdlib.h>\n#include <string.h>\n");
        for function in 0..60 {
            text += &format!(
                "static int f{function}(int x) {{ char b[64]; int s = {module}; for (int i = 0; i < x; i++) {{ memset(b, i, 64); \
                 s += b[i % 64] * {function} + rand() % (x + 1); switch (s % 7) {{ case 0: s ^= i; break; case 3: s += f(i, s); }} }} return s; }}\n"
            );
        }
        text = text.replacen("static int f0", "static int f(int a, int b) { return a * b % 17; }\nstatic int f0", 1);
        text += &format!("int m{module}(void) {{ int s = 0;");
        (0..60).for_each(|function| text += &format!(" s += f{function}({function});"));
        text += " return s; }\n";
        fs::write(dir.join(format!("m{module}.c")), text).unwrap();
        main += &format!("int m{module}(void);\n");
    }
    main += "int main(void) { int s = 0;";
    (0..count).for_each(|module| main += &format!(" s += m{module}();"));
    main += " printf(\"%d\\n\", s); return 0; }\n";
    fs::write(dir.join("main.c"), main).unwrap();
}

#[test]
fn lab_make_compiles_the_same_objects_while_its_compilers_move() {
    if !Path::new("/usr/bin/make").exists() || !Path::new("/usr/bin/gcc").exists() {
        return println!("skipped: no make or no gcc");
    }
    const MODULES: usize = 10;
    let Some(bed) = Bed::borrow("make") else { return };
    bed.throttle();
    let (moved, local) = (bed.file("moved"), bed.file("local"));
    [&moved, &local].iter().for_each(|dir| c_project(dir, MODULES));
    let status = Command::new("make").arg("-j2").arg("-s").current_dir(&local).status().unwrap();
    assert!(status.success());
    let mut child = bed.start(bed.script("make", "cd \"$1\" && exec env -u MAKEFLAGS make -j8 >log 2>&1", &[&moved]));
    let (status, tally) = move_all(&bed, "make", &mut child);
    let log = fs::read_to_string(moved.join("log")).unwrap();
    assert!(status.success(), "{log}");
    assert!(tally.moves > 0, "nothing moved");
    assert_eq!(log.lines().filter(|line| line.starts_with("gcc -O2")).count(), MODULES + 1, "each command is in the log once: {log}");
    for module in 0..MODULES {
        let object = format!("m{module}.o");
        assert!(
            fs::read(moved.join(&object)).unwrap() == fs::read(local.join(&object)).unwrap(),
            "{object} differs from that of a local build"
        );
    }
    bed.assert_nothing_left();
}

/// The lines of a file that many wrote; each must be there once.
fn sorted_lines(file: &Path) -> Vec<String> {
    let mut lines: Vec<String> = fs::read_to_string(file).unwrap().lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

fn sorted(mut lines: Vec<String>) -> Vec<String> {
    lines.sort();
    lines
}

#[test]
fn lab_two_hundred_children_write_to_one_file() {
    let Some(bed) = Bed::borrow("many") else { return };
    bed.throttle();
    // The shells share the offset of their output; each of its lines comes by a write of its own. The statuses are checked by their parent.
    let script = "i=0; bad=0; while [ $i -lt 200 ]; do
          (j=0; while [ $j -lt 2000 ]; do j=$((j+1)); done; echo begin $i; sleep 0.2; echo end $i; exit $((i % 100))) & pids=\"$pids $!:$((i % 100))\"
          i=$((i+1))
          if [ $((i % 10)) -eq 0 ]; then for p in $pids; do wait ${p%:*}; s=$?; [ $s -eq ${p#*:} ] || { bad=$((bad+1)); echo $p ended with $s >>\"$1.bad\"; }; done; pids=; fi
        done >$2\"$1\"; exit $bad";
    for (name, redirection) in [("cut", ""), ("append", ">")] {
        let file = bed.file(name);
        let mut child = bed.start(bed.script(name, &script.replace("$2", redirection), &[&file]));
        let (status, tally) = move_all(&bed, name, &mut child);
        let bad = fs::read_to_string(file.with_extension("bad")).unwrap_or_default();
        assert_eq!(status.code(), Some(0), "so many of the children ended in another way: {bad}{tally:?}");
        assert!(tally.moves > 0, "nothing moved");
        let wanted = (0..200).flat_map(|i| [format!("begin {i}"), format!("end {i}")]).collect();
        assert_eq!(sorted_lines(&file), sorted(wanted));
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_children_of_xargs_share_its_output() {
    let Some(bed) = Bed::borrow("xargs") else { return };
    bed.throttle();
    let file = bed.file("out");
    // A tree that starts programs all the time may never be caught, so the second half waits for a move.
    let script = r#"{ seq 20; until [ -e "$2" ]; do sleep 1; done; seq 21 40; } |
        xargs -P4 -n1 sh -c 'for i in 1 2 3; do echo $1 $i; sleep 0.1; done' x >"$1""#;
    let mut child = bed.start(bed.script("xargs", script, &[&file, &bed.file(MOVED)]));
    let (status, tally) = move_all(&bed, "xargs", &mut child);
    assert!(status.success());
    assert!(tally.moves > 0, "nothing moved");
    let wanted = (1..=40).flat_map(|n| [1, 2, 3].map(|i| format!("{n} {i}"))).collect();
    assert_eq!(sorted_lines(&file), sorted(wanted));
    bed.assert_nothing_left();
}

#[test]
fn lab_background_jobs_of_a_script_move_and_end_as_at_home() {
    let shell = if Path::new("/bin/bash").exists() { "bash" } else { "sh" };
    let Some(bed) = Bed::borrow("jobs") else { return };
    bed.throttle();
    let (script, file) = (bed.file("script"), bed.file("out"));
    let job =
        "job() { i=0; while [ $i -lt 20 ]; do i=$((i+1)); j=0; while [ $j -lt 1500 ]; do j=$((j+1)); done; echo $1 $i; done; exit $1; }";
    fs::write(
        &script,
        format!("{job}\nfor n in 1 2 3 4 5; do job $n & p=\"$p $!\"; done\nfor q in $p; do wait $q; echo status $?; done\n"),
    )
    .unwrap();
    let argv =
        ["sh".into(), "-c".into(), format!("exec {shell} \"$1\" >\"$2\" 2>&1").into(), "sh".into(), script.into(), file.clone().into()];
    let mut child = bed.start(bed.program("jobs", argv.into()));
    let (status, tally) = move_all(&bed, "jobs", &mut child);
    assert!(status.success());
    assert!(tally.moves > 0, "nothing moved");
    let jobs = (1..=5).flat_map(|n| (1..=20).map(move |i| format!("{n} {i}")));
    assert_eq!(sorted_lines(&file), sorted(jobs.chain((1..=5).map(|n| format!("status {n}"))).collect()));
    bed.assert_nothing_left();
}

#[test]
fn lab_what_a_guest_closes_is_closed_at_home() {
    let Some(bed) = Bed::borrow("close") else { return };
    bed.throttle();
    let (stdin, mut keys) = std::io::pipe().unwrap();
    let (mut out, stdout) = std::io::pipe().unwrap();
    let go = bed.file("go");
    let script = "until [ -e \"$1\" ]; do :; done; exec <&- >&-; while :; do :; done";
    let child = bed.start(bed.script("close", script, &[&go]).stdin(stdin).stdout(stdout));
    bed.must_move(child.pid(), "node2");
    bed.must_move(child.pid(), "node3");
    fs::write(&go, "").unwrap();
    // Both would wait for the end of the process, which does not come.
    assert_eq!(out.read_to_string(&mut String::new()).unwrap(), 0, "the end of its output");
    eventually("nobody reads its input any more", || match keys.write(b"x") {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        other => Err(format!("a write gave {other:?}")),
    });
    crate::trees::assert_all_on(&bed, "close", "node3", 1);
    bed.must_move(child.pid(), "node2");
    bed.signal(child.pid(), "KILL");
    bed.assert_nothing_left();
}

/// Much is on its way to it then.
#[test]
fn lab_a_writer_at_home_learns_that_a_guest_reads_no_more() {
    let Some(bed) = Bed::borrow("enough") else { return };
    let (stdin, mut much) = std::io::pipe().unwrap();
    let go = bed.file("go");
    let script = "head -c 100000 >/dev/null; until [ -e \"$1\" ]; do sleep 0.01; done; exec <&-; while :; do sleep 0.1; done";
    let child = bed.start(bed.script("enough", script, &[&go]).stdin(stdin));
    bed.must_move(child.pid(), "node2");
    let writer = std::thread::spawn(move || {
        loop {
            if let Err(error) = much.write_all(&b"a line of some length\n".repeat(1000)) {
                return error.kind();
            }
        }
    });
    std::thread::sleep(std::time::Duration::from_millis(500));
    fs::write(&go, "").unwrap();
    eventually("the writer is told", || if writer.is_finished() { Ok(()) } else { Err("it waits".into()) });
    assert_eq!(writer.join().unwrap(), std::io::ErrorKind::BrokenPipe);
    bed.signal(child.pid(), "KILL");
    bed.assert_nothing_left();
}
