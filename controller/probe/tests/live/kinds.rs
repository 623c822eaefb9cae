//! Memory by kind, switches, faults, scheduling class: against what the kernel says elsewhere, and against known work.

use crate::{
    help::{Guard, find, probes, wait_for},
    talk::{ANON_BYTES, COUNT, SHARED_BYTES, go, start, wait_until_ready},
};
use mosix_probe::{Class, Counts};
use std::{fs, process::Command};

fn status_value(path: &str, name: &str) -> u64 {
    let text = fs::read_to_string(path).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim_start_matches(':').split_whitespace().next().unwrap().parse().unwrap()
}

fn within_one_percent(told: u64, truth: u64) -> bool {
    told.abs_diff(truth) * 100 <= truth
}

#[test]
fn memory_by_kind_is_what_was_used() {
    let helper = start("memory", &[], "");
    wait_until_ready(&helper);
    let rollup = format!("/proc/{}/smaps_rollup", helper.pid());
    let rss_bytes = || status_value(&rollup, "Rss") * 1024;
    go(&helper);
    // What is touched last.
    wait_for("the memory to be used", || status_value(&rollup, "Pss_Shmem") * 1024 >= SHARED_BYTES as u64);
    helper.stop();
    for mut probe in probes() {
        let sample = probe.sample().unwrap();
        let told = find(&sample, helper.pid());
        let name = probe.backend();
        assert!(within_one_percent(told.rss_bytes, rss_bytes()), "{name}: {told:?} {}", rss_bytes());
        assert!(within_one_percent(told.rss_shared_bytes, SHARED_BYTES as u64), "{name}: {told:?}");
        // What the program itself has besides is below 2 MiB.
        let anon = told.rss_anon_bytes;
        assert!((ANON_BYTES as u64..ANON_BYTES as u64 + (2 << 20)).contains(&(anon + (256 << 10))), "{name}: {told:?}");
        assert_eq!(told.rss_anon_bytes + told.rss_file_bytes + told.rss_shared_bytes, told.rss_bytes, "{name}");
    }
}

/// Sum over all threads.
fn switches(pid: u32, name: &str) -> u64 {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    tasks.map(|task| status_value(&format!("{}/status", task.unwrap().path().display()), name)).sum()
}

fn faults(pid: u32) -> (u64, u64) {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let words: Vec<u64> = stat.rsplit_once(") ").unwrap().1.split_whitespace().map(|word| word.parse().unwrap_or(0)).collect();
    (words[7], words[9])
}

#[test]
fn switches_and_faults_are_those_of_proc() {
    let helper = start("futex", &[], "");
    wait_until_ready(&helper);
    go(&helper);
    let pid = helper.pid();
    // Most of its waits are a switch of one of its threads: some are over before it sleeps.
    wait_for("the helper's work", || switches(pid, "voluntary_ctxt_switches") > COUNT / 2);
    helper.stop();
    for mut probe in probes() {
        let sample = probe.sample().unwrap();
        let truth = Counts {
            voluntary_switches: switches(pid, "voluntary_ctxt_switches"),
            forced_switches: switches(pid, "nonvoluntary_ctxt_switches"),
            minor_faults: faults(pid).0,
            major_faults: faults(pid).1,
        };
        assert_eq!(find(&sample, pid).counts, truth, "{}", probe.backend());
    }
}

#[test]
fn nice_and_class_are_told() {
    let plain = Guard::spawn(Command::new("sleep").arg("1000"));
    let own_nice = |pid: u32| {
        // SAFETY: no pointers.
        unsafe { nix::libc::getpriority(nix::libc::PRIO_PROCESS, pid) as i8 }
    };
    let nice = Guard::spawn(Command::new("nice").args(["-n", "5", "sleep", "1000"]));
    let batch = Guard::spawn(Command::new("chrt").args(["-b", "0", "sleep", "1000"]));
    let fifo = Guard::spawn(Command::new("chrt").args(["-f", "7", "sleep", "1000"]));
    for guard in [&nice, &batch, &fifo] {
        let comm = || fs::read_to_string(format!("/proc/{}/comm", guard.pid())).unwrap();
        // Without the privilege for a real-time class `chrt` ends.
        wait_for("the program to become sleep", || comm().trim() == "sleep" || crate::help::state(guard.pid()) == Some('Z'));
    }
    for mut probe in probes() {
        let sample = probe.sample().unwrap();
        let (told, name) = (|guard: &Guard| find(&sample, guard.pid()), probe.backend());
        for guard in [&plain, &nice] {
            assert_eq!((told(guard).nice, told(guard).class), (own_nice(guard.pid()), Class::Normal), "{name}");
        }
        assert_eq!(told(&nice).nice, told(&plain).nice.saturating_add(5).min(19));
        assert_eq!(told(&batch).class, Class::Batch, "{name}");
        if crate::help::state(fifo.pid()) == Some('Z') {
            println!("skipped: real-time class: not permitted");
        } else {
            assert_eq!((told(&fifo).class, told(&fifo).rt_priority), (Class::Fifo, 7), "{name}");
        }
    }
}

#[test]
fn the_machine_is_told() {
    for mut probe in probes() {
        let sample = probe.sample().unwrap();
        assert!(sample.memory_free_bytes > 0 && sample.memory_free_bytes < sample.memory_total_bytes);
    }
}
