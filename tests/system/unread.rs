//! What a process has not read of its Unix sockets when a move is given up after the dump.

use std::fs;

use nix::sys::signal::Signal;

use crate::bed::{self, Bed};
use crate::processes;
use crate::sockets::{file_of, perl};
use crate::steps::{self, FailPoint, Route, helper};

/// A child has sockets of each type to its parent, which has written something to them and then ended that, half of them by closing. It reads when it is told to.
const LAST_WORDS: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my (@ours, @theirs);
for (SOCK_STREAM, SOCK_SEQPACKET, SOCK_STREAM, SOCK_SEQPACKET) { socketpair(my $one, my $other, AF_UNIX, $_, 0) or die; push @ours, $one; push @theirs, $other }
my $child = fork() // die;
if (!$child) {
    close $_ for @ours;
    select(undef, undef, undef, 0.005) until -e "$dir/read";
    my @said;
    for my $socket (@theirs) {
        my $text = '';
        1 while sysread($socket, $text, 1 << 20, length $text);
        push @said, length($text), $text eq join('', map { "word $_ " } 1 .. 2000) ? 'right' : 'wrong';
    }
    open(my $file, '>', "$dir/said.new") or die; print $file "@said"; close $file; rename("$dir/said.new", "$dir/said");
    exit 7;
}
close $_ for @theirs;
open(my $file, '>', "$dir/child.new") or die; print $file $child; close $file; rename("$dir/child.new", "$dir/child");
select(undef, undef, undef, 0.005) until -e "$dir/write";
for my $socket (@ours) { for (1 .. 2000) { syswrite($socket, "word $_ ") // die } }
shutdown($_, 1) for @ours[0, 1];
close $_ for @ours[2, 3];
open(my $file, '>', "$dir/written") or die; close $file;
waitpid($child, 0);
exit($? >> 8);
"#;

/// Has so many moves from `node3` to `node2` fail while the process is frozen.
fn fail_frozen(bed: &Bed, pid: i32, times: u32) {
    for _ in 0..times {
        let kill_agent = || processes::kill(helper(bed, 1, "mosix-agent").unwrap(), Signal::SIGKILL);
        let why = Route { source: 2, target: 1 }.move_with(bed, pid, FailPoint::Dumped, kill_agent).0.unwrap_err();
        assert!(why.contains("runs on"), "{why}");
    }
}

#[test]
fn lab_what_was_not_read_of_a_socket_outlives_moves_that_are_given_up() {
    if !steps::are_enabled() {
        return;
    }
    let Some(bed) = Bed::boot("words", 3, false) else { return };
    let dir = bed.file("words");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("words", perl(LAST_WORDS, &dir)));
    let child: i32 = file_of(&dir, "child").parse().unwrap();
    bed.must_move(child, "node2");
    fs::write(dir.join("write"), "").unwrap();
    file_of(&dir, "written");
    bed.must_move(child, "node3");
    fail_frozen(&bed, child, 3);
    bed.must_move(child, "node2");
    fs::write(dir.join("read"), "").unwrap();
    assert_eq!(bed::status(&mut parent).code(), Some(7));
    let length = (1..=2000).map(|number| format!("word {number} ").len()).sum::<usize>();
    assert_eq!(file_of(&dir, "said"), vec![format!("{length} right"); 4].join(" "));
    bed.assert_nothing_left();
}
