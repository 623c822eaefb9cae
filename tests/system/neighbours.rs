//! Two processes of one home that talk over pipes and Unix sockets, while both are moved: to one node, where they talk past their home, and apart again.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use mosix_lab::Exec;
use nix::sys::signal::Signal;

use crate::bed::{self, Bed, eventually};
use crate::sockets::{file_of, perl};

/// Starts two children. The first sends messages of all lengths by a pair of pipes and by sockets, and compares what comes back, until it is told to stop. Then it writes no more, and
/// the second says that it has read all.
const TALK: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $write = sub { my ($to, $text) = @_; my $at = 0; while ($at < length $text) { $at += syswrite($to, $text, length($text) - $at, $at) // die "write: $!" } };
pipe(my $in, my $to_in) or die; pipe(my $there, my $to_there) or die;
my @ours = ([$in, $to_there]); my @theirs = ([$there, $to_in]);
for (SOCK_STREAM, SOCK_SEQPACKET) { socketpair(my $one, my $other, AF_UNIX, $_, 0) or die; push @ours, [$one, $one]; push @theirs, [$other, $other] }
my $start = sub { my ($act, @others) = @_; my $child = fork() // die; return $child if $child; close $_ for map { @$_ } @others; $act->(); exit 0 };
my $ask = sub {
    my $round = 0;
    my $read = sub {
        my ($from, $length) = @_; my $text = '';
        while (length $text < $length) { sysread($from, $text, $length - length $text, length $text) or die "read: $!" }
        $text
    };
    until (-e "$dir/stop") {
        for (0 .. $#ours) {
            my $length = 1 + $round++ * 7919 % ($_ == 2 ? 60000 : 90000);
            my $text = substr(join(' ', $round .. $round + $length / 2), 0, $length);
            $write->($ours[$_][1], $text);
            $read->($ours[$_][0], length $text) eq $text or die "other bytes in round $round";
        }
        $say->('rounds', $round);
    }
    close $ours[0][1]; shutdown($ours[$_][1], 1) for 1 .. $#ours;
    for (@ours) { $read->($$_[0], 8) eq 'all read' && !sysread($$_[0], my $more, 1) or die "not the end" }
};
my $answer = sub {
    my %open = map { fileno $$_[0] => $_ } @theirs;
    while (%open) {
        my $set = ''; vec($set, $_, 1) = 1 for keys %open;
        select($set, undef, undef, undef);
        for my $number (grep { vec($set, $_, 1) } keys %open) {
            my ($from, $to) = @{$open{$number}};
            my $count = sysread($from, my $text, 1 << 20) // die "read: $!";
            $write->($to, $count ? $text : 'all read');
            if (!$count) { delete $open{$number}; close $from; close $to }
        }
    }
};
my @children = ($start->($ask, @theirs), $start->($answer, @ours));
close $_ for map { @$_ } @ours, @theirs;
$say->('children', "@children");
waitpid($_, 0) == $_ && $? == 0 or exit 1 for @children;
"#;

#[test]
fn lab_two_that_talk_do_so_wherever_both_are() {
    let Some(bed) = Bed::boot("both", 3, false) else { return };
    let dir = bed.file("both");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("both", perl(TALK, &dir)));
    let children = file_of(&dir, "children");
    let (one, other) = children.split_once(' ').map(|(one, other)| (one.parse().unwrap(), other.parse().unwrap())).unwrap();
    let rounds = || file_of(&dir, "rounds").parse::<u64>().unwrap();
    let talk = || {
        let before = rounds();
        eventually("they talk", || if rounds() > before + 60 { Ok(()) } else { Err(format!("{} rounds", rounds())) });
    };
    // What their shim at home has written to pipes; its reads would include those of `/proc`. A round says 80 KB on average, there and back.
    let carried = || {
        let io = fs::read_to_string(format!("/proc/{}/io", bed.shim_of(0, one))).unwrap();
        io.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok()).unwrap()
    };
    // Before, they may still be closing what they do not need.
    talk();
    for (pid, target) in
        [(one, "node2"), (other, "node2"), (one, "node3"), (other, "node3"), (other, "home"), (one, "home"), (one, "node2")]
    {
        bed.must_move(pid, target);
        talk();
    }
    let measure = || {
        let (before, said) = (carried(), rounds());
        talk();
        (carried() - before, rounds() - said)
    };
    let (bytes, relayed_rounds) = measure();
    assert!(bytes > relayed_rounds * 10_000, "home relays for the one that is there, but {bytes} bytes in {relayed_rounds} rounds");
    for target in ["node3", "node2"] {
        bed.must_move(other, target);
        eventually("home carries nothing of it", || {
            let (bytes, rounds) = measure();
            if bytes < rounds * 1000 { Ok(()) } else { Err(format!("{bytes} bytes in {rounds} rounds")) }
        });
    }
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut parent).success());
    bed.assert_nothing_left();
}

