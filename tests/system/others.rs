//! A program that is away sees other processes of its home, and they hear it; and it opens its own streams again.

use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};
use crate::forks::{Shell, at_home};

/// An ordinary user.
const USER: [&str; 6] = ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups"];

/// A program of that user, which stays at home.
fn neighbour(bed: &Bed, script: &str) -> Child {
    let argv = USER.iter().copied().chain(["sh", "-c", script]).map(Into::into);
    bed.start(bed.program("neighbour", argv.collect()))
}

#[test]
fn lab_a_guest_sees_home_and_home_hears_it() {
    let Some(bed) = Bed::borrow("others") else { return };
    let mut sleeper = neighbour(&bed, "exec sleep 1234");
    let mut listener = neighbour(&bed, "trap 'exit 5' USR1; while :; do sleep 0.1; done");
    let mut shell = Shell::start_by(&bed, "others", &USER, "sh");
    let root = shell.ask_number("echo $$");
    let first = sleeper.pid();
    // No recall follows from `/./proc`, so this reads the proxy.
    let sees = |pid: i32| format!("kill -0 {pid} && [ -d /proc/{pid} ] && xargs -0 </./proc/{pid}/cmdline || echo no");
    // These two recall the shell.
    for (command, answer) in
        [(format!("ps -o args= -p {first}"), "sleep 1234"), (format!("pgrep -f 'sleep 123[4]' | grep -cx {first}"), "1")]
    {
        bed.must_move(root, "node2");
        assert_eq!(shell.ask(&command), answer);
        bed::eventually("the recall has ended", || if bed.is_moving(root) { Err(String::new()) } else { Ok(()) });
    }
    for target in ["node2", "node3", "home", "node2"] {
        bed.must_move(root, target);
        // Other users of a holder must not see the arguments.
        assert_eq!(shell.ask(&sees(first)), if target == "home" { "sleep 1234" } else { "sleep" }, "on {target}");
        assert_eq!(shell.ask(&format!("ls /./proc | grep -cx {first}")), "1", "on {target}");
        assert_eq!(shell.ask("kill -0 $PPID; echo $?"), "0", "its parent, on {target}");
        // The pipe at home is root's.
        if target != "home" {
            assert_eq!(shell.ask("echo again >/dev/stdout"), "again", "on {target}");
        }
    }
    // One that is started later is there soon.
    let mut second = neighbour(&bed, "exec sleep 4321");
    let second_pid = second.pid();
    assert_eq!(shell.ask(&format!("until kill -0 {second_pid} 2>/dev/null; do sleep 0.1; done; echo there")), "there");
    assert_eq!(shell.ask("kill -0 1 2>/dev/null; echo $?"), "1", "what it may not do at home it may not do here");
    // What it sends them comes there, and comes from it.
    shell.order(&format!("kill -USR1 {}", listener.pid()));
    assert_eq!(bed::status(&mut listener).code(), Some(5));
    shell.order(&format!("kill {second_pid}"));
    assert!(!bed::status(&mut second).success());
    // And who waits for one goes on when that has ended.
    shell.order(&format!("tail --pid={first} -f /dev/null; echo gone"));
    bed.signal(first, "TERM");
    assert!(!bed::status(&mut sleeper).success());
    assert_eq!(shell.hear(), "gone");
    // The same with its parent.
    shell.order("while kill -0 $PPID 2>/dev/null; do sleep 0.1; done; echo orphan");
    bed.signal(shell.child.pid(), "KILL");
    assert!(!bed::status(&mut shell.child).success());
    assert_eq!(shell.hear(), "orphan");
    drop(shell);
    bed.assert_nothing_left();
}

/// Opens files until it may open no more. Ends with its limit when it is told to.
const FULL: &str = r#"
my @files; while (open(my $file, '<', '/dev/null')) { push @files, $file }
$SIG{USR1} = sub { my $limit = "\0" x 16; syscall(97, 7, $limit); exit(@files > 50 ? unpack('Q', $limit) : 1) };
syscall(7, 0, 0, 1000000) while 1;
"#;

#[test]
fn lab_who_has_no_descriptor_left_moves_with_its_limit() {
    let Some(bed) = Bed::borrow("full") else { return };
    let argv = ["sh", "-c", "ulimit -S -n 64; exec perl -e \"$1\"", "sh", FULL].map(Into::into);
    let mut child = bed.start(bed.program("full", argv.into()));
    let open = || std::fs::read_dir(format!("/proc/{}/fd", child.pid_outside().unwrap())).map_or(0, Iterator::count);
    eventually("it has opened all that it may", || if open() >= 64 { Ok(()) } else { Err(format!("{}", open())) });
    for target in ["node2", "node3", "node1"] {
        bed.must_move(child.pid(), target);
    }
    bed.signal(child.pid(), "USR1");
    assert_eq!(bed::status(&mut child).code(), Some(64));
    bed.assert_nothing_left();
}

/// Keeps a program running, and says in a file which one it is.
const WATCHDOG: &str = "while :; do sleep 1234 & echo $! >\"$1.new\"; mv \"$1.new\" \"$1\"; wait $!; done";

#[test]
fn lab_everyday_tools_deal_with_who_is_away() {
    let Some(bed) = Bed::borrow("tools") else { return };
    let mut limited = bed.start(bed.program("limited", ["timeout", "10", "sleep", "1234"].map(Into::into).into()));
    for target in ["node2", "node3"] {
        bed.must_move(limited.pid(), target);
    }
    let file = bed.file("worker");
    let mut watchdog = bed.start(bed.script("watchdog", WATCHDOG, &[&file]));
    let worker = |but: i32| {
        eventually("a program runs", || {
            let text = std::fs::read_to_string(&file).unwrap_or_default();
            text.trim().parse().ok().filter(|pid: &i32| *pid != but).ok_or(text)
        })
    };
    let mut last = worker(0);
    for target in ["node2", "node3"] {
        bed.must_move(watchdog.pid(), target);
        bed.signal(last, "TERM");
        last = worker(last);
    }
    let order = |what: &str| at_home(&bed, &format!("start-stop-daemon {what} --pid {} --exec /bin/sh", watchdog.pid()));
    assert!(order("--status").0);
    assert!(order("--stop --retry 10").0);
    assert!(!bed::status(&mut watchdog).success());
    assert_eq!(bed::status(&mut limited).code(), Some(124));
    bed.signal(last, "KILL");
    bed.assert_nothing_left();
}

#[test]
fn lab_a_proxy_does_not_keep_a_program_busy() {
    let Some(bed) = Bed::boot_with("txtbsy", 2, false, &[bed::NO_REBUILD]) else { return };
    let user = ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups"];
    let [mut guest, mut other] = ["guest", "other"].map(|mark| Shell::start_by(&bed, mark, &user, "sh"));
    let pid = guest.ask_number("echo $$");
    bed.must_move(pid, "node2");
    bed.must_move(pid, "home");
    let job = other.ask_number("dir=$(mktemp -d); cp /bin/sleep $dir/program; $dir/program 1000 & echo $!");
    eventually("it has a proxy", || {
        let found = guest.ask(&format!("echo $(exec 2>&1; stat -c %u /proc/{job}; cat /proc/{job}/comm)"));
        if found == "1000 program" { Ok(()) } else { Err(found) }
    });
    assert_eq!(other.ask("kill $!; wait; true >$dir/program; status=$?; rm -r $dir; echo $status"), "0");
    [guest, other].into_iter().for_each(Shell::finish);
    bed.assert_nothing_left();
}
