//! What can use several CPUs, and what starts others, as the balancer sees it.

use std::fs;

use mosix_api::control::{Reply, Request};
use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};
use crate::trees::{POOL, assert_all_on, python, wait_for};

fn busy(bed: &Bed, count: usize) -> Vec<Child> {
    (0..count).map(|_| bed.start(bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()))).collect()
}

#[test]
fn lab_workers_that_share_memory_go_together_where_cpus_are_free() {
    let Some(python) = python() else { return println!("skipped: no python3") };
    // What else is busy stays.
    let settings = ["node.cpus=4", "automatic.exclude_more=[\"awk\", \"mawk\", \"gawk\"]"];
    let Some(bed) = Bed::boot_with("workers", 2, true, &settings) else { return };
    let _busy = busy(&bed, 4);
    let (program, file) = (bed.file("pool.py"), bed.file("out"));
    // Semaphores alone would let the workers move apart.
    fs::write(&program, format!("import mmap\nshared = mmap.mmap(-1, 4096)\n{POOL}")).unwrap();
    let mut child = bed.start(bed.program("pool", vec![python.into(), program.into(), file.clone().into()]));
    wait_for(&bed, "pool", 4);
    assert_all_on(&bed, "pool", "node2", 4);
    fs::write(file.with_extension("stop"), "").unwrap();
    assert!(bed::status(&mut child).success());
    assert_eq!(fs::read_to_string(&file).unwrap(), "True");
}

#[test]
fn lab_what_starts_others_is_not_placed_elsewhere() {
    let Some(bed) = Bed::boot("starters", 2, false) else { return };
    bed.throttle();
    let busy = busy(&bed, 2);
    let place = |pid| match bed.ask(0, &Request::Place { pid }) {
        Ok(Reply::Placed { node }) => node,
        other => panic!("the daemon said {other:?}"),
    };
    eventually("another node is known to be better", || match place(busy[0].pid()).as_str() {
        "node2" => Ok(()),
        other => Err(other.to_owned()),
    });
    let script = bed.file("sweep");
    fs::write(&script, "#!/bin/sh\nsleep 1000 & wait").unwrap();
    fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let starter = bed.start(bed.program("starter", vec![script.into()]));
    assert_eq!(place(starter.pid()), "node1", "what it starts will spread from here");
}
