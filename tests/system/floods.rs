//! More small packets than anybody reads at the time.

use std::fs;
use std::time::Duration;

use crate::bed::{Bed, eventually};
use crate::processes;
use crate::sockets::{file_of, perl};

/// A child sends many packets of one byte, which its parent does not read until it is told to: the last digits of their numbers.
const HEAP: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
socketpair(my $one, my $other, AF_UNIX, SOCK_SEQPACKET, 0) or die;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $child = fork() // die;
if (!$child) {
    close $one;
    select(undef, undef, undef, 0.005) until -e "$dir/go";
    for (1 .. 200000) { syswrite($other, $_ % 10) // die "write: $!" }
    exit 7;
}
close $other;
$say->('child', $child);
select(undef, undef, undef, 0.005) until -e "$dir/read";
my $count = 0;
while (sysread($one, my $text, 100)) { $text eq ++$count % 10 or die "$text as number $count" }
waitpid($child, 0);
$say->('said', $count . ' ' . ($? >> 8));
"#;

#[test]
fn lab_small_packets_wait_for_a_slow_reader() {
    let Some(bed) = Bed::borrow("heap") else { return };
    let dir = bed.file("heap");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("heap", perl(HEAP, &dir)));
    let child: i32 = file_of(&dir, "child").parse().unwrap();
    bed.must_move(child, "node2");
    fs::write(dir.join("go"), "").unwrap();
    let body = bed.bodies("heap").into_iter().find(|pid| processes::lab_node(*pid, bed.lab_id()) == "node2").expect("its copy runs");
    eventually("the child waits for its parent, or has ended", || {
        let before = processes::written_bytes(body);
        std::thread::sleep(Duration::from_millis(500));
        if processes::written_bytes(body) == before { Ok(()) } else { Err("it goes on".into()) }
    });
    fs::write(dir.join("read"), "").unwrap();
    assert!(parent.wait_for(Some(Duration::from_secs(240))).unwrap().is_some_and(|status| status.success()));
    assert_eq!(file_of(&dir, "said"), "200000 7");
    bed.assert_nothing_left();
}

/// A tree in which eight processes answer each packet by three. At home eight send as fast as they can, and eight read.
const STORM: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my $packets = 5000;
my (@ours, @theirs);
for (1 .. 8) { socketpair(my $one, my $other, AF_UNIX, SOCK_SEQPACKET, 0) or die; push @ours, $one; push @theirs, $other }
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $tree = fork() // die;
if (!$tree) {
    close $_ for @ours;
    for my $socket (@theirs) {
        next if fork() // die;
        while (sysread($socket, my $text, 100)) { syswrite($socket, $text) // die "write: $!" for 1 .. 3 }
        exit 0;
    }
    close $_ for @theirs;
    1 while wait() > 0;
    exit 7;
}
close $_ for @theirs;
$say->('tree', $tree);
select(undef, undef, undef, 0.005) until -e "$dir/go";
my @home;
for my $socket (@ours) {
    my $writer = fork() // die;
    if (!$writer) { for (1 .. $packets) { syswrite($socket, $_) // die "write: $!" } exit 0 }
    my $reader = fork() // die;
    if (!$reader) {
        for my $number (1 .. $packets) {
            for (1 .. 3) { sysread($socket, my $text, 100); $text eq $number or die "'$text' instead of $number" }
        }
        exit 0;
    }
    push @home, $writer, $reader;
}
my $good = grep { waitpid($_, 0); $? == 0 } @home;
close $_ for @ours;
waitpid($tree, 0);
$say->('said', $good . ' ' . ($? >> 8));
"#;

#[test]
fn lab_a_storm_of_packets_both_ways_comes_to_its_end() {
    let Some(bed) = Bed::borrow("storm") else { return };
    let dir = bed.file("storm");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("storm", perl(STORM, &dir)));
    let tree: i32 = file_of(&dir, "tree").parse().unwrap();
    bed.must_move(tree, "node2");
    fs::write(dir.join("go"), "").unwrap();
    assert!(parent.wait_for(Some(Duration::from_secs(240))).unwrap().is_some_and(|status| status.success()));
    assert_eq!(file_of(&dir, "said"), "16 7");
    bed.assert_nothing_left();
}

/// A child echoes a stream. Short exchanges alternate with floods that fill both directions.
const ECHO: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
socketpair(my $one, my $other, AF_UNIX, SOCK_STREAM, 0) or die;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $send = sub { my ($socket, $text) = @_; substr($text, 0, syswrite($socket, $text) // die("write: $!"), '') while length $text };
my $expect = sub { my $text = ''; sysread($one, $text, length($_[0]) - length($text), length $text) or die "read: $!" while length $text < length $_[0]; $text eq $_[0] or die "wrong echo" };
my $child = fork() // die;
if (!$child) { close $one; while (sysread($other, my $text, 65536)) { $send->($other, $text) } exit 7 }
close $other;
$say->('child', $child);
select(undef, undef, undef, 0.005) until -e "$dir/go";
for my $round (1 .. 3) {
    for (1 .. 1000) { $send->($one, "$_\n"); $expect->("$_\n") }
    my $flood = join '', map { "$round $_\n" } 1 .. 500000;
    my $writer = fork() // die;
    if (!$writer) { $send->($one, $flood); exit 0 }
    select(undef, undef, undef, 0.5);
    $expect->($flood);
    waitpid($writer, 0); $? == 0 or die;
}
close $one;
waitpid($child, 0);
$say->('said', $? >> 8);
"#;

#[test]
fn lab_a_busy_socket_that_fills_both_ways_loses_nothing() {
    let Some(bed) = Bed::borrow("echo") else { return };
    let dir = bed.file("echo");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("echo", perl(ECHO, &dir)));
    bed.must_move(file_of(&dir, "child").parse().unwrap(), "node2");
    fs::write(dir.join("go"), "").unwrap();
    assert!(parent.wait_for(Some(Duration::from_secs(240))).unwrap().is_some_and(|status| status.success()));
    assert_eq!(file_of(&dir, "said"), "7");
    bed.assert_nothing_left();
}