#[test]
fn lab_nothing_is_lost_when_the_way_between_two_nodes_breaks() {
    let Some(bed) = Bed::boot("breaks", 3, false) else { return };
    bed.throttle();
    let dir = bed.file("breaks");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("breaks", perl(TALK, &dir)));
    let children: Vec<i32> = file_of(&dir, "children").split(' ').map(|pid| pid.parse().unwrap()).collect();
    let rounds = || file_of(&dir, "rounds").parse::<u64>().unwrap();
    let talk = |least: u64| {
        let before = rounds();
        eventually("they talk", || if rounds() > before + least { Ok(()) } else { Err(format!("{} rounds", rounds())) });
    };
    // On `node2`; what it prints.
    let run = |words: &[&str]| bed.node(1).output(Exec::new(words)).unwrap().1;
    let other = bed.node(2).ip.to_string();
    talk(60);
    for (pid, target) in children.iter().zip(["node2", "node3"]) {
        bed.must_move(*pid, target);
    }
    talk(200);
    // Nobody is told of that: they notice it by the silence.
    run(&["ip", "route", "add", "blackhole", &other]);
    talk(200);
    run(&["ip", "route", "del", "blackhole", &other]);
    let (mut moves, mut breaks) = (0, 0);
    for target in ["node3", "node2", "home", "node2", "node3", "node2", "node3", "node2"] {
        for pid in &children {
            // Its own connection may be one of those that break.
            moves += u32::from(bed.migrate(*pid, target).is_ok());
            talk(5);
            breaks += run(&["ss", "-tHK", "dst", &other]).lines().count();
        }
    }
    println!("{moves} moves, {breaks} connections ended");
    assert!(moves > 8, "they hardly moved");
    talk(60);
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut parent).success());
    bed.assert_nothing_left();
}

