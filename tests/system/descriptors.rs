//! File descriptors pass through a guest's Unix connections, in order with the data around them.

use std::io::{BufRead, BufReader, Write};

use crate::bed::Bed;

#[test]
fn lab_descriptors_pass_between_home_and_guests() {
    let Some(bed) = Bed::borrow("descriptors") else { return };
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = ["python3", "-c", include_str!("descriptors.py")].map(Into::into);
    let _parent = bed.start(bed.program("descriptors", words.into()).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    for case in ["to_guest", "from_guest", "between_guests", "to_listener"] {
        writeln!(orders, "{case}").unwrap();
        for (pid, target) in answers.next().unwrap().split(' ').zip(["node2", "node3"]) {
            bed.must_move(pid.parse().unwrap(), target);
        }
        writeln!(orders, "begin").unwrap();
        assert_eq!(answers.next().as_deref(), Some("{0}"), "{case}");
    }
}
