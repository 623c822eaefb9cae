//! A daemon crashes or is replaced while its node has processes elsewhere, and guests.

use std::fs;

use mosix_api::control::{Reply, Request, Stance};
use mosix_api::events::{Event, Query, What};

use crate::bed::{self, Bed, eventually};
use crate::job::{End, Job};
use crate::processes;

/// Has a node's daemon replaced.
fn renew(bed: &Bed, node: usize) -> Result<(), String> {
    match pvm_bench::cluster::ask(bed.socket(node).unwrap(), &Request::Renew)? {
        Reply::Done => Ok(()),
        other => Err(format!("the daemon said {other:?}")),
    }
}

/// One is away, one has come back, and one has never moved.
fn jobs(bed: &Bed) -> [Job; 3] {
    let jobs = ["away", "back", "native"].map(|mark| Job::start(bed, mark));
    for (at, target) in [(0, "node2"), (1, "node2"), (1, "home")] {
        bed.must_move(jobs[at].pid(), target);
    }
    jobs
}

/// Has another configuration take effect at the next start.
fn touch_config(bed: &Bed, node: usize) {
    let config = bed.config(node).unwrap();
    let text = fs::read_to_string(config).unwrap();
    fs::write(config, format!("# changed\n{text}")).unwrap();
}

/// What a node has recorded of a process.
fn events_of(bed: &Bed, node: usize, pid: i32) -> Vec<Event> {
    match bed.ask(node, &Request::Events(Query { pid: Some(pid), limit: 100, ..Query::default() })) {
        Ok(Reply::Events { events, .. }) => events,
        other => panic!("{other:?}"),
    }
}

fn wait_for_end(pid: i32) {
    eventually("the old shim has ended", || match processes::state(pid) {
        None | Some('Z') => Ok(()),
        state => Err(format!("it is there: {state:?}")),
    });
}

#[test]
fn lab_a_daemon_that_is_killed_costs_nothing() {
    let Some(bed) = Bed::boot("crash", 3, false) else { return };
    let [away, back, native] = jobs(&bed);
    bed.order(2, Stance::Evict);
    let shims: Vec<i32> = (0..3).map(|node| bed.shim(node)).collect();
    for node in 0..3 {
        processes::end(bed.daemon(node));
        for (job, place) in [(&away, "node2"), (&back, "node1"), (&native, "node1")] {
            assert_eq!(job.settled(&bed).as_deref(), Some(place));
        }
        bed.start_daemon(node);
        assert_eq!(bed.place_of(away.pid()), "node2", "it finds what there is");
    }
    // Both sides of its move are still known, by the same name.
    let (home, there) = (events_of(&bed, 0, away.pid()), events_of(&bed, 1, away.pid()));
    let left = home.iter().find(|event| matches!(event.what, What::Moved { .. })).and_then(Event::movement);
    let came = there.iter().find(|event| matches!(event.what, What::Arrived(_))).and_then(Event::movement);
    assert!(left.is_some() && left.map(|of| &of.id) == came.map(|of| &of.id), "{home:?}, {there:?}");
    // What was ordered holds.
    assert!(bed.migrate(away.pid(), "node3").is_err());
    bed.order(2, Stance::Open);
    for job in [&away, &back, &native] {
        bed.must_move(job.pid(), "node3");
        assert_eq!(job.settled(&bed).as_deref(), Some("node3"));
    }
    assert_eq!((0..3).map(|node| bed.shim(node)).collect::<Vec<_>>(), shims);
    [away, back, native].into_iter().for_each(|job| job.finish(&bed, End::Asked));
    bed.assert_nothing_left();
}

#[test]
fn lab_a_daemon_is_replaced_and_no_process_notices() {
    let Some(bed) = Bed::boot("renew", 3, false) else { return };
    bed.throttle();
    let [away, back, native] = jobs(&bed);
    // One reads on in a file that it shares with its shell.
    let (input, out, go) = (bed.file("input"), bed.file("out"), bed.file("go"));
    let lines: String = (1..=300).map(|number| format!("line {number}\n")).collect();
    fs::write(&input, &lines).unwrap();
    let script = "(sh -c 'echo $$ >\"$1.pid\"; until [ -e \"$1\" ]; do :; done; head -n 100' sh \"$1\"; cat) <\"$2\" >\"$3\"";
    let mut shell = bed.start(bed.script("reader", script, &[&go, &input, &out]));
    let reader = eventually("the reader tells its pid", || {
        let text = fs::read_to_string(go.with_extension("pid")).map_err(|error| error.to_string())?;
        text.trim().parse().map_err(|_| text)
    });
    bed.must_move(reader, "node2");
    let old = bed.shim(0);
    renew(&bed, 0).unwrap();
    assert_eq!(bed.shim(0), old, "the same program with the same configuration stays");
    // Its next shim has another one; the old one keeps what it has.
    touch_config(&bed, 0);
    renew(&bed, 0).unwrap();
    assert_ne!(bed.shim(0), old);
    assert_eq!((away.settled(&bed).as_deref(), bed.place_of(away.pid()).as_str()), (Some("node2"), "node2"));
    assert_eq!((back.settled(&bed).as_deref(), native.settled(&bed).as_deref()), (Some("node1"), Some("node1")));
    // All can be moved on, whoever has them; the reader's new node finds its way to its file.
    for (pid, target) in [(away.pid(), "node3"), (back.pid(), "node3"), (native.pid(), "node3"), (reader, "node3"), (away.pid(), "home")] {
        bed.must_move(pid, target);
    }
    assert_eq!(away.settled(&bed).as_deref(), Some("node1"));
    fs::write(&go, "").unwrap();
    assert!(bed::status(&mut shell).success());
    assert!(fs::read_to_string(&out).unwrap() == lines, "some lines are missing, or there twice");
    // A shim that is replaced while it has guests sends them home.
    touch_config(&bed, 2);
    renew(&bed, 2).unwrap();
    eventually("the guests have gone home", || match bed.place_of(native.pid()).as_str() {
        "node1" => Ok(()),
        place => Err(format!("one is on {place}")),
    });
    [away, back, native].into_iter().for_each(|job| job.finish(&bed, End::Asked));
    wait_for_end(old);
    bed.assert_nothing_left();
}

