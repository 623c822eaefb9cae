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
