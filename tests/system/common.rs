//! Processes that were started away write to one pipe and go on by themselves, one after the other, and those who stay move on as well.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};
use crate::sockets::{file_of, perl};

/// A boss that starts a writer for each file `start-N`, until there is `stop`, and a reader that sees to it that the lines of each come in order. The reader is the boss's child, or that of
/// its parent, which stays at home.
const WRITERS: &str = r#"
use strict;
my ($dir, $is_inside) = @ARGV;
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $pause = sub { select(undef, undef, undef, $_[0]) };
my $read = sub {
    local $SIG{__DIE__} = sub { $say->('read', $_[0]) };
    my ($from) = @_; my (%next, $rest, $told); my $text = '';
    while (sysread($from, $rest, 8192)) {
        $text .= $rest;
        while ($text =~ s/^(\d+) (\d+) x{90}\n//) { ++$next{$1} == $2 or die "$1: $2 after " . ($next{$1} - 1) }
        length $text < 65536 or die 'torn: ' . substr($text, 0, 40);
        $say->('read', join(',', map { "$_:$next{$_}" } keys %next)) if !$told++ || $told % 16 == 0 || -e "$dir/slow";
        $pause->(0.05) if -e "$dir/slow";
    }
    $say->('read', join(',', map { "$_:$next{$_}" } keys %next)); $say->('end', $text eq '' ? 'whole' : 'cut off');
};
my $write = sub { my ($to, $name) = @_; my $line; until (-e "$dir/stop-$name") { for (1 .. 20) { ++$line; syswrite($to, "$name $line " . 'x' x 90 . "\n") } $pause->(0.002) } $say->("wrote-$name", $line); exit 0 };
my $boss = sub {
    my ($from, $to) = @_; my $reader = $is_inside ? (fork() // die) : undef;
    if (defined $reader && !$reader) { close $to; $read->($from); exit 0 }
    close $from; $say->('reader', $reader) if $reader; my %writers;
    until (-e "$dir/stop") {
        for my $name (grep { -e "$dir/start-$_" && !$writers{$_} } 1 .. 3) {
            $writers{$name} = fork() // die; $write->($to, $name) if !$writers{$name}; $say->("writer-$name", $writers{$name});
        }
        $pause->(0.005);
    }
    close $to; for (values %writers, $reader // ()) { waitpid($_, 0) == $_ && $? == 0 or exit 1 } exit 0
};
pipe(my $from, my $to) or die;
my $reader = $is_inside ? undef : (fork() // die);
if (defined $reader && !$reader) { close $to; $read->($from); exit 0 }
$say->('reader', $reader) if $reader;
my $chief = fork() // die; $boss->($from, $to) if !$chief;
close $from; close $to; $say->('boss', $chief);
for ($chief, $reader // ()) { waitpid($_, 0) == $_ && $? == 0 or exit 1 }
"#;

struct Writers<'a> {
    bed: &'a Bed,
    dir: PathBuf,
    parent: Child,
    boss: i32,
}

impl<'a> Writers<'a> {
    fn start(bed: &'a Bed, mark: &str, is_inside: bool) -> Self {
        let dir = bed.file(mark);
        fs::create_dir(&dir).unwrap();
        let mut argv = perl(WRITERS, &dir);
        argv.push(if is_inside { "1" } else { "" }.into());
        let parent = bed.start(bed.program(mark, argv));
        let boss = file_of(&dir, "boss").parse().unwrap();
        Self { bed, dir, parent, boss }
    }

    fn order(&self, name: &str) {
        fs::write(self.dir.join(name), "").unwrap();
    }

    fn pid(&self, name: &str) -> i32 {
        file_of(&self.dir, name).parse().unwrap()
    }

    fn start_writer(&self, number: u32) -> i32 {
        self.order(&format!("start-{number}"));
        let pid = self.pid(&format!("writer-{number}"));
        self.goes_on();
        pid
    }

    /// Lines read of each.
    fn read(&self) -> BTreeMap<u32, u64> {
        let said = file_of(&self.dir, "read");
        assert!(!said.contains(' '), "the reader says: {said}");
        let pair = |text: &str| text.split_once(':').map(|(name, count)| (name.parse().unwrap(), count.parse().unwrap()));
        said.split(',').filter_map(pair).collect()
    }

    /// More of each writer is read than any pipe or window takes. On a busy machine that takes long, but it never stands still.
    fn goes_on(&self) {
        let before = self.read();
        for lines in (1_000..=7_000).step_by(1_000) {
            eventually("what they write is read", || {
                let now = self.read();
                let is_read = |name: &u32| now.get(name).copied().unwrap_or(0) > before.get(name).copied().unwrap_or(0) + lines;
                let started = (1..=3).filter(|name| self.dir.join(format!("writer-{name}")).exists());
                if started.into_iter().all(|name| is_read(&name)) { Ok(()) } else { Err(format!("{before:?}, then {now:?}")) }
            });
        }
    }

    /// Moves one while its reader has fallen behind.
    fn move_behind(&self, pid: i32, target: &str) {
        self.order("slow");
        std::thread::sleep(std::time::Duration::from_millis(500));
        self.bed.must_move(pid, target);
        fs::remove_file(self.dir.join("slow")).unwrap();
        self.goes_on();
    }

    fn finish(mut self, writers: u32) {
        (1..=writers).for_each(|name| self.order(&format!("stop-{name}")));
        self.order("stop");
        assert!(bed::status(&mut self.parent).success());
        let wrote = (1..=writers).map(|name| (name, file_of(&self.dir, &format!("wrote-{name}")).parse().unwrap()));
        assert_eq!(self.read(), wrote.collect());
        assert_eq!(file_of(&self.dir, "end"), "whole");
        self.bed.assert_nothing_left();
    }
}

#[test]
fn lab_parts_write_on_to_a_reader_that_is_away() {
    let Some(bed) = Bed::borrow("writers") else { return };
    let writers = Writers::start(&bed, "writers", false);
    bed.must_move(writers.boss, "node2");
    let first = writers.start_writer(1);
    bed.must_move(writers.pid("reader"), "node3");
    writers.goes_on();
    writers.move_behind(first, "node3");
    let second = writers.start_writer(2);
    writers.move_behind(second, "node1");
    bed.must_move(writers.boss, "node3");
    writers.goes_on();
    writers.finish(2);
}

#[test]
fn lab_parts_write_on_to_a_relative_wherever_the_others_go() {
    let Some(bed) = Bed::borrow("relative") else { return };
    let writers = Writers::start(&bed, "relative", true);
    bed.must_move(writers.boss, "node2");
    let first = writers.start_writer(1);
    let second = writers.start_writer(2);
    writers.move_behind(first, "node3");
    // What leads to the first is now a channel with which the others come.
    writers.move_behind(writers.boss, "node1");
    bed.must_move(second, "node2");
    writers.goes_on();
    bed.must_move(writers.boss, "node3");
    writers.goes_on();
    // Nobody of those who stay has the pipe any more: all goes through them.
    bed.must_move(writers.pid("reader"), "node1");
    writers.goes_on();
    for target in ["node2", "node3", "node1", "node2"] {
        bed.must_move(writers.boss, target);
        writers.goes_on();
    }
    writers.finish(2);
}

/// They left home before their boss does.
#[test]
fn lab_who_is_away_writes_on_when_the_others_follow() {
    let Some(bed) = Bed::borrow("follow") else { return };
    let writers = Writers::start(&bed, "follow", true);
    let first = writers.start_writer(1);
    writers.start_writer(2);
    writers.move_behind(first, "node2");
    // From now on home serves the pipe to both who write there and who reads.
    writers.move_behind(writers.boss, "node3");
    bed.must_move(first, "node1");
    writers.goes_on();
    bed.must_move(writers.boss, "node1");
    writers.goes_on();
    writers.finish(2);
}
