//! A process that has moved acquires state that a further move would lose unnoticed: it keeps that state.

use std::io::{BufRead, BufReader, Write};

use crate::bed::{Bed, eventually};

/// Prints the value of each line of input.
const PYTHON: &str = r#"
import ctypes, os, struct, sys
libc, kept = ctypes.CDLL(None), []
def landlock():
    """Forbids executing files."""
    rules = libc.syscall(444, struct.pack("Q", 1), 8, 0)
    return "unsupported" if rules < 0 else libc.syscall(446, rules, 0) or os.close(rules)
for line in sys.stdin:
    print(eval(line), flush=True)
"#;

#[test]
fn lab_a_guest_keeps_its_eventfd_semaphore_and_its_landlock_rules() {
    let Some(bed) = Bed::borrow("hidden-state") else { return };
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let child = bed.start(bed.program("hidden", ["python3", "-c", PYTHON].map(Into::into).into()).stdin(stdin).stdout(stdout));
    let (pid, mut answers) = (child.pid(), BufReader::new(answers).lines());
    let mut run = |expression: &str| {
        writeln!(orders, "{expression}").unwrap();
        answers.next().unwrap().unwrap()
    };
    let is_home =
        || eventually("it is home", || if bed.place_of(pid) == "node1" && !bed.is_moving(pid) { Ok(()) } else { Err("away".into()) });
    // PR_SET_NO_NEW_PRIVS, which Landlock needs.
    assert_eq!(run("libc.prctl(38, 1, 0, 0, 0)"), "0");

    bed.must_move(pid, "node2");
    assert_eq!(run("kept.append(os.eventfd(5, os.EFD_SEMAPHORE))"), "None");
    is_home();
    bed.must_stay(pid, "node2", "eventfd semaphore");
    assert_eq!(run("os.eventfd_read(kept[0]), os.close(kept[0])"), "(1, None)");

    bed.must_move(pid, "node2");
    let restricted = run("landlock()");
    if restricted == "unsupported" {
        return println!("skipped: the kernel has no Landlock");
    }
    assert_eq!(restricted, "None");
    is_home();
    bed.must_stay(pid, "node2", "Landlock");
}
