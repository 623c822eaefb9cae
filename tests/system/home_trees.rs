//! Folders of home that no other node has.

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use mosix_lab::Exec;

use crate::bed::{self, Bed, eventually};

/// A shell that itself lies in the folder, with children, an input that it goes on reading, a log, and a file that it replaces again and again.
const JOB: &str = r#"cd /srv/job || exit 1
exec 3<input >>log
i=0
while [ ! -e "$1" ]; do
    i=$((i+1))
    read -r line <&3 || { exec 3<input; read -r line <&3; }
    echo "$i $line"
    echo "$i" >state.new && mv state.new state || exit 2
    [ $((i % 20)) != 0 ] || [ "$(cat state | wc -l)" = 1 ] || exit 3
    [ ! -e ask ] || { cp answer seen.new && rm ask && mv seen.new seen; }
done
echo "$i" >last"#;

/// Changes a file through a mapping, and reads what it wrote by a description of its own.
const MAPPER: &str = r#"
import mmap, os, sys
os.chdir("/srv/job")
with open("mapped", "wb") as new: new.write(bytes(8192))
file = open("mapped", "r+b", buffering=0)
map, round = mmap.mmap(file.fileno(), 8192), 0
scratch = open("scratch", "w+"); os.unlink("scratch")
while not os.path.exists(sys.argv[1]):
    round = (round + 1) % 256
    map[0] = map[8191] = round
    scratch.seek(0); scratch.write(str(round).zfill(9)); scratch.flush(); scratch.seek(0)
    assert int(scratch.read()) == round and file.read(1) in (b"", bytes([map[file.tell() - 1]]))
    if file.tell() == 8192: file.seek(0)
map.flush()
with open("mapped.last", "w") as last: last.write(str(round))
"#;

pub(crate) fn run(bed: &Bed, node: usize, command: &str) {
    let (status, said) = bed.node(node).output(Exec::new(["sh", "-c", command]).throttled(false)).unwrap();
    assert!(status.success(), "{command}: {said}");
}

/// Gives each node a `/srv` of its own; returns that of the first one.
pub(crate) fn separate(bed: &Bed) -> PathBuf {
    let home = bed.file("srv");
    fs::create_dir_all(home.join("job")).unwrap();
    run(bed, 0, &format!("mount --bind '{}' /srv", home.display()));
    (1..3).for_each(|node| run(bed, node, "mount -t tmpfs tmpfs /srv"));
    home.join("job")
}

fn lines(file: &Path) -> Vec<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

#[test]
fn lab_a_process_finds_its_files_on_nodes_that_have_none_of_them() {
    let Some(bed) = Bed::borrow("homes") else { return };
    bed.throttle();
    let job = separate(&bed);
    let input: Vec<String> = (0..500).map(|number| format!("line {number}")).collect();
    fs::write(job.join("input"), input.join("\n") + "\n").unwrap();
    fs::copy("/bin/sh", job.join("shell")).unwrap();
    fs::write(job.join("script"), JOB).unwrap();
    let stop = bed.file("stop");
    let shell = ["/srv/job/shell", "/srv/job/script"].map(Into::into).into_iter().chain([stop.clone().into()]);
    let mut shell = bed.start(bed.program("homes", shell.collect()));
    let python = ["python3", "-c", MAPPER].map(Into::into).into_iter().chain([stop.clone().into()]);
    let mut python = Path::new("/usr/bin/python3").exists().then(|| bed.start(bed.program("mapper", python.collect())));
    let goes_on = || {
        let before = lines(&job.join("log")).len();
        // Each step has its own patience, because the test is not about speed.
        for goal in (before..=before + 50).step_by(10) {
            eventually("it writes on at home", || if lines(&job.join("log")).len() > goal { Ok(()) } else { Err(format!("{goal}")) });
        }
    };
    goes_on();
    for (round, target) in ["node2", "node3", "home", "node3"].into_iter().enumerate() {
        bed.must_move(shell.pid(), target);
        python.iter().for_each(|python| drop(bed.must_move(python.pid(), target)));
        goes_on();
        // It reads what home has just renamed, and not what was there before.
        let answer = format!("answer {round}");
        fs::write(job.join("fresh"), &answer).unwrap();
        fs::rename(job.join("fresh"), job.join("answer")).unwrap();
        fs::write(job.join("ask"), "").unwrap();
        eventually("it has read the answer", || {
            let seen = fs::read_to_string(job.join("seen")).unwrap_or_default();
            if seen == answer { Ok(()) } else { Err(format!("{seen:?}")) }
        });
        fs::remove_file(job.join("seen")).unwrap();
    }
    // The shell may just have a child, which is on no node while it exits.
    eventually("it runs on node3", || {
        let places = bed.places("homes");
        if !places.is_empty() && places.iter().all(|place| place == "node3") { Ok(()) } else { Err(format!("{places:?}")) }
    });
    fs::write(&stop, "").unwrap();
    assert!(bed::status(&mut shell).success());
    assert!(python.as_mut().is_none_or(|python| bed::status(python).success()));
    let log = lines(&job.join("log"));
    let wanted: Vec<String> = (1..=log.len()).map(|number| format!("{number} {}", input[(number - 1) % input.len()])).collect();
    assert!(log == wanted, "lines are missing, or there twice");
    assert_eq!(lines(&job.join("last")), [log.len().to_string()]);
    if python.is_some() {
        let last: u8 = fs::read_to_string(job.join("mapped.last")).unwrap().parse().unwrap();
        let mapped = fs::read(job.join("mapped")).unwrap();
        assert_eq!((mapped.len(), mapped[0], mapped[8191]), (8192, last, last));
    }
    // Nothing was written where it ran.
    (1..3).for_each(|node| run(&bed, node, "test -z \"$(ls -A /srv)\""));
    bed.assert_nothing_left();
}

