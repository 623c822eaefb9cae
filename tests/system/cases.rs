//! Runs each program of `tests/cases/` unmoved and through each kind of move, and compares the results. `cases.sh` does that for one program.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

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

/// Runs the cases that `build` applies to, each as `copies` siblings that move at the same moment.
fn run(bed: &Bed, way: &str, build: &str, copies: usize) {
    for case in cases() {
        let applies = match case.extension().and_then(|extension| extension.to_str()) {
            Some("go") => build == "go",
            Some("c") => build != "go",
            _ => build == "glibc",
        };
        if applies {
            let mark = format!("{way}{copies}-{}", case.file_name().unwrap().to_str().unwrap().replace('.', "-"));
            Scenario::start(bed, &mark, include_str!("cases.sh"), &["compare", case.to_str().unwrap(), way, build, &copies.to_string()])
                .finish();
        }
    }
}

fn run_all(way: &str, nodes: usize) {
    let Some(bed) = Bed::boot(&format!("cases-{way}"), nodes, false) else { return };
    run(&bed, way, "glibc", 1);
    bed.assert_nothing_left();
}

fn run_all_ways(build: &str, compiler: &str, copies: &[usize]) {
    if Command::new(compiler).output().is_err() {
        return println!("skipped: no {compiler}, which `cargo xtask setup` installs");
    }
    let Some(bed) = Bed::boot(&format!("cases-{build}"), 3, false) else { return };
    for way in ["move", "hop", "rebuild", "park", "checkpoint"] {
        copies.iter().for_each(|copies| run(&bed, way, build, *copies));
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_no_case_notices_its_siblings() {
    run_all_ways("glibc", "gcc", &[3]);
}

#[test]
fn lab_no_case_notices_with_static_glibc() {
    run_all_ways("static", "gcc", &[1, 3]);
}

#[test]
fn lab_no_case_notices_with_musl() {
    run_all_ways("musl", "musl-gcc", &[1, 3]);
}

#[test]
fn lab_no_case_notices_in_go() {
    run_all_ways("go", "go", &[1, 3]);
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
