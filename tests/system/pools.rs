//! The workers of one Python pool move apart, and their semaphores and shared values stay exact. `pools.py` has the programs.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use mosix_api::control::Stance;
use mosix_lab::Child;

use crate::bed::{self, Bed, eventually};

const USER: [&str; 6] = ["setpriv", "--reuid", "1000", "--regid", "1000", "--clear-groups"];

/// A running case.
struct Program {
    child: Child,
    dir: PathBuf,
    workers: Vec<i32>,
}

impl Program {
    fn start(bed: &Bed, case: &str, method: &str) -> Self {
        let dir = bed.file(&format!("{case}-{method}"));
        fs::create_dir(&dir).unwrap();
        for open in dir.ancestors().take(2) {
            fs::set_permissions(open, fs::Permissions::from_mode(0o777)).unwrap();
        }
        fs::write(dir.join("pools.py"), include_str!("pools.py")).unwrap();
        let script = format!(r#"cd "$1" && exec {} /usr/bin/python3 "$1/pools.py" {case} {method} "$1" >output 2>&1"#, USER.join(" "));
        let child = bed.start(bed.script("pool", &script, &[&dir]));
        Self { child, workers: Vec::new(), dir }.with_workers()
    }

    fn with_workers(self) -> Self {
        let workers = eventually("its workers run", || fs::read_to_string(self.dir.join("workers")).map_err(|_| self.output()));
        Self { workers: workers.split_whitespace().map(|pid| pid.parse().unwrap()).collect(), ..self }
    }

    fn output(&self) -> String {
        fs::read_to_string(self.dir.join("output")).unwrap_or_default()
    }

    /// Moves each worker through these nodes, so that the workers are on different ones.
    fn rotate(&self, bed: &Bed, nodes: &[&str]) {
        for round in 0..nodes.len() {
            for (worker, node) in self.workers.iter().zip(nodes.iter().cycle().skip(round)) {
                if bed.place_of(*worker) != *node {
                    // A worker that is in the middle of sem_open(3) stays where it is.
                    bed.must_move_between(*worker, node, "cannot map");
                }
            }
        }
    }

    /// Checks that the workers are on these nodes after some more rounds.
    fn assert_works_on(&self, bed: &Bed, nodes: &[&str]) {
        let rounds = || fs::metadata(self.dir.join("rounds")).map_or(0, |found| found.len());
        let wait_until = |wanted| eventually("it works", || if rounds() >= wanted { Ok(()) } else { Err(self.output()) });
        fs::write(self.dir.join("settled"), "").unwrap();
        wait_until(rounds() + 6);
        fs::remove_file(self.dir.join("settled")).unwrap();
        wait_until(rounds() + 1);
        assert_eq!(self.workers.iter().map(|pid| bed.place_of(*pid)).collect::<Vec<_>>(), nodes, "{}", self.output());
    }

    fn finish(mut self) {
        fs::write(self.dir.join("stop"), "").unwrap();
        let status = self.child.wait_for(Some(bed::PATIENCE)).unwrap();
        assert!(
            status.is_some_and(|status| status.success()) && self.output() == "right\n",
            "{status:?} {:?}: {}",
            self.dir,
            self.output()
        );
    }
}

fn rotates(name: &str, cases: &[(&str, &str)]) {
    let Some(bed) = Bed::boot(name, 3, false) else { return };
    for (case, method) in cases {
        let program = Program::start(&bed, case, method);
        program.rotate(&bed, &["node2", "node3", "node1"]);
        program.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_the_workers_of_a_pool_move_apart_with_each_start_method() {
    rotates("pool", &[("pool", "fork"), ("pool", "spawn"), ("futures", "forkserver")]);
}

#[test]
fn lab_a_forkserver_does_not_leave_its_client() {
    let Some(bed) = Bed::boot("forkserver", 2, false) else { return };
    let program = Program::start(&bed, "futures", "forkserver");
    let server = crate::forks::at_home(&bed, &format!("ps -o ppid= -p {}", program.workers[0])).1;
    bed.must_stay(server.trim().parse().unwrap(), "node2", "Python's forkserver");
    program.finish();
}

#[test]
fn lab_a_counter_under_a_lock_stays_exact_on_four_nodes() {
    let Some(bed) = Bed::boot("exact", 4, false) else { return };
    for method in ["fork", "spawn"] {
        let program = Program::start(&bed, "counter", method);
        program.rotate(&bed, &["node2", "node3", "node1", "node4"]);
        program.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_wait_on_a_semaphore_ends_by_a_post_a_timeout_or_a_signal_and_a_post_follows_output() {
    let Some(bed) = Bed::boot("semwait", 3, false) else { return };
    for case in ["waits", "order"] {
        let program = Program::start(&bed, case, "fork");
        program.rotate(&bed, &["node2", "node1", "node3"]);
        program.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_bulk_accesses_to_a_shared_array_run_at_home() {
    let Some(bed) = Bed::boot("bulk", 2, false) else { return };
    let program = Program::start(&bed, "bulk", "fork");
    program.rotate(&bed, &["node2"]);
    program.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_readers_of_shared_memory_move_apart_and_its_writers_move_together() {
    let Some(bed) = Bed::boot("inputs", 3, false) else { return };
    let readers = Program::start(&bed, "inputs", "spawn");
    readers.rotate(&bed, &["node2", "node3"]);
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert_eq!(readers.workers.iter().map(|pid| bed.place_of(*pid)).collect::<Vec<_>>(), ["node3", "node2"], "a new mapping is no recall");
    readers.finish();
    let writers = Program::start(&bed, "whole", "spawn");
    writers.rotate(&bed, &["node2", "node3", "node1", "node2"]);
    writers.assert_works_on(&bed, &["node2"]);
    writers.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_workers_read_shared_arrays_away_and_see_each_change() {
    let Some(bed) = Bed::boot("arrays", 3, false) else { return };
    for method in ["fork", "spawn"] {
        let program = Program::start(&bed, "arrays", method);
        program.rotate(&bed, &["node2", "node3"]);
        program.assert_works_on(&bed, &["node3", "node2"]);
        program.rotate(&bed, &["node1"]);
        program.rotate(&bed, &["node2"]);
        program.assert_works_on(&bed, &["node2", "node2"]);
        program.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_worker_that_polls_a_shared_array_sees_its_stores_in_order() {
    let Some(bed) = Bed::boot("flags", 2, false) else { return };
    let program = Program::start(&bed, "flags", "fork");
    program.rotate(&bed, &["node2"]);
    program.assert_works_on(&bed, &["node2"]);
    program.finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_pool_spreads_although_its_parent_had_moved_before() {
    let Some(bed) = Bed::boot("late", 3, false) else { return };
    for method in ["fork", "spawn"] {
        let program = Program::start(&bed, "late", method);
        program.rotate(&bed, &["node2"]);
        fs::remove_file(program.dir.join("workers")).unwrap();
        let program = program.with_workers();
        program.rotate(&bed, &["node2", "node3"]);
        program.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_a_worker_that_moves_during_its_start_gets_the_shared_value() {
    let Some(bed) = Bed::boot("early", 2, false) else { return };
    for method in ["spawn", "forkserver"] {
        let program = Program::start(&bed, "early", method);
        program.rotate(&bed, &["node2"]);
        program.finish();
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_workers_and_whole_pools_leave_a_node_that_is_evicted() {
    let Some(bed) = Bed::boot("poolevict", 2, false) else { return };
    let programs = [Program::start(&bed, "counter", "spawn"), Program::start(&bed, "whole", "forkserver")];
    programs.iter().for_each(|program| program.rotate(&bed, &["node2"]));
    bed.order(1, Stance::Evict);
    eventually("all are at home", || {
        let places = bed.places("pool");
        if places.iter().all(|place| place == "node1") { Ok(()) } else { Err(format!("{places:?}")) }
    });
    programs.into_iter().for_each(Program::finish);
    bed.assert_nothing_left();
}
