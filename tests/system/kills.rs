//! A guest's signals reach processes outside its tree as they would at home.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;

use nix::libc;

use crate::bed::{self, Bed, eventually};
use crate::forks::{Shell, at_home};

const USER: [&str; 6] = ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups"];

/// The state letters of the processes of a session at home, without zombies.
fn states(bed: &Bed, session: i32) -> String {
    at_home(bed, &format!("ps -o state= -s {session}")).1.replace(['\n', 'Z'], "")
}

fn await_states(bed: &Bed, session: i32, expected: &str) {
    eventually(expected, || Some(states(bed, session)).filter(|found| found != expected).map_or(Ok(()), Err));
}

/// Root's guest sees no process of another user, and the user's guest sees them as proxies.
#[test]
fn lab_a_guest_stops_and_kills_processes_and_groups_at_home() {
    let Some(bed) = Bed::borrow("kills") else { return };
    for (starter, node) in [(&[][..], "node2"), (&USER[..], "node2"), (&[][..], "home")] {
        let mut victim = Shell::start_by(&bed, "victim", &USER, "sh");
        let leader = victim.ask_number("echo $$");
        let [first, _] = [(); 2].map(|()| victim.ask_number("sleep 1000 & echo $!"));
        let mut shell = Shell::start_by(&bed, "killer", starter, "sh");
        let root = shell.ask_number("echo $$");
        bed.must_move(root, "node2");
        if node == "home" {
            bed.must_move(root, node);
        }
        let mut run = |command: String| shell.ask(&format!("{command} 2>/dev/null; echo $?"));
        assert_eq!(run(format!("kill -0 {first}")), "0");
        assert_eq!(run(format!("kill -STOP {first}")), "0");
        await_states(&bed, leader, "STS");
        assert_eq!(run(format!("kill -9 {first}")), "0");
        await_states(&bed, leader, "SS");
        assert_eq!(run(format!("kill -STOP -{leader}")), "0");
        await_states(&bed, leader, "TT");
        assert_eq!(run(format!("kill -9 -{leader}")), "0");
        await_states(&bed, leader, "");
        assert!(!bed::status(&mut victim.child).success());
        assert_eq!(run(format!("kill -0 {leader}")), "1");
        assert_eq!(bed.place_of(root), if node == "home" { "node1" } else { node });
        shell.finish();
    }
    bed.assert_nothing_left();
}

/// Starts `kills.py`. Returns the PID of its guest, and a function that runs a case there.
fn start(bed: &Bed) -> (mosix_lab::Child, i32, impl FnMut(&str) -> String + use<>) {
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = ["python3", "-c", include_str!("kills.py")].map(Into::into);
    let child = bed.start(bed.program("kills", words.into()).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines();
    let pid = answers.next().unwrap().unwrap().parse().unwrap();
    (child, pid, move |case| {
        writeln!(orders, "{case}").unwrap();
        answers.next().map_or_else(String::new, Result::unwrap)
    })
}

#[test]
fn lab_signals_to_the_own_group_arrive_once_and_need_the_present_permissions() {
    let Some(bed) = Bed::borrow("groups") else { return };
    let (mut parent, pid, mut run) = start(&bed);
    bed.must_move(pid, "node2");
    for case in ["own_group", "queued", "start_sending"] {
        assert_eq!(run(case), "True", "{case}");
    }
    for target in ["node3", "home", "node2"] {
        bed.must_move(pid, target);
    }
    for case in ["each_was_sent_once", "pidfd", "dropped_privileges"] {
        assert_eq!(run(case), "True", "{case}");
    }
    assert_eq!(run("kill_own_group"), "");
    assert_eq!(bed::status(&mut parent).signal(), Some(libc::SIGKILL));
    bed.assert_nothing_left();
}
