//! Memory is copied while the process runs and writes. Every page must be right afterwards.

use mosix_api::control::{MemoryMode, Reply, Request};

use crate::bed::{Bed, NO_REBUILD};
use crate::victim::Victim;

/// Large processes on a busy machine: a lease that ends would be another test.
pub(crate) const LONG_LEASE: &str = "timing.lease_ms=30000";

#[test]
fn lab_every_page_arrives_on_each_route() {
    let Some(bed) = Bed::boot_with("precopy", 3, false, &[LONG_LEASE]) else { return };
    bed.throttle();
    let victim = Victim::start(&bed, "routes", 32);
    for target in ["node2", "node3", "node1", "node2", "node1"] {
        let moved = bed.must_move(victim.pid(), target);
        let modes = (moved.record.dumped, moved.record.restored, moved.patched);
        assert_eq!(modes, (MemoryMode::Patched, MemoryMode::Patched, true), "{moved:?}");
        victim.assert_right();
    }
    victim.finish(&bed);
    bed.assert_nothing_left();
}

#[test]
fn lab_explain_tells_where_the_time_of_each_move_went() {
    let Some(bed) = Bed::boot_with("times", 3, false, &[LONG_LEASE, NO_REBUILD]) else { return };
    bed.throttle();
    let victim = Victim::start(&bed, "times", 8);
    for target in ["node2", "node3", "node1"] {
        bed.must_move(victim.pid(), target);
    }
    let Ok(Reply::Explained(explained)) = bed.ask(0, &Request::Explain { pid: victim.pid(), cases: false }) else {
        panic!("no explanation")
    };
    let moves = explained.decisions.iter().filter(|row| row.rule == "moved" && row.text.contains("patched CRIU at the source"));
    assert_eq!(moves.count(), 3, "{explained:?}");
    victim.finish(&bed);
    bed.assert_nothing_left();
}
