//! What does not fit between two nodes is found by either of them.

use mosix_api::control::{Check, Health, Reply, Request};
use mosix_lab::Exec;

use crate::bed::Bed;

/// What a node says about itself and another one.
fn check(bed: &Bed, node: usize, other: &str) -> Vec<Check> {
    match bed.ask(node, &Request::Pairs { node: Some(other.into()) }).unwrap() {
        Reply::Diagnosis { checks } => checks,
        reply => panic!("not a diagnosis: {reply:?}"),
    }
}

fn assert_told(checks: &[Check], wanted: &str) {
    assert_is(checks, Health::Missing, wanted);
}

fn assert_is(checks: &[Check], state: Health, wanted: &str) {
    let is_told = checks.iter().any(|check| check.state == state && check.detail.starts_with(wanted));
    assert!(is_told, "no {wanted:?} in {checks:#?}");
}

fn run(bed: &Bed, node: usize, command: &str) {
    let (status, said) = bed.node(node).output(Exec::new(["sh", "-c", command]).throttled(false)).unwrap();
    assert!(status.success(), "{command}: {said}");
}

#[test]
fn lab_a_closed_port_is_named_with_its_direction() {
    let Some(bed) = Bed::boot("ports", 2, false) else { return };
    for (node, other) in [(0, "node2"), (1, "node1")] {
        let checks = check(&bed, node, other);
        assert!(checks.iter().any(|check| check.state == Health::Good && check.detail.starts_with(other)), "{checks:#?}");
    }
    for protocol in ["udp", "tcp"] {
        let rule = format!("to {} ipproto {protocol} dport 7660 type blackhole", bed.node(1).ip);
        run(&bed, 0, &format!("ip rule add {rule}"));
        let wanted = format!("{} port 7660 is closed from node1 to node2", protocol.to_uppercase());
        for (node, other) in [(0, "node2"), (1, "node1")] {
            let checks = check(&bed, node, other);
            assert_told(&checks, &wanted);
            assert_eq!(checks.iter().filter(|check| check.detail.contains("is closed")).count(), 1, "{checks:#?}");
        }
        run(&bed, 0, &format!("ip rule del {rule}"));
    }
}

#[test]
fn lab_other_files_and_a_daemon_that_is_not_there_are_found() {
    let Some(bed) = Bed::boot("unlike", 3, false) else { return };
    run(&bed, 1, "mount -t tmpfs tmpfs /home");
    // Home serves it.
    assert_is(&check(&bed, 0, "node2"), Health::Good, "node2: /home is not the same as on node1");
    assert_is(&check(&bed, 1, "node3"), Health::Good, "node3: /home is not the same as on node2");
    bed.kill_daemon(2);
    assert_told(&check(&bed, 0, "node3"), "node3: not started yet or not reachable");
    let Ok(Reply::Diagnosis { checks }) = bed.ask(0, &Request::Doctor) else { panic!("no diagnosis") };
    assert_is(&checks, Health::Good, "node2: /home");
    assert_told(&checks, "node3: not started yet");
    // Nothing of the checks is left there.
    run(&bed, 1, "test -z \"$(ls -A /home)\"");
}