/// Two children: one writes numbers to a pipe as fast as it can, the other reads them slowly, and checks each.
const FLOOD: &str = r#"
use strict;
my ($dir, $last) = @ARGV;
$SIG{__DIE__} = sub { open(my $file, '>>', "$dir/errors"); print $file @_ };
pipe(my $in, my $out) or die;
my $start = sub { my ($act) = @_; my $child = fork() // die; return $child if $child; $act->(); exit 0 };
my @children = ($start->(sub { close $in; print $out "$_\n" for 1 .. $last; close $out or die }), $start->(sub {
    close $out;
    my $next = 1;
    while (<$in>) { $_ == $next++ or die "$_ instead of " . ($next - 1); select(undef, undef, undef, 0.001) if $next % 1000 == 0 }
    $next == $last + 1 or die "the end after " . ($next - 1);
}));
close $in; close $out;
open(my $file, '>', "$dir/children.new") or die; print $file "@children"; close $file; rename("$dir/children.new", "$dir/children");
waitpid($_, 0) == $_ && $? == 0 or die "child $_ of @children has ended with $?" for @children;
"#;

#[test]
fn lab_a_flood_between_two_that_move_is_complete() {
    let Some(bed) = Bed::borrow("floods") else { return };
    bed.throttle();
    let dir = bed.file("floods");
    fs::create_dir(&dir).unwrap();
    let argv = perl(FLOOD, &dir).into_iter().chain(["3000000".into()]).collect();
    let mut parent = bed.start(bed.program("floods", argv));
    let children: Vec<i32> = file_of(&dir, "children").split(' ').map(|pid| pid.parse().unwrap()).collect();
    let over = AtomicBool::new(false);
    let moves = thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let mut moves = 0;
            for target in ["node2", "node3", "home"].iter().cycle() {
                for pid in &children {
                    if over.load(Ordering::Relaxed) {
                        return moves;
                    }
                    // It may stay: a hop waits for a reader that is behind. And the writer ends first.
                    moves += u32::from(bed.migrate(*pid, target).is_ok());
                    thread::sleep(Duration::from_millis(100));
                }
            }
            moves
        });
        let status = parent.wait_for(Some(bed::PATIENCE));
        over.store(true, Ordering::Relaxed);
        let status = status.unwrap().expect("the program did not end");
        assert!(status.success(), "{status}: {}", fs::read_to_string(dir.join("errors")).unwrap_or_default());
        mover.join().unwrap()
    });
    println!("{moves} moves");
    assert!(moves > 3, "they hardly moved");
    bed.assert_nothing_left();
}

/// Two pairs: in each one writes lines to a pipe, and the other reads and checks them. Tells how each has ended.
const PAIRS: &str = r#"
use strict;
my ($dir) = @ARGV;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my (%name, %pid);
for my $pair (1, 2) {
    pipe(my $in, my $out) or die;
    my $start = sub { my ($name, $act) = @_; my $child = fork() // die; if (!$child) { $act->(); exit 0 } $pid{$name} = $child; $name{$child} = $name };
    $start->("writer$pair", sub { close $in; my $next = 0; while (1) { syswrite($out, $next++ . "\n") or die; select(undef, undef, undef, 0.001) } });
    $start->("reader$pair", sub {
        close $out; my $next = 0;
        while (<$in>) { $_ eq $next++ . "\n" or die "other bytes"; $say->("lines$pair", $next) if $next % 100 == 0 }
    });
    close $in; close $out;
}
$say->($_, $pid{$_}) for keys %pid;
while ((my $child = wait()) > 0) { $say->("$name{$child}.end", $?) }
"#;

#[test]
fn lab_the_end_of_one_is_seen_by_the_other_where_both_are() {
    let Some(bed) = Bed::borrow("pairs") else { return };
    bed.throttle();
    let dir = bed.file("pairs");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("pairs", perl(PAIRS, &dir)));
    let pid = |name: &str| file_of(&dir, name).parse::<i32>().unwrap();
    let talk = || {
        for pair in ["lines1", "lines2"] {
            let before = pid(pair);
            eventually("they talk", || if pid(pair) > before + 200 { Ok(()) } else { Err(format!("{} lines", pid(pair))) });
        }
    };
    // One that has come back is a guest at home: its reader leaves for the first time.
    for (name, target) in [("writer1", "node2"), ("writer1", "home"), ("reader1", "node2"), ("reader2", "node2")] {
        bed.must_move(pid(name), target);
    }
    talk();
    for name in ["writer1", "writer2"] {
        bed.must_move(pid(name), "node2");
    }
    talk();
    bed.signal(pid("reader1"), "KILL");
    bed.signal(pid("writer2"), "KILL");
    let ends = ["reader1", "writer1", "writer2", "reader2"].map(|name| pid(&format!("{name}.end")));
    assert_eq!(ends, [Signal::SIGKILL as i32, Signal::SIGPIPE as i32, Signal::SIGKILL as i32, 0]);
    assert!(bed::status(&mut parent).success());
    bed.assert_nothing_left();
}
