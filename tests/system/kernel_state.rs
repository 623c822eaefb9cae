//! The state that the kernel holds for a process survives moves: at rest (`kernel_state.py`), and while it changes (`churn.py`).

use std::fs;

use crate::bed::Bed;
use crate::home_trees::separate;
use crate::way_home::Program;

const ROUTE: [&str; 3] = ["node2", "node3", "node1"];

#[test]
fn lab_queues_options_and_errors_survive_moves() {
    let Some(bed) = Bed::boot("kernelstate", 3, false) else { return };
    let job = separate(&bed);
    let program = Program::start(&bed, "state", include_str!("kernel_state.py"));
    program.reaches("ready");
    for node in ROUTE {
        bed.must_move(program.child.pid(), node);
    }
    fs::write(job.join("ready"), "").unwrap();
    program.succeeds();
}

fn assert_unnoticed(bed: &Bed, cases: &[&str]) {
    let pid_file = separate(bed).join("child");
    for case in cases {
        let program = Program::start(bed, case, &format!("CASE = {case:?}\n{}", include_str!("churn.py")));
        program.reaches("ready");
        let pid = fs::read_to_string(&pid_file).unwrap().parse().unwrap();
        for node in ROUTE {
            // The program passes through many states that are refused, such as a lock or a deleted name.
            bed.must_move_between(pid, node, "was not moved and runs on");
        }
        fs::remove_file(&pid_file).unwrap();
        program.succeeds();
    }
}

#[test]
fn lab_a_process_moves_while_it_changes_itself() {
    let Some(bed) = Bed::borrow("churn-self") else { return };
    assert_unnoticed(&bed, &["attributes", "threads", "signals", "memory", "zombies", "orphans"]);
}

#[test]
fn lab_a_process_moves_while_it_changes_its_files() {
    let Some(bed) = Bed::borrow("churn-files") else { return };
    assert_unnoticed(&bed, &["names", "mappings", "locks", "listings", "replacements", "redirections"]);
}
