//! What was started away goes on from there by itself, and its parent stays.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::bed::{self, Bed, eventually};
use crate::forks::Shell;
use crate::processes;
use crate::sockets::{file_of, perl};

/// A job that counts into a file until it is told to stop, and ends with 3.
fn job(dir: &Path) -> String {
    let dir = dir.display();
    format!("(i=0; while [ ! -e {dir}/stop ]; do i=$((i+1)); echo $i >>{dir}/numbers; done; exit 3) &")
}

fn numbers(dir: &Path) -> Vec<u64> {
    let text = fs::read_to_string(dir.join("numbers")).unwrap_or_default();
    text.lines().map(|line| line.parse().unwrap()).collect()
}

fn assert_it_counts(dir: &Path) {
    let before = numbers(dir).len();
    eventually("it counts on", || if numbers(dir).len() > before + 100 { Ok(()) } else { Err("it does not".into()) });
    let all = numbers(dir);
    assert!(all.iter().copied().eq(1..=all.len() as u64), "a number is missing or came twice");
}

#[test]
fn lab_a_job_started_away_goes_on_by_itself() {
    let Some(bed) = Bed::boot_with("part", 3, false, &[crate::bed::NO_REBUILD]) else { return };
    bed.throttle();
    let dir = bed.file("part");
    fs::create_dir(&dir).unwrap();
    let mut shell = Shell::start(&bed, "part", "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    shell.order(&job(&dir));
    let job = shell.ask_number("echo $!");
    assert_it_counts(&dir);
    bed.must_move(job, "node3");
    assert_eq!((bed.place_of(parent), bed.place_of(job)), ("node2".into(), "node3".into()));
    assert_it_counts(&dir);
    bed.must_move(job, "node1");
    assert_it_counts(&dir);
    for place in ["node3", "node1", "node2"] {
        bed.must_move(parent, place);
        assert_eq!((bed.place_of(parent), bed.place_of(job)), (place.into(), "node1".into()));
    }
    fs::write(dir.join("stop"), "").unwrap();
    assert_eq!(shell.ask("wait $!; echo $?"), "3");
    // Nothing holds the rest any more.
    bed.must_move(parent, "node3");
    shell.finish();
    bed.assert_nothing_left();
}

/// Two of them, one on `node2` with its parent, the other on `node3`.
fn parted(bed: &Bed, mark: &str) -> (Shell, i32, i32) {
    let mut shell = Shell::start(bed, mark, "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    shell.order("perl -le '$SIG{USR1} = sub { exit 9 }; $| = 1; print q(up); sleep 1 while 1' &");
    assert_eq!(shell.hear(), "up");
    let job = shell.ask_number("echo $!");
    bed.must_move(job, "node3");
    (shell, parent, job)
}

#[test]
fn lab_signals_find_a_part_from_both_sides() {
    let Some(bed) = Bed::borrow("partsig") else { return };
    bed.throttle();
    for by_parent in [true, false] {
        let (mut shell, _, job) = parted(&bed, "partsig");
        if by_parent {
            shell.order(&format!("kill -USR1 {job}"))
        } else {
            bed.signal(job, "USR1")
        }
        assert_eq!(shell.ask("wait $!; echo $?"), "9", "by its parent: {by_parent}");
        shell.finish();
    }
    for by_parent in [true, false] {
        let (mut shell, _, job) = parted(&bed, "partkill");
        if by_parent {
            shell.order(&format!("kill -9 {job}"))
        } else {
            bed.signal(job, "KILL")
        }
        assert_eq!(shell.ask("wait $!; echo $?"), "137", "by its parent: {by_parent}");
        shell.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_part_outlives_its_parent() {
    let Some(bed) = Bed::borrow("partorph") else { return };
    bed.throttle();
    let dir = bed.file("partorph");
    fs::create_dir(&dir).unwrap();
    let mut shell = Shell::start(&bed, "partorph", "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    shell.order(&job(&dir));
    let job = shell.ask_number("echo $!");
    // Until the job has made its redirections, it shares the shell's files.
    assert_it_counts(&dir);
    bed.must_move(job, "node3");
    shell.finish();
    assert_it_counts(&dir);
    bed.must_move(job, "node1");
    assert_it_counts(&dir);
    fs::write(dir.join("stop"), "").unwrap();
    eventually("it has ended", || if bed.bodies("partorph").is_empty() { Ok(()) } else { Err("not yet".into()) });
    bed.assert_nothing_left();
}

/// A shell on a node of one CPU starts three that want one each.
#[test]
fn lab_what_a_guest_starts_spreads_by_itself() {
    let Some(bed) = Bed::boot("partbal", 3, true) else { return };
    let dir = bed.file("partbal");
    fs::create_dir(&dir).unwrap();
    let mut shell = Shell::start(&bed, "partbal", "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    let jobs: Vec<i32> = (0..3)
        .map(|number| {
            shell.order(&format!("perl -e 'until (-e q({}/stop)) {{ 1 for 1 .. 200000 }} exit {number}' &", dir.display()));
            shell.ask_number("echo $!")
        })
        .collect();
    eventually("each has a node", || {
        let mut places: Vec<String> = jobs.iter().map(|job| bed.place_of(*job)).collect();
        places.sort();
        if places == ["node1", "node2", "node3"] { Ok(()) } else { Err(format!("they are on {places:?}")) }
    });
    fs::write(dir.join("stop"), "").unwrap();
    for (number, job) in jobs.into_iter().enumerate() {
        assert_eq!(shell.ask(&format!("wait {job}; echo $?")), number.to_string());
    }
    shell.finish();
    bed.assert_nothing_left();
}

/// The part has started others before it goes, and starts more where it is.
#[test]
fn lab_a_part_takes_its_children_along() {
    let Some(bed) = Bed::borrow("parttree") else { return };
    bed.throttle();
    let dir = bed.file("parttree");
    fs::create_dir(&dir).unwrap();
    let mut shell = Shell::start(&bed, "parttree", "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    let path = dir.display();
    let work = format!("(i=0; while [ ! -e {path}/stop ]; do i=$((i+1)); /bin/echo $i >>{path}/numbers; done; exit 4)");
    shell.order(&format!("({work} & wait $!; echo $? >{path}/status.new; mv {path}/status.new {path}/status; exit 5) &"));
    let job = shell.ask_number("echo $!");
    eventually("it counts", || if numbers(&dir).len() > 10 { Ok(()) } else { Err("not yet".into()) });
    for target in ["node3", "node1", "node3"] {
        // Most of the time it is just starting a program.
        bed.must_move(job, target);
        let before = numbers(&dir).len();
        eventually("it counts on", || if numbers(&dir).len() > before + 20 { Ok(()) } else { Err("it does not".into()) });
    }
    fs::write(dir.join("stop"), "").unwrap();
    assert_eq!(shell.ask("wait $!; echo $?"), "5");
    assert_eq!(fs::read_to_string(dir.join("status")).unwrap(), "4\n");
    let all = numbers(&dir);
    assert!(all.iter().copied().eq(1..=all.len() as u64), "a number is missing or came twice");
    shell.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_the_jobs_of_make_spread_from_where_it_is() {
    let Some(bed) = Bed::boot("partmake", 3, true) else { return };
    let dir = bed.file("partmake");
    fs::create_dir(&dir).unwrap();
    let path = dir.display();
    let rule = format!("%.done:\n\t@perl -e 'until (-e q({path}/stop)) {{ 1 for 1 .. 200000 }}'; echo $* >$@\n");
    fs::write(dir.join("Makefile"), format!("all: 1.done 2.done 3.done\n{rule}")).unwrap();
    let mut shell = Shell::start(&bed, "partmake", "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    shell.order(&format!("make -s -j3 -C {path} >{path}/log 2>&1; echo $?"));
    eventually("each node has a job", || {
        let jobs = bed.bodies("partmake").into_iter().filter(|pid| processes::name(*pid).is_some_and(|name| name == "perl"));
        let mut places: Vec<String> = jobs.map(|pid| processes::lab_node(pid, bed.lab_id())).collect();
        places.sort();
        if places == ["node1", "node2", "node3"] { Ok(()) } else { Err(format!("they are on {places:?}")) }
    });
    fs::write(dir.join("stop"), "").unwrap();
    assert_eq!(shell.hear(), "0", "{}", fs::read_to_string(dir.join("log")).unwrap());
    let made = |number: i32| fs::read_to_string(dir.join(format!("{number}.done"))).unwrap();
    assert_eq!([1, 2, 3].map(made), ["1\n", "2\n", "3\n"]);
    shell.finish();
    bed.assert_nothing_left();
}

/// Kills a helper of the move of a part, so many ms after a node has started it.
fn parts_while(bed: &Bed, mark: &str, node: usize, helper: &str, delay_ms: u64) -> &'static str {
    let dir = bed.file(mark);
    fs::create_dir(&dir).unwrap();
    let mut shell = Shell::start(bed, mark, "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    shell.order(&job(&dir));
    let job = shell.ask_number("echo $!");
    assert_it_counts(&dir);
    let result = thread::scope(|scope| {
        let moving = scope.spawn(|| bed.migrate(job, "node3"));
        let started = || processes::descendants(bed.shim(node)).into_iter().rev().find(|(_, name)| name == helper);
        let found = loop {
            match started() {
                None if !moving.is_finished() => thread::sleep(Duration::from_millis(1)),
                found => break found,
            }
        };
        thread::sleep(Duration::from_millis(delay_ms));
        match found {
            Some((pid, _)) if helper == "criu" => processes::kill_dumping(pid),
            Some((pid, _)) => processes::kill(pid, Signal::SIGKILL),
            None => {}
        }
        moving.join().unwrap()
    });
    println!("{mark}: {}", result.as_ref().map_or_else(Clone::clone, |moved| format!("moved in {:.0} ms", moved.total_ms)));
    let is_lost = matches!(&result, Err(why) if !why.contains("runs on"));
    if is_lost {
        assert_eq!(shell.ask("wait $!; echo $?"), "137", "{mark}");
        shell.finish();
        return "lost";
    }
    let place = if result.is_ok() { "node3" } else { "node2" };
    assert_eq!(bed.place_of(job), place);
    // What is killed just after the answer kills what it holds.
    thread::sleep(Duration::from_millis(20));
    let lives = bed.bodies(mark).into_iter().any(|pid| processes::innermost(pid) == Some(job));
    if lives {
        assert_it_counts(&dir);
    }
    fs::write(dir.join("stop"), "").unwrap();
    let status = shell.ask("wait $!; echo $?");
    bed.must_move(parent, "node1");
    shell.finish();
    assert_eq!(status, if lives { "3" } else { "137" }, "{mark}");
    if lives { place } else { "lost" }
}

fn parts_among_killers(name: &str, node: usize, helper: &str, step_ms: u64) {
    let Some(bed) = Bed::boot(name, 3, false) else { return };
    bed.throttle();
    let places: Vec<&str> =
        (0..16).map(|step| step * step_ms).map(|delay| parts_while(&bed, &format!("{name}{delay}"), node, helper, delay)).collect();
    let count = |place: &str| places.iter().filter(|other| **other == place).count();
    println!("{} stayed, {} moved, {} were lost", count("node2"), count("node3"), count("lost"));
    assert!(count("node2") > 0, "nothing was ever hit before the commit");
    assert!(node == 2 || count("lost") == 0, "the target was not hit");
    bed.assert_nothing_left();
}

#[test]
fn lab_a_part_stays_if_criu_is_killed() {
    parts_among_killers("partcriu", 1, "criu", 2);
}

#[test]
fn lab_a_part_stays_if_its_target_fails() {
    parts_among_killers("parttarget", 2, "mosix-agent", 10);
}

/// A process away starts another one, and both talk all the time: over two pipes, or a pair of sockets of some kind.
const TALK: &str = r#"
use strict; use Socket; use IO::Handle;
my ($dir, $kind) = @ARGV;
select(undef, undef, undef, 0.005) until -e "$dir/go";
my ($in, $out, $their_in, $their_out);
if ($kind eq 'pipe') { pipe($in, $their_out) or die; pipe($their_in, $out) or die }
else {
    socketpair($in, $their_in, AF_UNIX, $kind eq 'stream' ? SOCK_STREAM : SOCK_SEQPACKET, 0) or die;
    ($out, $their_out) = ($in, $their_in);
}
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $child = fork() // die;
if (!$child) {
    close $in; close $out;
    while (sysread($their_in, my $text, 100)) { syswrite($their_out, $text + 1) // die "write: $!" }
    exit 5;
}
close $their_in; close $their_out;
$say->('child', $child);
my $count = 0;
until (-e "$dir/stop") {
    syswrite($out, $count) // die "write: $!";
    sysread($in, my $text, 100) or die "the other end is gone: $!";
    $text == ++$count or die "$text instead of $count";
    $say->('count', $count) if $count % 100 == 0;
}
close $out;
close $in;
waitpid($child, 0);
$say->('said', $? >> 8);
"#;

#[test]
fn lab_a_part_goes_on_talking_with_its_parent() {
    let Some(bed) = Bed::borrow("parttalk") else { return };
    for kind in ["pipe", "stream", "packets"] {
        let dir = bed.file(kind);
        fs::create_dir(&dir).unwrap();
        let mut argv = perl(TALK, &dir);
        argv.push(kind.into());
        let mut parent = bed.start(bed.program(kind, argv));
        bed.must_move(parent.pid(), "node2");
        fs::write(dir.join("go"), "").unwrap();
        let child: i32 = file_of(&dir, "child").parse().unwrap();
        let is_known = || processes::in_node(bed.lab_id(), "node1", child).is_some();
        eventually("home knows the child", || if is_known() { Ok(()) } else { Err("not yet".into()) });
        for (who, place) in
            [(child, "node3"), (parent.pid(), "node1"), (child, "node2"), (parent.pid(), "node3"), (child, "node3"), (child, "node1")]
        {
            bed.must_move(who, place);
            let count = || fs::read_to_string(dir.join("count")).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
            let before: u64 = count();
            eventually("they talk", || if count() > before + 200 { Ok(()) } else { Err(format!("{kind}: they do not")) });
        }
        fs::write(dir.join("stop"), "").unwrap();
        assert!(bed::status(&mut parent).success(), "{kind}");
        assert_eq!(file_of(&dir, "said"), "5", "{kind}");
    }
    bed.assert_nothing_left();
}

/// Each signal comes once, whenever in the move of a part it is sent, and from whichever side.
#[test]
fn lab_a_signal_during_the_move_of_a_part_comes_once() {
    let Some(bed) = Bed::borrow("partonce") else { return };
    bed.throttle();
    for (turn, delay_ms) in (0..120).step_by(6).enumerate() {
        let mut shell = Shell::start(&bed, "partonce", "dash");
        let parent = shell.ask_number("echo $$");
        bed.must_move(parent, "node2");
        shell.order("perl -le '$SIG{USR1} = sub { $n++ }; $SIG{TERM} = sub { exit $n }; $| = 1; print q(up); sleep 1 while 1' &");
        assert_eq!(shell.hear(), "up");
        let job = shell.ask_number("echo $!");
        thread::scope(|scope| {
            let moving = scope.spawn(|| bed.must_move(job, "node3"));
            thread::sleep(Duration::from_millis(delay_ms));
            if turn % 2 == 0 {
                bed.signal(job, "USR1")
            } else {
                shell.order(&format!("kill -USR1 {job}"))
            }
            moving.join().unwrap();
        });
        // One after the other: else the second may come first.
        thread::sleep(Duration::from_millis(100));
        bed.signal(job, "TERM");
        assert_eq!(shell.ask("wait $!; echo $?"), "1", "sent {delay_ms} ms after the order to move, turn {turn}");
        shell.finish();
    }
    bed.assert_nothing_left();
}

/// Its parent waits for stops, too.
#[test]
fn lab_a_parent_sees_its_part_stop_and_go_on() {
    let Some(bed) = Bed::borrow("partstop") else { return };
    let dir = bed.file("partstop");
    fs::create_dir(&dir).unwrap();
    let watch = r#"use POSIX ":sys_wait_h";
        my ($dir) = @ARGV;
        my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
        select(undef, undef, undef, 0.005) until -e "$dir/go";
        my $child = fork() // die;
        if (!$child) { sleep 1 while 1 }
        $say->('child', $child);
        my $count = 0;
        while (waitpid($child, WUNTRACED | 8) > 0) {
            # Perl does not tell which.
            my $what = $? == 0 ? 'stopped or continued' : 'ended';
            $say->('saw' . $count++, $what);
            last if $what eq 'ended';
        }"#;
    let mut parent = bed.start(bed.program("partstop", perl(watch, &dir)));
    bed.must_move(parent.pid(), "node2");
    fs::write(dir.join("go"), "").unwrap();
    let child: i32 = file_of(&dir, "child").parse().unwrap();
    eventually("home knows the child", || processes::in_node(bed.lab_id(), "node1", child).map(drop).ok_or("not yet".into()));
    bed.must_move(child, "node3");
    bed.signal(child, "STOP");
    assert_eq!(file_of(&dir, "saw0"), "stopped or continued");
    bed.signal(child, "CONT");
    assert_eq!(file_of(&dir, "saw1"), "stopped or continued");
    bed.must_move(parent.pid(), "node1");
    bed.signal(child, "TERM");
    assert_eq!(file_of(&dir, "saw2"), "ended");
    assert!(bed::status(&mut parent).success());
    bed.assert_nothing_left();
}

/// Both ends of a pipeline are elsewhere; who has started it is killed, and nothing of what goes through is lost. The first has started another one, which leaves it.
#[test]
fn lab_a_pipeline_of_parts_outlives_its_shell() {
    let Some(bed) = Bed::borrow("partpipe") else { return };
    let dir = bed.file("partpipe");
    fs::create_dir(&dir).unwrap();
    let path = dir.display();
    let mut shell = Shell::start(&bed, "partpipe", "dash");
    let parent = shell.ask_number("echo $$");
    bed.must_move(parent, "node2");
    shell.order(&format!("perl -e '$| = 1; $i = 0; until (-e q({path}/stop)) {{ print ++$i, qq(,) }}' | perl -e '$/ = q(,); while (<>) {{ chop; $_ == ++$n or die }} open F, q(>{path}/sum); print F $n; close F; rename q({path}/sum), q({path}/done)' &"));
    let reader = shell.ask_number("echo $!");
    let by_name = |pid: &i32| processes::name(*pid).is_some_and(|name| name == "perl");
    let pids = || bed.bodies("partpipe").into_iter().filter(by_name).filter_map(processes::innermost).collect::<Vec<i32>>();
    eventually("both run", || if pids().len() == 2 { Ok(()) } else { Err(format!("{:?}", pids())) });
    let writer = pids().into_iter().find(|pid| *pid != reader).unwrap();
    bed.must_move(writer, "node3");
    bed.must_move(reader, "node1");
    bed.must_move(writer, "node1");
    bed.must_move(reader, "node3");
    bed.signal(parent, "KILL");
    assert!(!bed::status(&mut shell.child).success());
    // Longer than what a killed process has for its last words.
    thread::sleep(Duration::from_secs(6));
    // The writer has two bodies for a moment when it is rebuilt.
    eventually("they live on", || if pids().len() == 2 { Ok(()) } else { Err(format!("{:?}", pids())) });
    fs::write(dir.join("stop"), "").unwrap();
    assert!(file_of(&dir, "done").parse::<u64>().unwrap() > 1000);
    bed.assert_nothing_left();
}

/// A shell at home, and its job, which is away.
fn with_job_away(bed: &Bed, mark: &str) -> (Shell, i32, i32) {
    let mut shell = Shell::start(bed, mark, "dash");
    let parent = shell.ask_number("echo $$");
    shell.order("perl -le '$SIG{USR1} = sub { exit 9 }; $| = 1; print q(up); sleep 1 while 1' &");
    assert_eq!(shell.hear(), "up");
    let job = shell.ask_number("echo $!");
    bed.must_move(job, "node2");
    eventually("home knows it there", || if bed.place_of(job) == "node2" { Ok(()) } else { Err("not yet".into()) });
    (shell, parent, job)
}

#[test]
fn lab_a_parent_leaves_home_after_its_child() {
    let Some(bed) = Bed::borrow("follows") else { return };
    bed.throttle();
    for (signal, status) in [("USR1", "9"), ("KILL", "137")] {
        for by_parent in [true, false] {
            let (mut shell, parent, job) = with_job_away(&bed, "follows");
            for target in ["node3", "node2", "node1"] {
                bed.must_move(parent, target);
                eventually("home knows it there", || if bed.place_of(parent) == target { Ok(()) } else { Err("not yet".into()) });
                assert_eq!(bed.place_of(job), "node2");
                assert_eq!(shell.ask(&format!("kill -0 {job} && echo there")), "there");
            }
            bed.must_move(job, "node3");
            bed.must_move(parent, "node2");
            if by_parent {
                shell.order(&format!("kill -{signal} {job}"))
            } else {
                bed.signal(job, signal)
            }
            assert_eq!(shell.ask("wait $!; echo $?"), status, "{signal} by its parent: {by_parent}");
            shell.finish();
        }
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_parent_that_cannot_follow_its_child_keeps_it() {
    let Some(bed) = Bed::boot("keeps", 3, false) else { return };
    bed.throttle();
    let (mut shell, parent, job) = with_job_away(&bed, "keeps");
    // It dies at once, and the move with it.
    bed.kill_daemon(2);
    assert!(bed.migrate(parent, "node3").is_err());
    assert_eq!((bed.place_of(parent), bed.place_of(job)), ("node1".into(), "node2".into()));
    shell.order(&format!("kill -USR1 {job}"));
    assert_eq!(shell.ask("wait $!; echo $?"), "9");
    shell.finish();
}

/// Parent and child each listen on a port, and answer with their name. The child also holds a locked file.
const LISTENERS: &str = r"
import fcntl, os, socket, sys
os.chdir(sys.argv[1])
name = 'parent' if os.fork() else 'child'
if name == 'child':
    locked = open('lock', 'w')
    fcntl.flock(locked, fcntl.LOCK_EX)
server = socket.create_server(('127.0.0.1', 0))
with open(name + '.new', 'w') as file: file.write(f'{os.getpid()} {server.getsockname()[1]}')
os.rename(name + '.new', name)
while True:
    with server.accept()[0] as client: client.sendall(name.encode())
";

#[test]
fn lab_a_remote_child_keeps_its_port_and_its_lock_when_its_parent_moves() {
    let Some(bed) = Bed::boot("ports", 3, false) else { return };
    let dir = bed.file("ports");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("listeners.py"), LISTENERS).unwrap();
    let _program = bed.start(bed.script("ports", r#"exec /usr/bin/python3 "$1/listeners.py" "$1" >/dev/null 2>&1"#, &[&dir]));
    let [(parent, parent_port), (child, child_port)] = ["parent", "child"].map(|name| {
        let text = eventually("it listens", || fs::read_to_string(dir.join(name)).map_err(|error| error.to_string()));
        let (pid, port) = text.split_once(' ').unwrap();
        (pid.parse::<i32>().unwrap(), port.to_owned())
    });
    let ask = format!(
        "/usr/bin/python3 -c 'import socket; print(*(socket.create_connection((\"127.0.0.1\", port), 20).recv(9).decode() \
         for port in ({parent_port}, {child_port})))' 2>&1 | tail -1"
    );
    let mut shell = Shell::start(&bed, "asker", "dash");
    for (pid, node) in [(child, "node2"), (parent, "node3"), (child, "node3"), (parent, "node2")] {
        bed.must_move(pid, node);
        assert_eq!(shell.ask(&ask), "parent child", "after {pid} moved to {node}");
        assert_eq!(shell.ask(&format!("flock -n {}/lock true; echo $?", dir.display())), "1");
    }
    shell.finish();
}
