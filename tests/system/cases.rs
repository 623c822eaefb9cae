//! Runs each program of `tests/cases/` unmoved and through each kind of move, and compares the results. `cases.sh` does that for one program.

use std::fs;
use std::path::PathBuf;

use crate::bed::Bed;
use crate::scenario::Scenario;

/// Editors' backup and swap files are no cases.
fn is_case(name: &str) -> bool {
    !name.starts_with(['.', '#']) && !name.ends_with('~')
}

/// The cases whose names contain the value of `MOSIX_CASE`.
fn cases() -> Vec<PathBuf> {
    let wanted = std::env::var("MOSIX_CASE").unwrap_or_default();
    let entries = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/cases")).unwrap().map(Result::unwrap);
    let mut cases: Vec<_> = entries
        .filter(|entry| entry.file_name().to_str().is_some_and(|name| is_case(name) && name.contains(&wanted)))
        .map(|entry| entry.path())
        .collect();
    assert!(!cases.is_empty(), "tests/cases has no file with {wanted:?} in its name");
    cases.sort();
    cases
}

fn run_all(way: &str, nodes: usize) {
    let Some(bed) = Bed::boot(&format!("cases-{way}"), nodes, false) else { return };
    for case in cases() {
        let mark = case.file_name().unwrap().to_str().unwrap().replace('.', "-");
        Scenario::start(&bed, &mark, include_str!("cases.sh"), &["compare", case.to_str().unwrap(), way]).finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_no_case_notices_a_move() {
    run_all("move", 2);
}

#[test]
fn lab_no_case_notices_a_hop() {
    run_all("hop", 3);
}

#[test]
fn lab_no_case_notices_a_rebuild() {
    run_all("rebuild", 2);
}

#[test]
fn lab_no_case_notices_parking() {
    run_all("park", 1);
}

#[test]
fn lab_no_case_notices_a_checkpoint() {
    run_all("checkpoint", 1);
}
