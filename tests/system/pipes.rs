//! Input and output by pipes whose other ends stay at home, through moves.

use std::fs;
use std::io::{PipeReader, PipeWriter, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use mosix_lab::Child;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::bed::{self, Bed};
use crate::sockets::{file_of, perl};

struct Piped {
    child: Child,
    stdin: PipeWriter,
    stdout: PipeReader,
    stderr: PipeReader,
}

fn start(bed: &Bed, argv: &[&str]) -> Piped {
    let (theirs_in, stdin) = std::io::pipe().unwrap();
    let (stdout, theirs_out) = std::io::pipe().unwrap();
    let (stderr, theirs_err) = std::io::pipe().unwrap();
    let child =
        bed.start(bed.program("piped", argv.iter().map(Into::into).collect()).stdin(theirs_in).stdout(theirs_out).stderr(theirs_err));
    Piped { child, stdin, stdout, stderr }
}

fn collect(mut from: PipeReader) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut text = String::new();
        from.read_to_string(&mut text).unwrap();
        text
    })
}

/// Feeds lines while the process goes around, then the end of file; all must come back.
fn feed_through_moves(name: &str, argv: &[&str], complaint: &str, code: i32) {
    let Some(bed) = Bed::borrow(name) else { return };
    let Piped { mut child, mut stdin, stdout, stderr } = start(&bed, argv);
    let (stdout, stderr) = (collect(stdout), collect(stderr));
    let moves_done = AtomicBool::new(false);
    let pid = child.pid();
    let fed = thread::scope(|scope| {
        let feeder = scope.spawn(|| {
            let mut fed = String::new();
            // Before, during and after the moves.
            while !moves_done.load(Ordering::Relaxed) || fed.lines().count() < 60 {
                let line = format!("l{}\n", fed.lines().count());
                stdin.write_all(line.as_bytes()).unwrap();
                fed += &line;
                thread::sleep(Duration::from_millis(10));
            }
            drop(stdin);
            fed
        });
        let moves: Vec<_> = ["node2", "node3", "home", "node2"].iter().map(|target| bed.migrate(pid, target)).collect();
        moves_done.store(true, Ordering::Relaxed);
        let fed = feeder.join().unwrap();
        moves.into_iter().for_each(|moved| assert!(moved.is_ok(), "{moved:?}"));
        fed
    });
    assert_eq!(bed::status(&mut child).code(), Some(code));
    assert_eq!(stdout.join().unwrap(), fed);
    assert_eq!(stderr.join().unwrap(), complaint);
    bed.assert_nothing_left();
}

#[test]
fn lab_every_line_comes_back_from_cat() {
    feed_through_moves("cat", &["cat"], "", 0);
}

#[test]
fn lab_every_line_comes_back_from_a_loop_that_reads() {
    let script = r#"while read -r line; do echo "$line"; done; echo over >&2; exit 5"#;
    feed_through_moves("loop", &["sh", "-c", script], "over\n", 5);
}

/// Reads a program's numbers 1, 2, ... LAST, with a pause after each piece, while the program is moved again and again; gives the number of moves.
fn read_through_moves(name: &str, argv: &[&str], pause: Duration, last: u32) -> Option<u32> {
    let bed = Bed::borrow(name)?;
    bed.throttle();
    let Piped { mut child, mut stdout, .. } = start(&bed, argv);
    let pid = child.pid();
    let over = AtomicBool::new(false);
    let (text, moves) = thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let mut moves = 0;
            for target in ["node2", "node3", "home"].iter().cycle() {
                if over.load(Ordering::Relaxed) {
                    break;
                }
                // It may stay: a hop waits for a reader that is behind.
                moves += u32::from(bed.migrate(pid, target).is_ok());
                thread::sleep(Duration::from_millis(200));
            }
            moves
        });
        let mut text = Vec::new();
        let mut buffer = vec![0; 32 << 10];
        loop {
            match stdout.read(&mut buffer).unwrap() {
                0 => break,
                count => text.extend_from_slice(&buffer[..count]),
            }
            thread::sleep(pause);
        }
        over.store(true, Ordering::Relaxed);
        (text, mover.join().unwrap())
    });
    let expected: String = (1..=last).map(|number| format!("{number}\n")).collect();
    println!("{} bytes, {moves} moves", text.len());
    assert_eq!(text.len(), expected.len());
    assert!(text == expected.as_bytes(), "same length, other bytes");
    assert!(bed::status(&mut child).success());
    bed.assert_nothing_left();
    Some(moves)
}