/// Writes what it is told to a new file, which stays open, and to a program, which it closes. Then it says so.
const TELLER: &str = r##"
import os, sys
files = []
while word := os.read(0, 8):
    name = "/srv/job/" + word.decode()
    if len(files) == 50: files.clear()
    files.append(open(name, "wb", buffering=0))
    files[-1].write(word)
    program = os.open(name + ".sh", os.O_CREAT | os.O_WRONLY, 0o755)
    os.write(program, b"#!/bin/sh\nexit 7\n")
    os.close(program)
    os.write(1, word)
"##;

#[test]
fn lab_whoever_hears_of_a_process_finds_what_it_has_written() {
    if !Path::new("/usr/bin/python3").exists() {
        return println!("skipped: no python3");
    }
    let Some(bed) = Bed::borrow("teller") else { return };
    let job = separate(&bed);
    let (input, mut words) = std::io::pipe().unwrap();
    let (mut answers, theirs) = std::io::pipe().unwrap();
    let argv = ["python3", "-c", TELLER].map(Into::into).into_iter().collect();
    let mut child = bed.start(bed.program("teller", argv).stdin(input).stdout(theirs));
    // A program that is still starting may be refused.
    words.write_all(b"starting").unwrap();
    answers.read_exact(&mut [0; 8]).unwrap();
    for (target, first) in [("node2", 0), ("node3", 1000)] {
        bed.must_move(child.pid(), target);
        for number in first..first + 200 {
            let (word, mut answer) = (format!("{number:08}"), [0; 8]);
            words.write_all(word.as_bytes()).unwrap();
            answers.read_exact(&mut answer).unwrap();
            assert_eq!(fs::read_to_string(job.join(&word)).unwrap(), word, "on {target}");
            let status = Command::new(job.join(word + ".sh")).status().unwrap();
            assert_eq!(status.code(), Some(7));
        }
    }
    drop(words);
    assert!(bed::status(&mut child).success());
    bed.assert_nothing_left();
}

/// Writes each line of its input to a file without a name, which it makes at the first one, and names the file in the end.
const PUBLISHER: &str = r#"
import os, sys
unnamed = None
for line in sys.stdin.buffer.raw:
    unnamed = unnamed or os.open("/srv/job", os.O_TMPFILE | os.O_WRONLY)
    os.write(unnamed, line)
    os.write(1, b".")
os.link(f"/proc/self/fd/{unnamed}", "result", dst_dir_fd=os.open("/srv/job", os.O_RDONLY))
"#;

#[test]
fn lab_a_file_without_a_name_in_a_folder_of_home_gets_one_after_moves() {
    let Some(bed) = Bed::borrow("unnamed") else { return };
    let job = separate(&bed);
    let ((stdin, mut orders), (mut answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let argv = ["/usr/bin/python3", "-c", PUBLISHER].map(Into::into).into();
    let mut child = bed.start(bed.program("unnamed", argv).stdin(stdin).stdout(stdout));
    let places = ["node2", "node3", "home", "node2", "node3"];
    for target in places {
        bed.must_move(child.pid(), target);
        writeln!(orders, "{target}").unwrap();
        answers.read_exact(&mut [0]).unwrap();
    }
    drop(orders);
    assert!(bed::status(&mut child).success());
    assert_eq!(lines(&job.join("result")), places);
    bed.assert_nothing_left();
}
