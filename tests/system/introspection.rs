//! A guest examines itself through `/proc`, traces its children and starts sandboxes. `introspection.py` has the cases.

use std::io::{BufRead, BufReader, Write};

use mosix_lab::Child;

use crate::bed::{Bed, eventually};

fn start(bed: &Bed) -> (Child, impl FnMut(&str) -> String) {
    let ((stdin, mut orders), (answers, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let words = vec!["/usr/bin/python3".into(), "-c".into(), include_str!("introspection.py").into(), bed.file("").into()];
    let child = bed.start(bed.program("introspection", words).stdin(stdin).stdout(stdout));
    let mut answers = BufReader::new(answers).lines().map(Result::unwrap);
    (child, move |case| {
        writeln!(orders, "{case}").unwrap();
        answers.next().unwrap()
    })
}

#[test]
fn lab_start_times_stay_and_cpu_times_grow() {
    let Some(bed) = Bed::boot_with("start-times", 3, false, &[crate::bed::NO_REBUILD]) else { return };
    let (child, mut ask) = start(&bed);
    for target in ["node2", "node3", "home", "node2"] {
        let (newest, before, ticks) = (ask("fork"), ask("start_times"), ask("ticks").parse::<u64>().unwrap());
        if target == "node3" {
            bed.must_move(newest.parse().unwrap(), target);
        }
        bed.must_move(child.pid(), target);
        assert_eq!(ask("start_times"), before, "on {target}");
        assert!(ask("ticks").parse::<u64>().unwrap() > ticks, "on {target}");
        assert_eq!(ask("sees_addresses"), "[True, False]", "on {target}");
    }
}

#[test]
fn lab_mounts_sandboxes_and_tracing_work_as_at_home() {
    let Some(bed) = Bed::boot("sandbox", 2, false) else { return };
    let (child, mut ask) = start(&bed);
    let pid = child.pid();
    for cases in [&["unreachable_mounts", "lock_of_read_only_file", "fifo_of_traced_child"][..], &["sandbox", "unreachable_mounts"]]
        .map(|cases| cases.iter().map(|case| (*case, ask(case))).collect::<Vec<_>>())
    {
        eventually("the last recall has ended", || if bed.is_moving(pid) { Err(String::new()) } else { Ok(()) });
        bed.must_move(pid, "node2");
        cases.into_iter().for_each(|(case, at_home)| assert_eq!(ask(case), at_home, "{case}"));
    }
}
