//! A guest makes calls that only its home can run: it comes home, and notices nothing.

use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};

use mosix_lab::Child;

use crate::bed::{Bed, eventually};
use crate::home_trees::separate;
use crate::members::ctl;

/// One side of `recalls.py`.
struct Side {
    child: Child,
    orders: PipeWriter,
    answers: BufReader<PipeReader>,
}

impl Side {
    fn start(bed: &Bed, role: &str) -> Self {
        let ((stdin, orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let words = ["python3", "-c", include_str!("recalls.py"), role, "/srv/job"].map(Into::into);
        let child = bed.start(bed.program(role, words.into()).stdin(stdin).stdout(stdout));
        let mut side = Self { child, orders, answers: BufReader::new(answers) };
        side.run("nothing");
        side
    }

    fn run(&mut self, case: &str) -> String {
        writeln!(self.orders, "{case}").unwrap();
        let mut answer = String::new();
        self.answers.read_line(&mut answer).unwrap();
        answer.trim_end().to_owned()
    }
}

fn start(bed: &Bed) -> (Side, Side) {
    separate(bed);
    (Side::start(bed, "home"), Side::start(bed, "guest"))
}

/// Sends the guest away, has it run the case, and expects it at home with the right result.
fn assert_recalled(bed: &Bed, (home, guest): &mut (Side, Side), case: &str) {
    let pid = guest.child.pid();
    bed.must_move(pid, "node2");
    assert_eq!(home.run(case), "None");
    assert_eq!(guest.run(case), case);
    eventually(case, || if bed.place_of(pid) == "node1" && !bed.is_moving(pid) { Ok(()) } else { Err(bed.place_of(pid)) });
}

#[test]
fn lab_calls_that_need_home_run_there() {
    let Some(bed) = Bed::boot("recalls", 3, false) else { return };
    let mut sides = start(&bed);
    for case in ["system_v", "fifo", "directory_lock", "mapping", "unix_path", "unix_abstract", "loopback", "in_a_thread", "inotify"] {
        assert_recalled(&bed, &mut sides, case);
    }
    let pid = sides.1.child.pid();
    bed.must_stay(pid, "node2", "inotify");
    let explained = ctl(&bed, 0, &["explain", "--details", &pid.to_string()]).unwrap();
    assert!(explained.contains("had to come home for inotify_init1(2)") && explained.contains("flock(2) of /srv/job"), "{explained}");
}

#[test]
fn lab_new_namespaces_and_datagrams_to_unknown_sockets_need_home() {
    let Some(bed) = Bed::boot("unknown", 3, false) else { return };
    let mut sides = start(&bed);
    for case in ["clone3", "datagram", "message", "messages"] {
        assert_recalled(&bed, &mut sides, case);
    }
    let guest = &mut sides.1;
    bed.must_move(guest.child.pid(), "node2");
    assert_eq!((guest.run("new_thread"), bed.place_of(guest.child.pid())), ("new_thread".into(), "node2".into()));
    assert_eq!(guest.run("seccomp_listener"), "seccomp_listener");
}

#[test]
fn lab_a_guest_stays_at_home_with_a_pipe_that_it_was_sent_there() {
    let Some(bed) = Bed::boot_with("passed-pipe", 3, false, &[crate::bed::NO_REBUILD]) else { return };
    let mut sides = start(&bed);
    assert_recalled(&bed, &mut sides, "passed_pipe");
    let guest = &mut sides.1;
    bed.must_stay(guest.child.pid(), "node2", "shares a pipe");
    assert_eq!(guest.run("close_pipe"), "close_pipe");
    bed.must_move(guest.child.pid(), "node2");
}

#[test]
fn lab_a_guest_that_waits_for_the_other_end_of_a_shared_fifo_comes_home() {
    let Some(bed) = Bed::borrow("shared-fifo") else { return };
    let (fifo, (stdin, mut orders)) = (bed.file("fifo"), std::io::pipe().unwrap());
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let script = r#"read -r line; read -r line <"$1"; exit "$line""#;
    let mut child = bed.start(bed.script("shared-fifo", script, &[&fifo]).stdin(stdin));
    let pid = child.pid();
    bed.must_move(pid, "node2");
    writeln!(orders).unwrap();
    eventually("it is home", || if bed.place_of(pid) == "node1" && !bed.is_moving(pid) { Ok(()) } else { Err(bed.place_of(pid)) });
    std::fs::write(&fifo, "7\n").unwrap();
    assert_eq!(crate::bed::status(&mut child).code(), Some(7));
}

#[test]
fn lab_a_guest_with_the_addresses_of_home_reaches_its_abstract_sockets() {
    let Some(bed) = Bed::boot_with("abstract", 3, false, &["moving.home_network=true"]) else { return };
    let mut sides = start(&bed);
    assert_recalled(&bed, &mut sides, "datagram");
    assert_recalled(&bed, &mut sides, "message");
    assert_recalled(&bed, &mut sides, "unix_abstract");
    let (home, guest) = &mut sides;
    bed.must_move(guest.child.pid(), "node3");
    assert_eq!((home.run("loopback"), guest.run("loopback")), ("None".into(), "loopback".into()));
    assert_eq!(bed.place_of(guest.child.pid()), "node3");
}

#[test]
fn lab_orphans_and_their_relatives_come_home_for_a_call() {
    let Some(bed) = Bed::boot("orphans", 3, false) else { return };
    let (mut home, mut guest) = start(&bed);
    assert_eq!(home.run("system_v"), "None");
    for case in ["beside_an_orphan", "large_deleted_file", "orphan", "left_behind", "daemon"] {
        if case == "daemon" {
            guest = Side::start(&bed, "guest");
        }
        let pid = guest.child.pid();
        if bed.place_of(pid) != "node2" {
            bed.must_move(pid, "node2");
        }
        assert_eq!(guest.run(case), case);
        eventually("its move has ended", || if bed.is_moving(pid) { Err(case.into()) } else { Ok(()) });
    }
}

#[test]
fn lab_a_call_fails_if_its_process_cannot_come_home() {
    let Some(bed) = Bed::boot("stranded", 3, false) else { return };
    let (_, mut guest) = start(&bed);
    bed.must_move(guest.child.pid(), "node2");
    guest.run("lock_by_mapping");
    assert_eq!(guest.run("stranded"), "stranded");
    eventually("an event names the call", || {
        let events = ctl(&bed, 0, &["events"])?;
        if events.contains("shmget(2) has failed") { Ok(()) } else { Err(events) }
    });
}

/// Each program reads a file that its caller cannot.
#[test]
fn lab_set_id_and_execute_only_programs_run_at_home() {
    const SCRIPT: &str = r#"cd /srv/job; echo secret >secret; chmod 600 secret; chmod 755 .
        install -m 4755 /usr/bin/cat set-user-id; install -m 711 /usr/bin/echo execute-only
        exec setpriv --reuid 65534 --regid 65534 --clear-groups bash -c 'echo ready; while read -r line; do eval "$line" 2>&1; done'"#;
    let Some(bed) = Bed::boot("set-id", 3, false) else { return };
    separate(&bed);
    let ((stdin, orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let child = bed.start(bed.script("set-id", SCRIPT, &[]).stdin(stdin).stdout(stdout));
    let mut shell = Side { child, orders, answers: BufReader::new(answers) };
    assert_eq!(shell.run(":"), "ready");
    for command in ["./set-user-id secret", "./execute-only ran", "{ chage -l nobody 2>&1; echo $?; } | tail -n 1"] {
        let (pid, unmoved) = (shell.child.pid(), shell.run(command));
        bed.must_move(pid, "node2");
        assert_eq!(shell.run(command), unmoved, "{command}");
        eventually(command, || if bed.place_of(pid) == "node1" && !bed.is_moving(pid) { Ok(()) } else { Err(bed.place_of(pid)) });
    }
}

/// Is recalled, and exits as soon as it runs again.
const HASTY: &str = r#"
#include <pthread.h>
#include <sys/inotify.h>
#include <unistd.h>
static void *idle(void *argument) { for (;;) pause(); }
int main(void) {
    for (int count = 0; count < 100; count++) pthread_create(&(pthread_t){0}, 0, idle, 0);
    _exit(inotify_init() < 0 ? 1 : 7);
}
"#;

#[test]
fn lab_an_exit_right_after_a_move_kills_no_relative() {
    for precopy in ["moving.precopy=true", "moving.precopy=false"] {
        let Some(bed) = Bed::boot_with("hasty", 2, false, &[precopy, crate::precopy::LONG_LEASE]) else { return };
        bed.throttle();
        let program = bed.compile("hasty", HASTY, &["-pthread"]);
        let ((stdin, orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
        let child =
            bed.start(bed.script("hasty", r#"while read -r line; do "$1"; echo $?; done"#, &[&program]).stdin(stdin).stdout(stdout));
        let mut shell = Side { child, orders, answers: BufReader::new(answers) };
        for _ in 0..4 {
            bed.must_move(shell.child.pid(), "node2");
            assert_eq!(shell.run(""), "7", "{precopy}");
        }
    }
}

#[test]
fn lab_a_recall_outlasts_the_root_of_its_group() {
    let Some(bed) = Bed::borrow("rootless") else { return };
    for seconds in ["0.01", "0.03", "0.09"] {
        let ((stdin, mut orders), fifo) = (std::io::pipe().unwrap(), bed.file(seconds));
        let child = bed.start(bed.script("rootless", r#"read -r seconds; mkfifo "$1" & sleep "$seconds""#, &[&fifo]).stdin(stdin));
        bed.must_move(child.pid(), "node2");
        writeln!(orders, "{seconds}").unwrap();
        eventually("the orphan's call has run", || fifo.metadata().map_err(|error| format!("after {seconds} s: {error}")));
    }
}
