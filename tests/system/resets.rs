//! Connections between nodes are reset, or forgotten by a firewall: no guest notices.

use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

use mosix_lab::Exec;
use pvm_bench::resets;

use crate::bed::{self, Bed};
use crate::counter::Counter;
use crate::job::{End, Job};

const NODES: usize = 3;
const LEASE: &str = "timing.lease_ms=60000";
pub(crate) const PORT: u16 = 7660;

fn run(bed: &Bed, node: usize, script: &str) -> String {
    let (status, said) = bed.node(node).output(Exec::new(["sh", "-ec", script]).throttled(false)).unwrap();
    assert!(status.success(), "{script}: {said}");
    said
}

/// `cat` on `node2`, with pipes at home.
fn echo(bed: &Bed) -> (mosix_lab::Child, impl FnMut(usize)) {
    let ((stdin, mut input), (output, stdout)) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
    let child = bed.start(bed.program("echo", vec!["cat".into()]).stdin(stdin).stdout(stdout));
    let mut output = BufReader::new(output);
    let mut check = move |number: usize| {
        writeln!(input, "{number}").unwrap();
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert_eq!(line.trim_end(), number.to_string());
    };
    check(0);
    bed.must_move(child.pid(), "node2");
    (child, check)
}

#[test]
fn lab_guests_and_their_moves_outlive_resets() {
    let Some(bed) = Bed::boot_with("resets", NODES, false, &[LEASE]) else { return };
    let (counter, job, (mut cat, mut check)) = (Counter::start(&bed, "counter"), Job::start(&bed, "job"), echo(&bed));
    if resets::reset(bed.node(0)) == 0 {
        return println!("skipped: needs a kernel with CONFIG_INET_DIAG_DESTROY");
    }
    resets::during(&bed.lab, Some(Duration::from_millis(150)), || {
        for (round, node) in ["node2", "node3", "node1", "node3", "node2", "node3"].into_iter().enumerate() {
            for pid in [counter.pid(), job.pid()] {
                bed.must_move(pid, node);
                (0..200).for_each(|line| check(round * 200 + line));
            }
            counter.assert_one_at(&bed, node);
            assert_eq!(job.settled(&bed).as_deref(), Some(node));
        }
        counter.finish(&bed);
        job.finish(&bed, End::Asked);
        drop(check);
        assert!(bed::status(&mut cat).success());
    });
    bed.assert_nothing_left();
}

/// A connection that is kept would wait for its kernel's retransmission timer, which has doubled during the outage.
#[test]
fn lab_all_connections_are_replaced_after_an_outage() {
    let Some(bed) = Bed::boot_with("replaced", 2, false, &[LEASE]) else { return };
    let (counter, (mut cat, mut check)) = (Counter::start(&bed, "counter"), echo(&bed));
    bed.must_move(counter.pid(), "node2");
    let list = format!("ss -Htn state established dport = :{PORT} | while read -r _ _ own _; do echo \"$own\"; done");
    let connections = || (0..2).map(|node| run(&bed, node, &list)).collect::<String>();
    let before = connections();
    assert!(!before.is_empty());
    bed.lab.set_link(bed.node(0), false).unwrap();
    std::thread::sleep(Duration::from_secs(5));
    bed.lab.set_link(bed.node(0), true).unwrap();
    check(1);
    bed::eventually("no old connection is left", || {
        let now = connections();
        now.lines().find(|own| before.lines().any(|old| old == *own)).map_or(Ok(()), |own| Err(own.to_owned()))
    });
    counter.finish(&bed);
    drop(check);
    assert!(bed::status(&mut cat).success());
}

#[test]
fn lab_guests_outlive_a_firewall_that_forgets_their_connections() {
    let Some(bed) = Bed::boot_with("forgets", 2, false, &[LEASE]) else { return };
    let (counter, (mut cat, mut check)) = (Counter::start(&bed, "counter"), echo(&bed));
    bed.must_move(counter.pid(), "node2");
    // Drops all further packets of the connections that exist now.
    let forget = format!(
        r#"ss -Htn state established dport = :{PORT} | while read -r _ _ own _; do echo "$own"; ip rule add ipproto tcp sport "${{own##*:}}" blackhole; done"#
    );
    for round in 1..=2 {
        // Home opens the connection that the guests share, and their holder may have opened none.
        let [at_home, _] = [0, 1].map(|node| run(&bed, node, &forget));
        assert!(!at_home.is_empty());
        check(round);
        counter.assert_one_at(&bed, "node2");
    }
    counter.finish(&bed);
    drop(check);
    assert!(bed::status(&mut cat).success());
    bed.assert_nothing_left();
}
