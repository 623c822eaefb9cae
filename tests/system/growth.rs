//! A process can grow after each kind of move, and a guest that has grown can come home. The scenarios are in `growth.sh`.

use mosix_api::control::Stance;

use crate::bed::Bed;
use crate::scenario::Scenario;

const SCRIPT: &str = include_str!("growth.sh");

#[test]
fn lab_stack_heap_and_mappings_grow_after_each_kind_of_move() {
    let Some(bed) = Bed::boot("grow-memory", 3, false) else { return };
    let program = bed.compile("growth", include_str!("growth.c"), &[]);
    Scenario::start(&bed, "memory", SCRIPT, &["memory", program.to_str().unwrap()]).finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_guest_with_many_children_and_files_is_recalled_saved_and_evicted() {
    let Some(bed) = Bed::boot("grow-pool", 2, false) else { return };
    let scenario = Scenario::start(&bed, "children", SCRIPT, &["children"]);
    scenario.await_file("pool64");
    scenario.await_file("evict");
    bed.order(1, Stance::Evict);
    scenario.finish();
    bed.assert_nothing_left();
}
