//! Timers that run out while their process is carried.

use std::fs;
use std::time::Duration;

use crate::bed::{self, Bed};

/// Sets a timer that sends SIGALRM once, waits for it, and so on; then notes how often it waited in vain, and how many signals came. Perl knows neither
/// timer_create(2) nor ppoll(2), so these are called by their numbers.
const WAITS: &str = r#"
use strict; use POSIX qw(:signal_h);
my ($kind, $rounds, $file) = @ARGV;
my ($came, $in_vain, $unblocked) = (0, 0, pack("q", 0));
sigaction(SIGALRM, POSIX::SigAction->new(sub { $came++ }));
sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGALRM));
my $nap = sub { my $limit = pack("q2", $_[0], $_[1]); syscall(271, 0, 0, $limit, $unblocked, 8) };
# struct sigevent: value, signal, SIGEV_SIGNAL
my ($event, $id) = (pack("q i i x48", 0, SIGALRM, 0), "\0" x 8);
syscall(222, 1, $event, $id) == 0 or die "timer_create: $!";
for my $round (1 .. $rounds) {
    my ($before, $us) = ($came, 3000 + $round * 7919 % 50000);
    my $when = pack("q4", 0, 0, 0, $kind eq "posix" ? $us * 1000 : $us);
    ($kind eq "posix" ? syscall(223, unpack("i", $id), 0, $when, 0) : syscall(38, 0, $when, 0)) == 0 or die "timer: $!";
    $nap->(2, 0);
    $in_vain++ if $came == $before;
}
$nap->(0, 300_000_000);
open(my $out, '>', "$file.new") or die; print $out "$in_vain in vain, $came signals"; close $out; rename("$file.new", $file);
"#;
const ROUNDS: u32 = 300;

/// Reads a descriptor that ticks every 5 ms, more slowly than it ticks, while another one is to run out at a point in time, by one clock and then the other. Notes how often
/// there was no tick for 10 s, and how often a point in time came early.
const DESCRIPTORS: &str = r#"
use strict; use Time::HiRes qw(clock_gettime CLOCK_REALTIME CLOCK_MONOTONIC);
my ($rounds, $file) = @ARGV;
my ($silent, $early) = (0, 0);
sub timer {
    my ($clock, $flags, @times) = @_;
    my ($fd, $when) = (syscall(283, $clock, 0), pack("q4", @times));
    open(my $timer, "<&=", $fd) or die "timerfd_create: $!";
    syscall(286, $fd, $flags, $when, 0) == 0 or die "timerfd_settime: $!";
    return $timer;
}
sub ticks {
    my ($timer, $limit) = @_;
    vec(my $ready = "", fileno($timer), 1) = 1;
    return select($ready, undef, undef, $limit) > 0 && sysread($timer, my $ticks, 8) == 8;
}
my $ticker = timer(CLOCK_MONOTONIC, 0, 0, 5_000_000, 0, 5_000_000);
for my $round (1 .. $rounds) {
    for my $clock (CLOCK_REALTIME, CLOCK_MONOTONIC) {
        my $due = clock_gettime($clock) + 0.7;
        my $point = timer($clock, 1, 0, 0, int($due), int(($due - int($due)) * 1e9));
        ticks($ticker, 10) or $silent++ until ticks($point, 0.02);
        $early++ if clock_gettime($clock) < $due - 1e-5;
    }
}
open(my $out, '>', "$file.new") or die; print $out "$silent silent, $early early"; close $out; rename("$file.new", $file);
"#;

#[test]
fn lab_a_timer_runs_out_once_whenever_its_process_moves() {
    let Some(bed) = Bed::borrow("timers") else { return };
    for kind in ["posix", "real"] {
        let file = bed.file(kind);
        let arguments = [WAITS.into(), kind.into(), ROUNDS.to_string().into(), file.clone().into()];
        let argv = ["perl".into(), "-e".into()].into_iter().chain(arguments).collect();
        let mut child = bed.start(bed.program(kind, argv));
        let mut targets = ["node2", "node3", "home"].into_iter().cycle();
        while !file.exists() {
            // It may end just now.
            let _ = bed.migrate(child.pid(), targets.next().unwrap());
        }
        assert!(bed::status(&mut child).success());
        assert_eq!(fs::read_to_string(&file).unwrap(), format!("0 in vain, {ROUNDS} signals"), "{kind}");
    }
    // Long enough for some moves.
    let file = bed.file("descriptors");
    let argv = ["perl".into(), "-e".into(), DESCRIPTORS.into(), "6".into(), file.clone().into()];
    let mut child = bed.start(bed.program("descriptors", argv.into()));
    for target in ["node2", "node3", "home"].into_iter().cycle().take_while(|_| !file.exists()) {
        // It may end just now.
        let _ = bed.migrate(child.pid(), target);
        std::thread::sleep(Duration::from_millis(500));
    }
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&file).unwrap(), "0 silent, 0 early");
    bed.assert_nothing_left();
}

/// Notes its monotonic clock, and how often that went back.
const CLOCK: &str = r#"
use strict; use Time::HiRes qw(clock_gettime CLOCK_MONOTONIC usleep);
my ($file, $last, $back) = ($ARGV[0], 0, 0);
while (!-e "$file.stop") {
    my $now = clock_gettime(CLOCK_MONOTONIC);
    $back++ if $now < $last;
    $last = $now;
    open(my $out, '>', "$file.new") or die; print $out "$now $back"; close $out; rename("$file.new", $file);
    usleep(10_000);
}
"#;

#[test]
fn lab_a_process_with_clocks_of_its_own_keeps_them() {
    let Some(bed) = Bed::borrow("clocks") else { return };
    // As after a restore on another machine. The clocks change with the program.
    let file = bed.file("clock");
    let ahead_s = 1e7;
    let separate = ["unshare", "--time", "--monotonic=10000000", "--boottime=10000000", "perl", "-e", CLOCK];
    let argv = separate.into_iter().map(Into::into).chain([file.clone().into()]).collect();
    let mut child = bed.start(bed.program("clock", argv));
    let look = |place: &str| {
        bed::eventually("it looks at the clock", || {
            let seen = fs::read_to_string(&file).map_err(|error| error.to_string())?;
            let own_s = Duration::from(nix::time::ClockId::CLOCK_MONOTONIC.now().unwrap()).as_secs_f64();
            let (now, back) = seen.split_once(' ').ok_or("torn")?;
            assert_eq!(back, "0", "{place}: its clock went back");
            let lead_s = now.parse::<f64>().unwrap() - own_s;
            if (lead_s - ahead_s).abs() < 60.0 { Ok(()) } else { Err(format!("{place}: {lead_s} s ahead")) }
        })
    };
    look("before");
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(child.pid(), target);
        look(target);
    }
    fs::write(file.with_extension("stop"), "").unwrap();
    assert!(bed::status(&mut child).success());
    bed.assert_nothing_left();
}