/// One that has been away and come back is still the old shim's.
#[test]
fn lab_a_new_daemon_balances_what_an_old_shim_has() {
    let Some(bed) = Bed::boot_with("heir", 2, false, &[crate::bed::NO_REBUILD]) else { return };
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node2");
    bed.must_move(job.pid(), "home");
    touch_config(&bed, 0);
    renew(&bed, 0).unwrap();
    bed.order(0, Stance::Drain);
    eventually("it leaves by itself", || match job.settled(&bed).as_deref() {
        Some("node2") => Ok(()),
        other => Err(format!("it is on {other:?}")),
    });
    job.finish(&bed, End::Asked);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_shim_that_is_killed_is_replaced() {
    let Some(bed) = Bed::boot("crash-shim", 2, false) else { return };
    let (away, native) = (Job::start(&bed, "away"), Job::start(&bed, "native"));
    bed.must_move(away.pid(), "node2");
    let old = bed.shim(0);
    processes::end(old);
    assert_eq!(away.settled(&bed).as_deref(), Some("node2"));
    eventually("there is another one", || if bed.shim(0) == old { Err("not yet".into()) } else { Ok(()) });
    processes::end(bed.shim_of(0, away.pid()));
    // The guest runs on until its node has noticed.
    eventually("the guest ends", || if bed.places("away").is_empty() { Ok(()) } else { Err("it runs".into()) });
    assert_eq!(away.settled(&bed), None);
    away.finish(&bed, End::Killed);
    bed.wait_for_port(0);
    bed.must_move(native.pid(), "node2");
    assert_eq!(native.settled(&bed).as_deref(), Some("node2"));
    native.finish(&bed, End::Asked);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_daemon_that_cannot_be_replaced_goes_on() {
    let Some(bed) = Bed::boot("no-renew", 2, false) else { return };
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node2");
    let config = bed.config(0).unwrap();
    let good = fs::read_to_string(config).unwrap();
    fs::write(config, format!("{good}\nnonsense = 1\n")).unwrap();
    let why = renew(&bed, 0).unwrap_err();
    assert!(why.contains("nonsense"), "{why}");
    bed.must_move(job.pid(), "home");
    // It would not find the shims.
    fs::write(config, good.replace("state_dir = \"/run/mosix\"", "state_dir = \"/run/other\"")).unwrap();
    let why = renew(&bed, 0).unwrap_err();
    assert!(why.contains("has changed"), "{why}");
    // It starts, but its shim could not work: the one that is there stays.
    let (old, criu) = (bed.shim(0), bed.file("criu"));
    fs::write(&criu, "#!/bin/sh\n[ \"$2\" = --version ] && echo Version: 4.2.1").unwrap();
    fs::set_permissions(&criu, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let other = |line: &str| if line.starts_with("criu = ") { format!("criu = {criu:?}\n") } else { format!("{line}\n") };
    fs::write(config, good.lines().map(other).collect::<String>()).unwrap();
    renew(&bed, 0).unwrap();
    assert_eq!(bed.shim(0), old);
    bed.must_move(job.pid(), "node2");
    assert_eq!(job.settled(&bed).as_deref(), Some("node2"));
    job.finish(&bed, End::Asked);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_new_program_finds_free_nodes_of_which_nothing_is_known() {
    let Some(bed) = Bed::boot("strangers", 3, false) else { return };
    // From now on nobody hears of anybody.
    for node in 0..3 {
        let config = bed.config(node).unwrap();
        let text = fs::read_to_string(config).unwrap();
        fs::write(config, text.replace("period_ms = 100\n", "period_ms = 3600000\n")).unwrap();
    }
    [1, 2, 0].into_iter().for_each(|node| renew(&bed, node).unwrap());
    let place = || match pvm_bench::cluster::ask(bed.socket(0).unwrap(), &Request::Place { pid: std::process::id() as i32 }) {
        Ok(Reply::Placed { node }) => node,
        other => panic!("the daemon said {other:?}"),
    };
    assert_eq!(place(), "node1", "it has a free CPU");
    let mut others = [place(), place()];
    others.sort_unstable();
    assert_eq!(others, ["node2", "node3"]);
}