#[test]
fn lab_a_flood_of_output_is_complete_for_a_slow_reader() {
    const LAST: u32 = 600_000;
    if let Some(moves) = read_through_moves("flood", &["seq", "1", &LAST.to_string()], Duration::from_millis(10), LAST) {
        assert!(moves > 0, "it never moved");
    }
}

#[test]
fn lab_output_is_complete_while_its_writer_hops_around() {
    const SCRIPT: &str = "BEGIN { for (k = 1; k <= n; k++) { for (j = 0; j < 20; j++) s += j; print k } }";
    let run = |last: u32| {
        read_through_moves(&format!("writer{last}"), &["awk", "-v", &format!("n={last}"), SCRIPT], Duration::from_millis(1), last)
    };
    // On a busy machine the writer can end before its second move.
    assert!([400_000, 4_000_000].into_iter().any(|last| run(last).is_none_or(|moves| moves > 1)), "it never went from node to node");
}

#[test]
fn lab_the_end_of_input_is_still_there_on_the_next_node() {
    let Some(bed) = Bed::borrow("end") else { return };
    bed.throttle();
    let (saw, go) = (bed.file("saw"), bed.file("go"));
    let script = "while read -r line; do :; done; : >\"$1\"; until [ -e \"$2\" ]; do sleep 0.01; done; read -r line; exit $?";
    let (stdin, feeder) = std::io::pipe().unwrap();
    let mut child = bed.start(bed.script("end", script, &[&saw, &go]).stdin(stdin));
    bed.must_move(child.pid(), "node2");
    drop(feeder);
    bed::eventually("it has read all", || if saw.exists() { Ok(()) } else { Err("it has not".into()) });
    bed.must_move(child.pid(), "node3");
    std::fs::write(&go, "").unwrap();
    assert_eq!(bed::status(&mut child).code(), Some(1), "nothing more to read");
    bed.assert_nothing_left();
}

#[test]
fn lab_input_that_has_ended_and_was_not_read_moves_along() {
    let Some(bed) = Bed::borrow("rest") else { return };
    bed.throttle();
    let (file, text) = (bed.file("rest"), "what nobody has read yet\n".repeat(1000));
    let (reader, mut writer) = std::io::pipe().unwrap();
    let script = r#"while [ ! -e "$1.stop" ]; do :; done; exec cat >"$1""#;
    let mut child = bed.start(bed.script("rest", script, &[&file]).stdin(reader));
    writer.write_all(text.as_bytes()).unwrap();
    drop(writer);
    for target in ["node2", "node3", "node1", "node2"] {
        bed.must_move(child.pid(), target);
        // For home's last word on it to come there.
        std::thread::sleep(Duration::from_millis(200));
    }
    fs::write(file.with_extension("stop"), "").unwrap();
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&file).unwrap(), text);
}

/// Its parent waits for it before it reads, as it may: what fills the pipe is written by another one, which lives on.
#[test]
fn lab_an_end_is_told_although_others_fill_the_pipe() {
    const SCRIPT: &str = r#"
use strict;
my ($dir) = @ARGV;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
pipe(my $read, my $write) or die;
my $child = fork() // die;
if (!$child) {
    close $read;
    select(undef, undef, undef, 0.005) until -e "$dir/go";
    my $other = fork() // die;
    if (!$other) { syswrite($write, 'x' x 1000) while 1 }
    vec(my $full = '', fileno($write), 1) = 1;
    1 while select(undef, my $room = $full, undef, 0.3);
    exit 7;
}
close $write;
$say->('child', $child);
waitpid($child, 0);
$say->('said', $? >> 8);
close $read;
"#;
    let Some(bed) = Bed::borrow("fillers") else { return };
    let dir = bed.file("fillers");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("fillers", perl(SCRIPT, &dir)));
    let child: i32 = file_of(&dir, "child").parse().unwrap();
    bed.must_move(child, "node2");
    fs::write(dir.join("go"), "").unwrap();
    assert_eq!(file_of(&dir, "said"), "7");
    assert!(bed::status(&mut parent).success());
    // The other one learns that nobody reads any more.
    bed::eventually("it has ended", || if bed.bodies("fillers").is_empty() { Ok(()) } else { Err("not yet".into()) });
    bed.assert_nothing_left();
}

