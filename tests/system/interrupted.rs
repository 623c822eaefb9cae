//! Calls that never fail with EINTR at home do not do so because a guest's filter holds them. `interrupted.c` makes them.

use std::io::{BufRead, BufReader, Write};

use crate::bed::Bed;

#[test]
fn lab_a_signal_does_not_make_a_held_call_fail() {
    assert_no_call_fails("eintr", "-pie");
}

#[test]
fn lab_a_signal_does_not_make_a_held_call_of_a_static_program_fail() {
    assert_no_call_fails("eintr-static", "-static");
}

fn assert_no_call_fails(name: &str, linking: &str) {
    let Some(bed) = Bed::boot(name, 3, false) else { return };
    let program = bed.compile("interrupted", include_str!("interrupted.c"), &[linking]);
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let child = bed.start(bed.program("eintr", vec![program.into()]).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    assert_eq!(answers.next().unwrap(), "ready");
    let mut ask = |order: &str| {
        writeln!(orders, "{order}").unwrap();
        answers.next().unwrap()
    };
    assert_eq!(ask("run"), "none", "unmoved");
    for node in ["node2", "node1", "node3"] {
        bed.must_move(child.pid(), node);
        assert_eq!(ask("run"), "none", "on {node}");
    }
    assert_eq!([ask("exec"), ask("run"), bed.place_of(child.pid())], ["ready", "none", "node3"]);
}
