//! CPUs of different kinds: a process goes only where the CPU has all that it may use. The machine is one; a node of the lab says that its CPU can do less.

use mosix_api::control::{Reply, Request};

use crate::bed::{self, Bed, eventually};
use crate::bursts;
use crate::scenario::Scenario;

/// Nearly every CPU has it, but not each that a hypervisor plays.
const FLAG: &str = "sse4_2";

fn boot(name: &str, settings: &[&str]) -> Option<Bed> {
    if !std::fs::read_to_string("/proc/cpuinfo").unwrap().contains(FLAG) {
        println!("skipped: this CPU has no {FLAG} that a node could lack");
        return None;
    }
    Bed::boot_with(name, 3, false, settings).inspect(Bed::throttle)
}

fn unfit(bed: &Bed, node: usize, pid: i32) -> Vec<String> {
    match bed.ask(node, &Request::Explain { pid, cases: false }) {
        Ok(Reply::Explained(explained)) => explained.unfit,
        other => panic!("no explanation: {other:?}"),
    }
}

#[test]
fn lab_a_process_goes_only_where_the_cpu_has_what_it_may_use() {
    let lacks = format!("node2:node.cpu_without=[\"{FLAG}\"]");
    let Some(bed) = boot("cpus", &[&lacks]) else { return };
    let burn = |mark| bed.program(mark, ["awk", "BEGIN { while (1) s++ }"].map(Into::into).to_vec());
    // Started on the better CPU: refused before anything is frozen, by hand too, and known beforehand.
    let picky = bed.start(burn("picky"));
    let why = bed.migrate(picky.pid(), "node2").unwrap_err();
    assert!(why.contains("its CPU lacks") && why.contains(FLAG) && why.contains("runs on"), "{why}");
    assert_eq!(unfit(&bed, 0, picky.pid()), [format!("node2: no {FLAG}")]);
    bed.must_move(picky.pid(), "node3");
    assert!(bed.migrate(picky.pid(), "node2").unwrap_err().contains(FLAG), "nor on from a third node");
    bed.must_move(picky.pid(), "home");
    // The balancer does not even ask: of two that crowd node1 one goes, to node3.
    let second = bed.start(burn("second"));
    bed.set_balance(true).unwrap();
    eventually("one has gone to node3", || {
        let places = [bed.places("picky"), bed.places("second")].concat();
        if places.contains(&"node3".to_owned()) { Ok(()) } else { Err(format!("{places:?}")) }
    });
    assert_eq!(bed.stats().unwrap()[1].refused, 2, "only what was ordered by hand was asked of node2");
    drop((picky, second));
}

#[test]
fn lab_a_job_that_is_executed_on_a_better_cpu_can_come_home() {
    let Some((bed, _)) = bursts::boot("placedcpu", 2, &[&format!("node1:node.cpu_without=[\"{FLAG}\"]")]) else { return };
    // It fails if it finds SSE 4.2 while it has more seccomp filters than at home.
    let source = r#"#include <cpuid.h>
        #include <stdio.h>
        #include <stdlib.h>
        #include <time.h>
        int filters(void) {
            char line[999];
            int count = 0;
            for (FILE *status = fopen("/proc/self/status", "r"); fgets(line, sizeof line, status);) sscanf(line, "Seccomp_filters: %d", &count);
            return count;
        }
        int main(int count, char **words) {
            unsigned a, b, c, d, at_home = atoi(words[2]);
            if (fopen(words[1], "r")) return 0;
            if (filters() > at_home && __get_cpuid(1, &a, &b, &c, &d) && c & bit_SSE4_2 && filters() > at_home) return 1;
            while (clock() < CLOCKS_PER_SEC / 2);
        }"#;
    let (asker, stop) = (bed.compile("asker", source, &[]), bed.file("stop"));
    let script = r#"until [ -e "$2" ]; do seq 12; sleep 0.5; done | xargs -n 1 -P 6 "$1" "$2" $(awk '/^Seccomp_filters/ { print $2 }' /proc/self/status)"#;
    let mut burst = bed.start(bed.script("placedcpu", script, &[&asker, &stop]));
    bursts::await_executed(&bed, 3, "asker");
    // A job may end before its move.
    eventually("a job comes home", || {
        let Ok(Reply::Ps { processes }) = bed.ask(0, &Request::Ps { all: true }) else { return Err("no list".into()) };
        let job = processes.iter().filter(|row| row.node == "node2").map(|row| row.pid).max().ok_or("none is away")?;
        bed.migrate(job, "home").map(drop).inspect_err(|why| assert!(!why.contains(FLAG) && !why.contains("CPU features"), "{why}"))
    });
    std::fs::write(stop, "").unwrap();
    assert!(bed::status(&mut burst).success());
}

/// Runs a function of `cpus.sh`.
fn run(function: &str, older_node: &str) {
    if !std::arch::is_x86_feature_detected!("avx2") {
        return println!("skipped: this CPU has no AVX2 that a node could lack");
    }
    let (nodes, lacks) = (if function == "hidden" { 3 } else { 2 }, if function == "loaded" { "\"avx2\", \"xsavec\"" } else { "\"avx2\"" });
    let settings = [format!("{older_node}:node.cpu_without=[{lacks}]"), format!("moving.cpu_clocks={}", function != "filtered")];
    let Some(bed) = Bed::boot_with(function, nodes, false, &settings.each_ref().map(String::as_str)) else { return };
    let script = ["cat >asker.c <<'END'\n", include_str!("cpus.c"), "END\n", include_str!("cpus.sh")].concat();
    Scenario::start(&bed, function, &script, &[function]).finish();
}

#[test]
fn lab_a_program_with_a_baseline_moves_to_an_older_cpu() {
    run("baseline", "node2");
}

#[test]
fn lab_balancing_uses_a_baseline() {
    run("balanced", "node2");
}

#[test]
fn lab_a_program_that_a_guest_starts_keeps_to_the_features_of_home() {
    run("started", "node1");
}

#[test]
fn lab_cpuid_gives_the_values_of_home_on_each_newer_cpu() {
    run("hidden", "node1");
}

#[test]
fn lab_code_that_is_loaded_on_a_newer_cpu_can_come_home() {
    run("loaded", "node1");
}

#[test]
fn lab_code_that_can_have_no_breakpoints_runs_at_home() {
    run("recalled", "node1");
}

#[test]
fn lab_code_that_is_not_executable_loses_its_breakpoints_too() {
    run("protected", "node1");
}

#[test]
fn lab_a_process_with_its_own_filter_gets_no_breakpoints() {
    run("filtered", "node1");
}
