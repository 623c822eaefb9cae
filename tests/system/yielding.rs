//! Guests that yield to the processes of their holder.

use mosix_lab::Exec;
use nix::sys::signal::Signal;

use crate::bed::Bed;
use crate::scenario::Scenario;

const SCRIPT: &str = r#"
yields() {
    for name in first second; do
        piped $name perl -e '1 while 1'
        mosixctl stay $!
    done
    piped job perl -e '1 while 1'
    mosixctl balance on
    grep -m 1 -E 'moved from node2 to node1' <(mosixctl events --follow)
    touch returned
    until listed node2; do sleep 0.5; done
    pkill -u 4242 perl
}
"#;

#[test]
fn lab_a_process_that_had_to_yield_leaves_again_when_that_node_is_idle() {
    // The owner's process is root's, and takes no part in fair share, which would keep guests from its node.
    let Some(bed) = Bed::boot_with("yields", 2, false, &["automatic.min_uid=1000"]) else { return };
    let owner = Exec::new(["nice", "-n", "-12", "perl", "-e", "1 while 1"]).signal_on_disconnect(Signal::SIGKILL);
    let owner = bed.node(1).spawn(owner).unwrap();
    let scenario = Scenario::start(&bed, "yields", SCRIPT, &["yields"]);
    bed.throttle();
    scenario.await_file("returned");
    drop(owner);
    scenario.finish();
    bed.assert_nothing_left();
}
