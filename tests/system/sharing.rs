//! Several users share a cluster. The scenarios are in `sharing.sh`.

use std::fs;
use std::time::Instant;

use serde_json::Value;

use crate::bed::{Bed, PATIENCE, eventually};
use crate::members::ctl;
use crate::scenario::Scenario;

fn start(bed: &Bed, scenario: &str) -> Scenario {
    Scenario::start(bed, scenario, include_str!("sharing.sh"), &[scenario])
}

fn has(program: &str) -> bool {
    let has = std::path::Path::new("/usr/bin").join(program).exists();
    if !has {
        println!("skipped: needs {program}");
    }
    has
}

/// Starts processes of a user that only compute.
fn spin(bed: &Bed, node: usize, mark: &str, uid: &str, count: usize) -> Vec<mosix_lab::Child> {
    let argv = ["setpriv", "--reuid", uid, "--regid", uid, "--clear-groups", "env", "-C", "/", "perl", "-e", "1 while 1"];
    (0..count).map(|_| bed.start_on(node, bed.program(mark, argv.map(Into::into).into()))).collect()
}

fn a_single_process_beside_eleven(name: &str, home: usize) {
    let Some(bed) = Bed::boot_with(name, 3, true, &["automatic.min_uid=1000"]) else { return };
    let _many = spin(&bed, 0, "many", "4242", 11);
    let places = |mark| bed.places(mark);
    eventually("the eleven have spread", || {
        let all = places("many");
        if ["node2", "node3"].iter().all(|node| all.iter().filter(|it| it == node).count() >= 3) { Ok(()) } else { Err(format!("{all:?}")) }
    });
    let (_one, begun) = (spin(&bed, home, "single", "4243", 1), Instant::now());
    eventually("the single process has a node, and the others have the rest", || {
        let (one, mut all) = (places("single"), places("many"));
        let is_settled = one.len() == 1 && all.len() == 11 && !all.contains(&one[0]);
        all.sort();
        all.dedup();
        if is_settled && all.len() == 2 { Ok(()) } else { Err(format!("{one:?} beside {all:?}")) }
    });
    println!("it was alone after {:.1?}", begun.elapsed());
    let top = ctl(&bed, 2, &["top", "--once"]).unwrap();
    assert!(top.contains("4242") && top.contains("4243"), "{top}");
}

#[test]
fn lab_a_user_of_the_same_home_gets_a_fair_share() {
    a_single_process_beside_eleven("share", 0);
}

#[test]
fn lab_an_owner_gets_the_node_back() {
    a_single_process_beside_eleven("owner", 1);
}

#[test]
fn lab_usage_agrees_with_the_cgroups_across_a_restart() {
    let Some(bed) = Bed::boot("lending", 2, false) else { return };
    let [mut short, mut long] = [("short", "4242"), ("long", "4243")].map(|(mark, uid)| spin(&bed, 0, mark, uid, 1).remove(0));
    let lent = |bed: &Bed| -> Vec<f64> {
        let report: Value = serde_json::from_str(&ctl(bed, 0, &["usage", "--since", "7d", "--json"]).unwrap()).unwrap();
        report["rows"].as_array().unwrap().iter().filter(|row| row["node"] == "node2").map(|row| row["lent_s"].as_f64().unwrap()).collect()
    };
    for pid in [short.pid(), long.pid()] {
        eventually("it is the user's program", || ctl(&bed, 0, &["migrate", &pid.to_string(), "node2"]));
    }
    eventually("both have worked", || Some(lent(&bed)).filter(|all| all.len() == 2 && all[0] > 0.5).ok_or("not yet".into()));
    let config = mosix_config::Config::load(bed.config(1).unwrap()).unwrap();
    let guests_end = |bed: &Bed, left: usize| {
        eventually("the cgroup is removed", || Some(bed.freezers(1)).filter(|all| all.len() == left).ok_or("not yet".into()));
    };
    crate::processes::end(bed.daemon(1));
    std::thread::sleep(std::time::Duration::from_secs(1));
    bed.signal(short.pid(), "KILL");
    crate::bed::status(&mut short);
    guests_end(&bed, 1);
    bed.start_daemon(1);
    eventually("its daemon answers others", || ctl(&bed, 0, &["usage"]));
    bed.signal(long.pid(), "KILL");
    crate::bed::status(&mut long);
    guests_end(&bed, 0);
    let statistics = fs::read_to_string(config.freezer_root().unwrap().join("cpu.stat")).unwrap();
    let counted_s = statistics.split_whitespace().nth(1).unwrap().parse::<f64>().unwrap() / 1e6;
    let booked_s: f64 = lent(&bed).iter().sum();
    println!("booked {booked_s:.3} s, counted {counted_s:.3} s");
    assert!((booked_s / counted_s - 1.0).abs() <= 0.02);
    assert!(ctl(&bed, 1, &["usage"]).unwrap().contains("BORROWED"));
}

#[test]
fn lab_a_detached_job_has_a_name_logs_and_a_status() {
    let Some(bed) = Bed::boot("detach", 2, false) else { return };
    start(&bed, "detached").finish();
}

#[test]
fn lab_a_detached_job_starts_again_when_it_is_lost() {
    let Some(bed) = Bed::boot("retry", 2, false) else { return };
    let scenario = start(&bed, "retried");
    scenario.await_file("away");
    bed.set_link(1, false);
    scenario.finish();
}

#[test]
fn lab_gnu_parallel_completes_500_jobs_while_a_holder_is_unplugged() {
    let Some(bed) = has("parallel").then(|| Bed::boot_with("parallel", 3, true, &["automatic.min_uid=1000"])).flatten() else { return };
    let scenario = start(&bed, "gnu_parallel");
    scenario.await_file("away");
    bed.set_link(1, false);
    scenario.finish_within(PATIENCE * 6);
}

#[test]
fn lab_task_spooler_uses_the_whole_cluster() {
    let Some(bed) = has("tsp").then(|| Bed::boot_with("spooler", 3, true, &["automatic.min_uid=1000"])).flatten() else { return };
    start(&bed, "task_spooler").finish();
}
