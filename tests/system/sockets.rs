//! Unix sockets whose other ends stay at home, through moves.

use std::fs;
use std::path::Path;

use mosix_lab::Exec;

use crate::bed::{self, Bed, eventually};

/// A parent and a child talk over a pair of sockets of each type. The child sends back what it gets; the parent compares every byte.
const TALK: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my $there = sub { -e "$dir/$_[0]" };
my $say = sub { open(my $file, '>', "$dir/$_[0].new") or die; print $file $_[1]; close $file; rename("$dir/$_[0].new", "$dir/$_[0]") };
my $nap = sub { select(undef, undef, undef, 0.005) };
my (@ours, @theirs);
for (SOCK_STREAM, SOCK_SEQPACKET, SOCK_DGRAM) { socketpair(my $one, my $other, AF_UNIX, $_, 0) or die; push @ours, $one; push @theirs, $other }
my $write = sub { my ($to, $text) = @_; my $at = 0; while ($at < length $text) { $at += syswrite($to, $text, length($text) - $at, $at) // die "write: $!" } };
my $child = fork() // die;
if (!$child) {
    close $_ for @ours;
    while (1) {
        my $set = ''; vec($set, fileno $_, 1) = 1 for @theirs;
        select($set, undef, undef, undef);
        for my $socket (grep { vec($set, fileno $_, 1) } @theirs) {
            my $count = sysread($socket, my $text, 1 << 20) // die "read: $!";
            if ($text eq 'wait') { $nap->() until $there->('go') }
            if (!$count) { $write->($socket, 'all read'); exit 7 }
            $write->($socket, $text);
        }
    }
}
close $_ for @theirs;
$say->('child', $child);
my $read = sub {
    my ($from, $length) = @_; my $text = '';
    while (length $text < $length) { sysread($from, $text, $length - length $text, length $text) or die "read: $!" }
    $text
};
my $round = 0;
my $message = sub { my ($length) = @_; $round++; substr(join(' ', $round .. $round + $length / 2), 0, $length) };
my $lengths = sub { (1 + $round * 7919 % 90000, 1 + $round * 4999 % 60000, 1 + $round * 31 % 40000) };
until ($there->('queue')) {
    my @lengths = $lengths->();
    for my $i (0 .. 2) {
        my $text = $message->($lengths[$i]);
        $write->($ours[$i], $text);
        $read->($ours[$i], length $text) eq $text or die "other bytes in round $round";
    }
}
# What it has not read goes around with it.
$write->($ours[1], 'wait'); $nap->() for 1 .. 20;
my @queued = map { [$_, $message->(20000)] } (0, 1, 1, 2, 2, 0);
$write->($ours[$$_[0]], $$_[1]) for @queued;
$say->('queued', '');
$read->($ours[1], 4) eq 'wait' or die;
for (@queued) { $read->($ours[$$_[0]], 20000) eq $$_[1] or die "other bytes from the queue" }
shutdown($ours[0], 1);
my $last = $read->($ours[0], 8);
my $more = sysread($ours[0], my $nothing, 1);
waitpid($child, 0);
$say->('said', "$last, $more, " . ($? >> 8));
"#;

pub(crate) fn file_of(dir: &Path, name: &str) -> String {
    eventually(name, || fs::read_to_string(dir.join(name)).map_err(|error| error.to_string()))
}

#[test]
fn lab_a_child_talks_with_its_parent_at_home() {
    let Some(bed) = Bed::borrow("talk") else { return };
    bed.throttle();
    let dir = bed.file("talk");
    fs::create_dir(&dir).unwrap();
    let mut parent = bed.start(bed.program("talk", perl(TALK, &dir)));
    let child: i32 = file_of(&dir, "child").parse().unwrap();
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(child, target);
    }
    fs::write(dir.join("queue"), "").unwrap();
    file_of(&dir, "queued");
    for target in ["node3", "node2", "home", "node2"] {
        bed.must_move(child, target);
    }
    fs::write(dir.join("go"), "").unwrap();
    assert!(bed::status(&mut parent).success());
    assert_eq!(file_of(&dir, "said"), "all read, 0, 7");
    bed.assert_nothing_left();
}

/// A server on a path and on an abstract name. It sends back what it gets, and removes the path when it ends.
const SERVER: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my $path = "$dir/socket";
my @listeners = map { socket(my $socket, AF_UNIX, SOCK_STREAM, 0) or die; bind($socket, pack_sockaddr_un($_)) or die; listen($socket, 50) or die; $socket }
    ($path, "\0$path");
my ($end, @clients) = (0);
$SIG{TERM} = sub { $end = 1 };
until ($end) {
    my $set = ''; vec($set, fileno $_, 1) = 1 for @listeners, @clients;
    select($set, undef, undef, undef) > 0 or next;
    select(undef, undef, undef, 0.005) while -e "$dir/busy";
    for (grep { vec($set, fileno $_, 1) } @listeners) { accept(my $client, $_) or die; push @clients, $client }
    my @ready = grep { vec($set, fileno $_, 1) } @clients;
    for my $client (@ready) {
        my $count = sysread($client, my $text, 1 << 16);
        if (!$count) { @clients = grep { $_ != $client } @clients; close $client; next }
        my $at = 0; while ($at < length $text) { $at += syswrite($client, $text, length($text) - $at, $at) // die }
    }
}
unlink($path) or die "unlink: $!";
exit 3;
"#;

/// Talks with it over a connection to each name that it keeps, and over new ones unless it is to be calm, until it is told to stop.
const CLIENT: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my $call = sub { socket(my $socket, AF_UNIX, SOCK_STREAM, 0) or die; connect($socket, pack_sockaddr_un($_[0])) or die "connect: $!"; $socket };
my @names = ("$dir/socket", "\0$dir/socket");
my @kept = map { $call->($_) } @names;
my $round = 0;
until (-e "$dir/stop") {
    my @new = -e "$dir/calm" ? () : map { $call->($_) } @names;
    for my $socket (@kept, @new) {
        my $text = substr(join(' ', $round .. $round + 3000), 0, 1 + $round++ * 37 % 9000);
        syswrite($socket, $text) == length $text or die;
        my $back = '';
        while (length $back < length $text) { sysread($socket, $back, 1 << 16, length $back) or die "read: $!" }
        $back eq $text or die "other bytes in round $round";
    }
    open(my $file, '>', "$dir/rounds.new") or die; print $file $round; close $file; rename("$dir/rounds.new", "$dir/rounds");
}
"#;

/// Calls it once.
const CALLER: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
socket(my $socket, AF_UNIX, SOCK_STREAM, 0) or die;
connect($socket, pack_sockaddr_un("$dir/socket")) or die "connect: $!";
syswrite($socket, "anybody there?");
open(my $file, '>', "$dir/called") or die; close $file;
sysread($socket, my $back, 100);
exit($back ne "anybody there?");
"#;

/// Calls it very often, and always hangs up first.
const CROWD: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
for (1 .. 440) {
    socket(my $socket, AF_UNIX, SOCK_STREAM, 0) or die;
    connect($socket, pack_sockaddr_un("$dir/socket")) or die "connect: $!";
    syswrite($socket, "call $_");
    sysread($socket, my $back, 100);
    $back eq "call $_" or die "call $_: $back";
    shutdown($socket, 1) if $_ % 2;
}
"#;

pub(crate) fn perl(script: &str, dir: &Path) -> Vec<std::ffi::OsString> {
    ["perl", "-e", script].map(Into::into).into_iter().chain([dir.into()]).collect()
}

#[test]
fn lab_a_server_is_still_found_by_its_names() {
    let Some(bed) = Bed::borrow("server") else { return };
    let dir = bed.file("server");
    fs::create_dir(&dir).unwrap();
    let mut server = bed.start(bed.program("server", perl(SERVER, &dir)));
    eventually("it listens", || if dir.join("socket").exists() { Ok(()) } else { Err("it does not".into()) });
    let mut client = bed.start(bed.program("client", perl(CLIENT, &dir)));
    let rounds = || file_of(&dir, "rounds").parse::<u32>().unwrap();
    let talk = |what| {
        let before = rounds();
        eventually(what, || if rounds() > before + 20 { Ok(()) } else { Err(format!("{} rounds", rounds())) });
    };
    for target in ["node2", "node3", "home", "node2", "node3", "node2"] {
        // What is judged before a move from home must not change until the process stands still.
        if bed.place_of(server.pid()) == "node1" {
            fs::write(dir.join("calm"), "").unwrap();
        }
        talk("they talk while it goes");
        bed.must_move(server.pid(), target);
        // From now on those who come meanwhile wait, as for a busy server.
        let _ = fs::remove_file(dir.join("calm"));
        talk("it takes new connections there");
    }
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut client).success());
    // On a busy machine, one program would not finish all 2200 calls in time.
    for _ in 0..5 {
        assert!(bed::status(&mut bed.start(bed.program("crowd", perl(CROWD, &dir)))).success());
    }
    // Who has not been accepted yet goes around with it.
    fs::write(dir.join("busy"), "").unwrap();
    let mut caller = bed.start(bed.program("caller", perl(CALLER, &dir)));
    file_of(&dir, "called");
    for target in ["node3", "home", "node2"] {
        bed.must_move(server.pid(), target);
    }
    fs::remove_file(dir.join("busy")).unwrap();
    assert!(bed::status(&mut caller).success());
    bed.signal(server.pid(), "TERM");
    assert_eq!(bed::status(&mut server).code(), Some(3));
    assert!(!dir.join("socket").exists());
    bed.assert_nothing_left();
}

