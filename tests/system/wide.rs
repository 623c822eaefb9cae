//! `mosixctl nproc` counts the CPUs that a job can use, and `run --wide` makes a job use them.

use std::fs;

use mosix_api::control::Stance;
use mosix_lab::find_beside;

use crate::bed::{self, Bed, eventually};
use crate::members::ctl;

fn assert_offers(bed: &Bed, what: &str, cpus: u32) {
    eventually(what, || if ctl(bed, 0, &["nproc"])?.trim() == cpus.to_string() { Ok(()) } else { Err(ctl(bed, 0, &["nproc", "--json"])?) });
}

#[test]
fn lab_nproc_follows_load_owners_and_rules() {
    let Some(bed) = Bed::boot_with("nproc", 3, false, &["node.cpus=2"]) else { return };
    bed.throttle();
    assert_offers(&bed, "balancing is off", 2);
    assert!(ctl(&bed, 0, &["nproc", "--json"]).unwrap().contains("balancing is off at home"));
    bed.set_balance(true).unwrap();
    assert_offers(&bed, "all are idle", 6);
    let _busy = bed.start_on(1, bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()));
    assert_offers(&bed, "a CPU of node2 is taken", 5);
    bed.order(2, Stance::Evict);
    assert_offers(&bed, "node3 is closed", 3);
    bed.order(2, Stance::Open);
    assert_offers(&bed, "node3 is open again", 5);
    ctl(&bed, 0, &["avoid", "printenv", "node3"]).unwrap();
    eventually("a rule for the program counts", || match ctl(&bed, 0, &["run", "--wide", "printenv", "MOSIX_NPROC"])? {
        cpus if cpus.trim() == "3" => Ok(()),
        cpus => Err(cpus),
    });
    ctl(&bed, 0, &["bring"]).unwrap();
    assert_offers(&bed, "all processes stay", 2);
}

#[test]
fn lab_a_wide_make_uses_all_nodes() {
    let Some(bed) = Bed::boot("wide", 3, true) else { return };
    assert_offers(&bed, "all are idle", 3);
    let makefile = bed.file("Makefile");
    fs::write(&makefile, "all: a b c\na b c:\n\t-@awk 'BEGIN { while (1) s++ }'\n").unwrap();
    let words = ["run", "--wide", "make", "-f", makefile.to_str().unwrap()].map(Into::into);
    let argv = [find_beside("mosixctl").unwrap().into_os_string()].into_iter().chain(words).collect();
    let mut make = bed.start(bed.program("make", argv));
    let workers = eventually("each node has a worker", || {
        let rows = ctl(&bed, 0, &["ps", "--json"])?;
        let mut workers: Vec<mosix_api::control::ProcessRow> = serde_json::from_str(&rows).unwrap();
        workers.retain(|row| row.command.ends_with("awk") && row.state == "running");
        workers.sort_by(|a, b| a.node.cmp(&b.node));
        if workers.iter().map(|row| &row.node).eq(["node1", "node2", "node3"]) { Ok(workers) } else { Err(rows) }
    });
    workers.iter().for_each(|row| bed.signal(row.pid, "TERM"));
    assert!(bed::status(&mut make).success());
}