/// Its parent waits for it before it reads, as it may if a pipe takes all.
#[test]
fn lab_what_fits_into_a_pipe_at_home_does_so_from_away() {
    const SCRIPT: &str = r#"
use strict;
my ($dir) = @ARGV;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
pipe(my $read, my $write) or die;
my $child = fork() // die;
if (!$child) {
    close $read;
    select(undef, undef, undef, 0.005) until -e "$dir/go";
    my $text = join('', map { 'x' x 2100 . "\n" } 1 .. 31);
    syswrite($write, $text) == length $text or die;
    exit 7;
}
close $write;
$say->('child', $child);
waitpid($child, 0);
my $status = $? >> 8;
local $/;
$say->('said', $status . ' ' . length <$read>);
"#;
    let Some(bed) = Bed::borrow("justso") else { return };
    let dir = bed.file("justso");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("justso", perl(SCRIPT, &dir)));
    let child: i32 = file_of(&dir, "child").parse().unwrap();
    bed.must_move(child, "node2");
    fs::write(dir.join("go"), "").unwrap();
    assert_eq!(file_of(&dir, "said"), "7 65131");
    assert!(bed::status(&mut parent).success());
    bed.assert_nothing_left();
}

#[test]
fn lab_who_ends_while_a_hop_begins_keeps_its_status_and_its_unread_output() {
    // More than the pipe takes, so that home holds the rest.
    const BYTES: usize = 200_000;
    let Some(bed) = Bed::boot("last", 3, false) else { return };
    bed.throttle();
    let (go, (stdout, writer)) = (bed.file("go"), std::io::pipe().unwrap());
    let script = format!(r#"until [ -e "$1" ]; do :; done; printf %{BYTES}s ""; exit 7"#);
    let mut child = bed.start(bed.script("last", &script, &[&go]).stdout(writer));
    let pid = child.pid();
    bed.must_move(pid, "node2");
    // Without its daemon the target cannot accept the offer yet.
    let target = Pid::from_raw(bed.daemon(2));
    kill(target, Signal::SIGSTOP).unwrap();
    thread::scope(|scope| {
        let hop = scope.spawn(|| bed.migrate(pid, "node3"));
        bed::eventually("the hop has begun", || if bed.is_moving(pid) { Ok(()) } else { Err("it has not".into()) });
        fs::write(&go, "").unwrap();
        bed::eventually("it has ended", || if bed.bodies("last").is_empty() { Ok(()) } else { Err("it runs".into()) });
        kill(target, Signal::SIGCONT).unwrap();
        hop.join().unwrap().unwrap_err();
    });
    assert_eq!(collect(stdout).join().unwrap().len(), BYTES);
    assert_eq!(bed::status(&mut child).code(), Some(7));
    bed.assert_nothing_left();
}

/// The kernel never interleaves writes of up to `PIPE_BUF` bytes, whatever they contain.
#[test]
fn lab_records_of_several_writers_are_never_split() {
    const RECORDS: usize = 20_000;
    const WRITER: &str = r#"my $record = "\n\0\0\0\0" x 20; <STDIN>; syswrite STDOUT, $record for 1 .. $ARGV[0]"#;
    let Some(bed) = Bed::borrow("records") else { return };
    let ((stdin, start), (mut reader, mut writer)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let argv = ["perl", "-e", WRITER, &RECORDS.to_string()].map(Into::into).to_vec();
    let mut child = bed.start(bed.program("records", argv).stdin(stdin).stdout(writer.try_clone().unwrap()));
    bed.must_move(child.pid(), "node2");
    let (theirs, ours) = (b"\n\0\0\0\0".repeat(20), [b'x'; 100]);
    let counter = thread::spawn(move || {
        let mut record = [0; 100];
        let records = std::iter::from_fn(|| reader.read_exact(&mut record).is_ok().then_some(record));
        records.filter(|record| *record != ours).map(|record| record[..] == theirs).collect::<Vec<bool>>()
    });
    drop(start);
    let status = bed::eventually("the writer exits", || {
        (0..RECORDS).for_each(|_| writer.write_all(&ours).unwrap());
        child.try_wait().unwrap().ok_or_else(|| "it runs".into())
    });
    drop(writer);
    assert!(status.success());
    let are_whole = counter.join().unwrap();
    assert_eq!((are_whole.len(), are_whole.iter().position(|is_whole| !is_whole)), (RECORDS, None));
}