/// Sends numbers to a log until it is told to stop: by a connection from home, by one that it makes away and keeps, and by new ones.
const LOGGING: &str = r#"
use strict; use Socket;
my ($dir, $log) = @ARGV;
my $open = sub { socket(my $socket, AF_UNIX, SOCK_DGRAM, 0) or die; connect($socket, pack_sockaddr_un($log)) or die "connect: $!"; $socket };
my %count;
my $say = sub { my ($socket, $from) = @_; defined syswrite($socket, "$from " . ($count{$from}++ || 0)) or die "write: $!" };
my ($home, $away) = $open->();
until (-e "$dir/stop") {
    $say->($home, 'home');
    $say->($away ||= $open->(), 'away') if -e "$dir/is-away";
    $say->($open->(), 'new');
    select(undef, undef, undef, 0.005);
}
"#;

/// Receives them, each once, and in order from each connection.
const LOG: &str = r#"
use strict; use Socket;
my ($dir, $log) = @ARGV;
socket(my $socket, AF_UNIX, SOCK_DGRAM, 0) or die; umask(0); bind($socket, pack_sockaddr_un($log)) or die "bind: $!";
my %next;
while (defined recv($socket, my $line, 100, 0)) {
    my ($from, $number) = split(' ', $line);
    my $is_next = $number == ($next{$from}++ || 0);
    open(my $file, '>', "$dir/$from.new") or die; print $file $is_next ? $number : "'$line' after $next{$from} others"; close $file;
    rename("$dir/$from.new", "$dir/$from.last");
    $is_next or die;
}
"#;

