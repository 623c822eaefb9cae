//! Random programs give the same results with moves as at home.

use clap::ValueEnum;
use mosix_lab::StopFlag;
use pvm_bench::differential::program::Subject;
use pvm_bench::differential::{Options, run};

use crate::bed;

#[test]
fn lab_random_programs_give_the_results_of_home() {
    let Some((lab, _dir)) = bed::lab("differential", 3) else { return };
    let subjects = Subject::value_variants().to_vec();
    let options =
        Options { seed: 1, programs: 60, subjects, replay: None, dirs: Vec::new(), jobs: 2, keep_going: false, config: Vec::new() };
    let report = run(&lab, &options, &StopFlag::default(), |difference| println!("{difference}")).unwrap();
    println!("{report:#?}");
    assert!(report.differences.is_empty() && report.programs == options.programs, "{report:#?}");
    assert!(report.moves.done >= options.programs / 2, "too few moves to test anything: {report:#?}");
}

/// Replays each program, given as steps with commas between them, in all of the tester's directories. No move may be refused.
fn assert_same(id: &str, programs: &[&str]) {
    let Some((lab, _dir)) = bed::lab(id, 3) else { return };
    let ending = "1 leave, 2 leave, 0 inspect";
    let steps = programs.iter().chain([&ending]).flat_map(|program| program.split(',')).map(|step| step.parse().unwrap());
    let replay = Some(steps.collect());
    let options =
        Options { seed: 0, programs: 2, subjects: Vec::new(), replay, dirs: Vec::new(), jobs: 2, keep_going: false, config: Vec::new() };
    let report = run(&lab, &options, &StopFlag::default(), |difference| println!("{difference}")).unwrap();
    assert!(report.differences.is_empty() && report.moves.refused.is_empty(), "{report:#?}");
}

#[test]
fn lab_files_keep_their_identity_without_their_names() {
    assert_same(
        "nameless",
        &[
            // Deleted before the first move, and deleted away.
            "1 open f a rw, 1 unlink a, 1 fidentity f, 1 move node2, 1 fidentity f",
            "1 open g b rwc, 1 write g 100 1, 1 unlink b, 1 fidentity g, 1 move node3, 1 fidentity g, 1 fidentity f, 1 write g 7 2",
            // The recall finds a file with another name.
            "1 open h d/a rw, 2 link d/a c, 2 unlink d/a, 1 fidentity h, 1 move node2, 1 write h 7 3, 2 cat c, 1 mkfifo fifo",
            "1 fidentity f, 1 fidentity g, 1 fidentity h, 1 pread g 0 4000, 1 write h 7 4, 1 fstat h, 2 cat c",
        ],
    );
}

#[test]
fn lab_a_new_hard_link_shows_at_the_old_name() {
    assert_same(
        "links",
        &["1 move node2, 1 stat a, 2 link a d/b, 1 stat a, 1 stat mapped, 2 link mapped b, 2 put b wca 7 1, 1 stat mapped"],
    );
}

#[test]
fn lab_a_file_that_was_locked_at_the_move_stays_one_file() {
    assert_same(
        "reopened",
        &[
            "2 open l locked rw, 1 open l locked rw, 1 setlk l exclusive 0 5, 1 flock l shared, 1 fidentity l, 1 move node2, 1 fidentity l",
            "1 open m locked rw, 1 getlk m exclusive 0 5, 1 setlk m exclusive 0 10, 1 setlk m unlock 0 2, 2 getlk l shared 0 2",
            "1 move node1, 2 getlk l shared 5 5, 1 setlk m shared 0 0, 2 getlk l shared 0 0, 2 flock l exclusive",
            "1 close m, 2 getlk l exclusive 0 0, 1 close l, 2 flock l exclusive, 2 close l",
            // Opened again only at home.
            "3 open l a rw, 3 seek l 7, 3 setlk l exclusive 0 0, 3 move node3, 3 move node1, 3 fidentity l, 2 open l a rw, 2 getlk l shared 0 0",
            "3 open m a rw, 2 getlk l shared 0 0, 3 setlk m exclusive 0 5, 3 close m, 2 getlk l shared 0 0, 3 tell l, 3 fidentity l",
        ],
    );
}

#[test]
fn lab_a_refused_conversion_of_a_flock_leaves_no_lock() {
    assert_same(
        "conversion",
        &[
            "2 move node2, 2 open l locked rw, 1 open l locked rw, 1 flock l shared, 2 flock l shared, 2 setlk l exclusive 0 0",
            "2 flock l exclusive, 1 flock l exclusive, 2 move node1, 1 setlk l shared 5 0, 2 tell l, 1 close l, 2 close l",
        ],
    );
}

#[test]
fn lab_an_append_moves_the_position_to_the_end() {
    assert_same(
        "appends",
        &[
            "1 open f a rwa, 2 open f a wa, 1 unlink a, 1 move node2, 1 write f 7 1, 1 read f 100, 1 tell f",
            "2 write f 100 2, 1 write f 7 3, 1 read f 100, 2 write f 100 4, 1 write f 7 5, 1 tell f, 1 seek f 7, 1 read f 100",
        ],
    );
}

#[test]
fn lab_a_seek_moves_a_shared_position_for_all() {
    assert_same(
        "seeks",
        &[
            // The guest seeks to where it has been itself, and into what it has just read.
            "1 move node2, 2 write shared 4000 1, 1 seek shared 0, 1 read shared 100, 2 read shared 100, 1 seek shared 7, 1 read shared 7",
            "1 skip shared 100, 2 tell shared, 1 seek-end shared, 2 tell shared, 1 skip shared -7000, 1 pwrite log 0 7 1, 2 tell log",
            "1 move node1, 2 seek shared 1, 1 seek shared 4000, 2 tell shared",
        ],
    );
}

#[test]
fn lab_a_pending_connection_does_not_prevent_a_recall_for_another_process() {
    let steps =
        "2 tcp-listen l, 2 move node3, 2 map m mapped rw, 1 tcp-connect c, 1 send c 7 1, 1 cat mapped, 2 tcp-accept a l, 2 receive a 7";
    assert_same("pending", &[steps]);
}
