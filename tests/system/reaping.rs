//! When a parent has killed a moved child, wait(2) returns, and the child has exited by then. `reaping.py` has the cases.

use std::io::{BufRead, BufReader, Write};

use crate::bed::{Bed, eventually};

/// Runs the cases with the child on `node2`.
fn assert_right(bed: Option<Bed>, parent_node: Option<&str>, cases: &[&str]) {
    let (Some(bed), name) = (bed, "reaping") else { return };
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = vec!["/usr/bin/python3".into(), "-c".into(), include_str!("reaping.py").into(), bed.file("").into()];
    let _parent = bed.start(bed.program(name, words).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    let parent = answers.next().unwrap().parse().unwrap();
    if let Some(node) = parent_node {
        bed.must_move(parent, node);
    }
    let mut wrong = Vec::new();
    for case in cases {
        writeln!(orders, "{case}").unwrap();
        let child = answers.next().unwrap().parse().unwrap();
        bed.must_move(child, "node2");
        eventually("only the copy is left", || {
            Some(bed.places(name)).filter(|on| on.len() > 2).map_or(Ok(()), |on| Err(format!("{on:?}, {wrong:?}")))
        });
        writeln!(orders, "begin").unwrap();
        wrong.extend(Some(answers.next().unwrap()).filter(|answer| answer != "True").map(|answer| (case, answer)));
    }
    assert_eq!(wrong, []);
    drop(orders);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_killed_child_has_exited_when_it_is_reaped() {
    assert_right(Bed::borrow("reaped"), None, &["input_is_closed", "writes_no_more", "keeps_its_lock_while_it_writes"]);
}

#[test]
fn lab_a_child_is_reaped_before_its_output_is_read() {
    let cases = [
        "killed_at_a_full_pipe",
        "terminated_at_a_full_pipe",
        "exits_at_a_full_pipe",
        "terminated_at_a_full_socket",
        "terminated_at_a_full_terminal",
    ];
    assert_right(Bed::borrow("unreaped"), None, &cases);
}

#[test]
fn lab_a_remote_parent_reaps_a_child_on_another_node() {
    assert_right(Bed::borrow("reaper"), Some("node3"), &["writes_no_more", "terminated_at_a_full_pipe", "killed_at_a_full_pipe"]);
}

#[test]
fn lab_a_server_can_be_started_again_when_it_is_reaped() {
    assert_right(Bed::boot("rebound", 2, false), None, &["port_is_free", "port_bound_away_is_free", "abstract_name_is_free"]);
}

#[test]
fn lab_a_port_is_reserved_exactly_while_a_guest_listens() {
    assert_right(Bed::boot("released", 2, false), None, &["port_is_free_while_a_connection_lasts", "port_follows_a_daemon"]);
}

#[test]
fn lab_input_does_not_overtake_a_signal() {
    assert_right(Bed::borrow("overtake"), None, &["signal_precedes_input", "signal_precedes_end_of_file"]);
}

#[test]
fn lab_signals_reach_children_that_have_just_been_started() {
    assert_right(Bed::borrow("newborn"), None, &["group_is_terminated", "group_is_killed", "pid_file_names_a_process"]);
}

#[test]
fn lab_the_first_write_to_a_pipe_without_a_reader_fails() {
    assert_right(Bed::borrow("readerless"), None, &["sees_that_its_reader_has_closed"]);
}