#[test]
fn lab_a_guest_writes_to_homes_log() {
    // Each node has a /run of its own.
    const PLACE: &str = "/run/log-of-home";
    let Some(bed) = Bed::boot_with("log", 3, false, &[&format!("moving.sockets=[\"{PLACE}\"]")]) else { return };
    let dir = bed.file("log");
    fs::create_dir(&dir).unwrap();
    let argv = |script: &str| perl(script, &dir).into_iter().chain([PLACE.into()]).collect();
    let _log = bed.start(bed.program("log", argv(LOG)));
    for node in 1..3 {
        // Something of the node's own.
        assert!(bed.node(node).output(Exec::new(["touch", PLACE])).unwrap().0.success());
    }
    eventually("there is a log", || {
        let (status, _) = bed.node(0).output(Exec::new(["test", "-S", PLACE])).unwrap();
        if status.success() { Ok(()) } else { Err("there is none".into()) }
    });
    let mut program = bed.start(bed.program("logging", argv(LOGGING)));
    let last = |from: &str| {
        let text = file_of(&dir, &format!("{from}.last"));
        text.parse::<u32>().unwrap_or_else(|_| panic!("the log got {text}"))
    };
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(program.pid(), target);
        fs::write(dir.join("is-away"), "").unwrap();
        for from in ["home", "away", "new"] {
            let before = last(from);
            eventually("it writes from there", || if last(from) > before + 10 { Ok(()) } else { Err(format!("{} lines", last(from))) });
        }
    }
    fs::write(dir.join("stop"), "").unwrap();
    assert!(bed::status(&mut program).success());
    bed.assert_nothing_left();
}

