//! A process stays while a move would shorten its call, or part it from a peer with which it passes file descriptors.

use std::fs;
use std::io::{BufRead, BufReader, Write};

use nix::libc;

use crate::bed::{Bed, eventually};

fn waits_in(bed: &Bed, call: i64, fd: u64) -> bool {
    let threads =
        bed.bodies("progress").into_iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten());
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("syscall")).ok())
        .any(|line| line.starts_with(&format!("{call} {fd:#x} ")))
}

#[test]
fn lab_a_move_is_refused_while_it_would_damage_a_call() {
    let Some(bed) = Bed::borrow("progress") else { return };
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = ["python3", "-c", include_str!("in_progress.py")].map(Into::into);
    let _parent = bed.start(bed.program("progress", words.into()).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    let pid: i32 = answers.next().unwrap().parse().unwrap();
    let mut check = |case: &str, call: Option<i64>, reason: &str, target: &str| {
        writeln!(orders, "{case}").unwrap();
        let fd: u64 = answers.next().unwrap().parse().unwrap();
        if let Some(call) = call {
            eventually("a thread waits in the call", || if waits_in(&bed, call, fd) { Ok(()) } else { Err(case.into()) });
        }
        bed.must_stay(pid, target, reason);
        writeln!(orders, "finish").unwrap();
        assert_eq!(answers.next().unwrap(), "True", "{case}");
    };
    check("queued_descriptor", None, "passes file descriptors", "node2");
    check("awaited_descriptor", Some(libc::SYS_recvmsg), "passes file descriptors", "node2");
    check("awaiting_peer", Some(libc::SYS_recvmsg), "passes file descriptors", "node2");
    for target in ["node2", "node3"] {
        check("sendmmsg", Some(libc::SYS_sendmmsg), "waits in sendmmsg(2)", target);
        check("recvmmsg", Some(libc::SYS_recvmmsg), "waits in recvmmsg(2)", target);
        check("control_buffer", Some(libc::SYS_recvmsg), "waits in recvmsg(2)", target);
        check("socket_timeout", Some(libc::SYS_read), "whose timeout would begin again", target);
        check("low_water_mark", Some(libc::SYS_read), "waits in read(2)", target);
        check("terminal_minimum", Some(libc::SYS_read), "waits in read(2)", target);
        check("zero_copy", Some(libc::SYS_sendto), "waits in sendto(2)", target);
        bed.must_move(pid, target);
    }
}
