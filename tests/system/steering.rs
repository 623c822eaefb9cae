//! Users steer their processes by rules, and owners get their nodes back.

use std::fs;

use mosix_api::control::{Explained, Reply, Request};
use mosix_api::rules::{GuestTerms, RuleKind, RuleOrder, RuleRow};
use mosix_lab::Child;

use crate::bed::{Bed, eventually};
use crate::counter::Counter;
use crate::processes;

fn rules(bed: &Bed, node: usize, request: &Request) -> Vec<RuleRow> {
    match bed.ask(node, request).unwrap() {
        Reply::Rules { rules, .. } => rules,
        other => panic!("{other:?}"),
    }
}

/// Makes a rule on a node, and returns its number.
fn set(bed: &Bed, node: usize, kind: RuleKind, who: &str, nodes: &[&str]) -> u64 {
    let nodes = nodes.iter().map(|name| (*name).to_owned()).collect();
    let order = RuleOrder { kind, who: who.split(' ').map(str::to_owned).collect(), nodes };
    let [rule] = rules(bed, node, &Request::SetRule(order)).try_into().unwrap();
    rule.id
}

fn remove(bed: &Bed, node: usize, id: u64) {
    assert_eq!(bed.ask(node, &Request::RemoveRules { ids: vec![id] }).unwrap(), Reply::Done);
}

fn busy(bed: &Bed, node: usize) -> Child {
    bed.start_on(node, bed.program("busy", ["awk", "BEGIN { while (1) s++ }"].map(Into::into).into()))
}

fn explain(bed: &Bed, pid: i32) -> Explained {
    match bed.ask(0, &Request::Explain { pid, cases: false }).unwrap() {
        Reply::Explained(explained) => explained,
        other => panic!("{other:?}"),
    }
}

fn wait_for(bed: &Bed, pid: i32, node: &str) {
    eventually("it is where its user wants it", || match bed.place_of(pid).as_str() {
        place if place == node => Ok(()),
        place => Err(format!("process {pid} is on {place}")),
    });
}

#[test]
fn lab_rules_hold_wherever_a_process_runs() {
    let Some(bed) = Bed::boot("rules", 3, true) else { return };
    let job = busy(&bed, 0);
    let (pid, name) = (job.pid(), job.pid().to_string());
    // Nobody crowds it, and it leaves its own CPU all the same.
    let prefer = set(&bed, 0, RuleKind::Prefer, &name, &["node3"]);
    wait_for(&bed, pid, "node3");
    assert!(explain(&bed, pid).rules.iter().any(|rule| rule.starts_with("prefer node3, for")), "{:?}", explain(&bed, pid));
    // Its holder hears of that, and decides.
    remove(&bed, 0, prefer);
    let avoid = set(&bed, 0, RuleKind::Avoid, &name, &["node3", "home"]);
    wait_for(&bed, pid, "node2");
    // A rule outlives the daemon that took it.
    processes::end(bed.daemon(0));
    bed.start_daemon(0);
    assert_eq!(rules(&bed, 0, &Request::Rules).iter().map(|rule| rule.id).collect::<Vec<_>>(), [avoid]);
    remove(&bed, 0, avoid);
    let stay = set(&bed, 0, RuleKind::Stay, &name, &[]);
    // Others stay there, too, so that it alone could make room.
    set(&bed, 1, RuleKind::Stay, "awk", &[]);
    let _crowd = [busy(&bed, 1), busy(&bed, 1)];
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(bed.place_of(pid), "node2");
    remove(&bed, 0, stay);
    eventually("it leaves the crowd", || if bed.place_of(pid) == "node2" { Err("it is there".into()) } else { Ok(()) });
    // Two that would have a node each come together on one.
    let other = busy(&bed, 0);
    set(&bed, 0, RuleKind::Together, &format!("{name} {}", other.pid()), &[]);
    eventually("they meet", || match [pid, other.pid()].map(|pid| bed.place_of(pid)) {
        [one, two] if one == two => Ok(()),
        places => Err(format!("{places:?}")),
    });
}

#[test]
fn lab_an_owner_gets_an_empty_node() {
    let mut keyboard = std::path::PathBuf::new();
    let settings = |lab: &mosix_lab::Lab| {
        keyboard = lab.dir().join("keyboard");
        fs::write(&keyboard, "a key").unwrap();
        vec![format!("node2:guests.console=[{keyboard:?}]"), "node2:guests.idle_min=1".to_owned()]
    };
    let Some(bed) = Bed::boot_prepared("owner", 3, false, settings) else { return };
    let jobs: Vec<Counter> = (0..5).map(|number| Counter::start(&bed, &format!("guest{number}"))).collect();
    let left = || jobs.iter().filter(|job| bed.place_of(job.pid()) == "node2").count();
    jobs.iter().for_each(|job| drop(bed.must_move(job.pid(), "node2")));
    // Somebody types.
    fs::read(&keyboard).unwrap();
    eventually("all five have left", || if left() == 0 { Ok(()) } else { Err(format!("{} are there", left())) });
    bed.must_stay(jobs[0].pid(), "node2", "takes no guests");
    assert!(bed.status(1).unwrap().health.contains("the console is in use"));
    // The owner shares it again, but not with all.
    let terms = GuestTerms { max: Some(2), idle_min: Some(0), ..GuestTerms::default() };
    rules(&bed, 1, &Request::SetGuestTerms { terms, reset: false });
    bed.must_move_between(jobs[0].pid(), "node2", "takes no guests");
    bed.must_move(jobs[1].pid(), "node2");
    bed.must_stay(jobs[2].pid(), "node2", "reached its limit of guests");
    let terms = GuestTerms { max: Some(1), ..GuestTerms::default() };
    rules(&bed, 1, &Request::SetGuestTerms { terms, reset: false });
    eventually("the last one goes home", || if left() == 1 { Ok(()) } else { Err(format!("{} are there", left())) });
    // All are called back.
    match bed.ask(0, &Request::Bring).unwrap() {
        Reply::Brought { failed, .. } => assert_eq!(failed, []),
        other => panic!("{other:?}"),
    }
    for job in jobs {
        job.assert_one_at(&bed, "node1");
        job.finish(&bed);
    }
    bed.assert_nothing_left();
}

#[test]
fn lab_two_processes_meet_by_one_move() {
    let Some(bed) = Bed::boot("meet", 3, false) else { return };
    bed.throttle();
    let pids = [busy(&bed, 0), busy(&bed, 0)];
    let [first, second] = pids.each_ref().map(Child::pid);
    bed.must_move(first, "node3");
    bed.must_move(second, "node2");
    set(&bed, 0, RuleKind::Together, &format!("{first} {second}"), &[]);
    (0..3).for_each(|node| drop(crate::members::ctl(&bed, node, &["balance", "on"]).unwrap()));
    wait_for(&bed, first, "node2");
    // Time for many decisions.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!((bed.place_of(second).as_str(), bed.counters(0).migrations), ("node2", 3));
}
