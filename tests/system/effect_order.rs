//! No effect between a guest and its home overtakes an earlier one of another kind. `effect_order.py` tries each pair.

use crate::bed::{Bed, PATIENCE};
use crate::scenario::Scenario;

/// A run makes thousands of round trips, and on a busy machine each waits for a CPU several times.
fn run(direction: &str) {
    let Some(bed) = Bed::borrow(&format!("order{direction}")) else { return };
    let arguments = ["pairs", concat!(env!("CARGO_MANIFEST_DIR"), "/system/effect_order.py"), direction, "3"];
    Scenario::start(&bed, "order", include_str!("effect_order.sh"), &arguments).finish_within(PATIENCE * 4);
    bed.assert_nothing_left();
}

#[test]
fn lab_home_sees_the_effects_of_a_guest_in_order() {
    run("out");
}

#[test]
fn lab_a_guest_sees_the_effects_of_home_in_order() {
    run("in");
}
