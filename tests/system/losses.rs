//! The user of a process that is lost with its holder is told. The scenario is in `losses.sh`.

use crate::bed::Bed;
use crate::scenario::Scenario;

#[test]
fn lab_a_lost_job_gets_one_line_on_its_standard_error() {
    let Some(bed) = Bed::boot("loss-line", 2, false) else { return };
    let scenario = Scenario::start(&bed, "losses", include_str!("losses.sh"), &["losses"]);
    scenario.await_file("away");
    bed.set_link(1, false);
    scenario.finish();
}