/// Answers datagrams: to whom it sees as the sender, with the name that it sees.
const ANSWERING: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my @own = map { socket(my $socket, AF_UNIX, SOCK_DGRAM, 0) or die; bind($socket, pack_sockaddr_un($_)) or die "bind: $!"; $socket }
    ("/run/answering", "\0answering");
open(my $file, '>', "$dir/answers") or die; close $file;
while (1) {
    my $set = ''; vec($set, fileno $_, 1) = 1 for @own;
    select($set, undef, undef, undef) > 0 or next;
    select(undef, undef, undef, 0.005) while -e "$dir/busy";
    for my $socket (grep { vec($set, fileno $_, 1) } @own) {
        my $from = recv($socket, my $text, 1 << 16, 0) // die "recv: $!";
        exit 3 if $text eq 'end';
        defined send($socket, "$text for " . unpack_sockaddr_un($from), 0, $from) or die "answer to " . unpack_sockaddr_un($from) . ": $!";
    }
}
"#;

/// Asks it, from two sockets that it keeps, and from new ones unless it is to be calm. Answers must come from the names that were asked.
const ASKING: &str = r#"
use strict; use Socket;
my ($dir) = @ARGV;
my $bind = sub { socket(my $socket, AF_UNIX, SOCK_DGRAM, 0) or die; bind($socket, pack_sockaddr_un($_[0])) or die "bind: $!"; [$socket, $_[0]] };
my @kept = map { $bind->($_) } ("/run/asking", "\0asking");
my $round = 0;
until (-e "$dir/end") {
    $round++;
    my @new = -e "$dir/calm" ? () : map { $bind->($_) } ("/run/asking-$round", "\0asking-$round");
    for my $name ("/run/answering", "\0answering") {
        for (@kept, @new) {
            my ($socket, $own) = @$_;
            defined send($socket, $round, 0, pack_sockaddr_un($name)) or die "ask: $!";
            my $from = recv($socket, my $text, 1 << 16, 0) // die "recv: $!";
            $text eq "$round for $own" && unpack_sockaddr_un($from) eq $name or die "'$text' from " . unpack_sockaddr_un($from);
        }
    }
    unlink("/run/asking-$round");
    open(my $file, '>', "$dir/rounds.new") or die; print $file $round; close $file; rename("$dir/rounds.new", "$dir/rounds");
}
defined send($kept[0][0], 'end', 0, pack_sockaddr_un("/run/answering")) or die;
"#;

#[test]
fn lab_a_guest_answers_by_the_names_that_it_sees() {
    // Each node has a /run of its own, and abstract names.
    let Some(bed) = Bed::boot("names", 3, false) else { return };
    bed.throttle();
    let dir = bed.file("names");
    fs::create_dir(&dir).unwrap();
    let mut answering = bed.start(bed.program("answering", perl(ANSWERING, &dir)));
    file_of(&dir, "answers");
    let mut asking = bed.start(bed.program("asking", perl(ASKING, &dir)));
    let rounds = || file_of(&dir, "rounds").parse::<u32>().unwrap();
    let talk = || {
        let before = rounds();
        eventually("they talk", || if rounds() > before + 10 { Ok(()) } else { Err(format!("{} rounds", rounds())) });
    };
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(answering.pid(), target);
        talk();
    }
    // A question that it has not read goes around with it.
    fs::write(dir.join("busy"), "").unwrap();
    bed.must_move(answering.pid(), "node3");
    bed.must_move(answering.pid(), "node2");
    fs::remove_file(dir.join("busy")).unwrap();
    talk();
    // Who asks knows names of which it has not heard at its new node.
    fs::write(dir.join("calm"), "").unwrap();
    talk();
    for target in ["node3", "node2"] {
        bed.must_move(asking.pid(), target);
        talk();
    }
    fs::write(dir.join("end"), "").unwrap();
    assert!(bed::status(&mut asking).success());
    assert_eq!(bed::status(&mut answering).code(), Some(3));
    bed.assert_nothing_left();
    eventually("no file is left for a name", || {
        let (_, found) = bed.node(1).output(Exec::new(["sh", "-c", "ls /run | grep -e asking -e answering"])).unwrap();
        if found.is_empty() { Ok(()) } else { Err(found) }
    });
}
