//! What balancing counts as the progress of a guest.

use std::fs;
use std::path::Path;

use mosix_api::control::{Explained, Reply, Request, Stance};
use mosix_lab::Child;

use crate::bed::{Bed, eventually};
use crate::home_trees::separate;

const ONLY_PYTHON_LEAVES: &str = "automatic.exclude_more=[\"awk\", \"mawk\", \"gawk\"]";

fn explain(bed: &Bed, pid: i32) -> Explained {
    match bed.ask(0, &Request::Explain { pid, cases: false }) {
        Ok(Reply::Explained(explained)) => explained,
        other => panic!("no answer: {other:?}"),
    }
}

fn wait_until_on(bed: &Bed, pid: i32, node: &str) {
    eventually(node, || if bed.place_of(pid) == node && !bed.is_moving(pid) { Ok(()) } else { Err(format!("{:?}", explain(bed, pid))) });
}

/// Starts a script beside two busy processes, and waits until balancing has moved it. The script is the last of the returned processes.
fn send_away(bed: &Bed, script: &str, argument: &Path) -> [Child; 3] {
    let start = |argv: &[&str]| bed.start(bed.program("job", argv.iter().map(Into::into).collect()));
    let busy = || start(&["awk", "BEGIN { while (1) s++ }"]);
    let all = [busy(), busy(), start(&["python3", "-B", "-c", script, argument.to_str().unwrap()])];
    bed.set_balance(true).unwrap();
    wait_until_on(bed, all[2].pid(), "node2");
    all
}

/// Computes, and when told hardly gets on for some seconds: first while it imports modules, then while it opens data files.
const LOADS: &str = r#"
import os, sys, time
def compute_until(name):
    while not os.path.exists(name): sum(range(100000))
os.chdir(sys.argv[1])
compute_until("import")
for number in range(300):
    __import__(f"module{number}")
    time.sleep(0.01)
open("imported", "w").close()
compute_until("read")
for number in range(3000):
    os.close(os.open(f"data{number}", os.O_RDONLY))
    time.sleep(0.01)
"#;

#[test]
fn lab_a_process_is_not_judged_while_it_loads_libraries() {
    let Some(bed) = Bed::boot_with("loading", 3, false, &[ONLY_PYTHON_LEAVES]) else { return };
    bed.throttle();
    bed.order(2, Stance::Evict);
    let job = separate(&bed);
    let names = (0..300).map(|number| format!("module{number}.py")).chain((0..3000).map(|number| format!("data{number}")));
    names.for_each(|name| fs::write(job.join(name), "x = 1").unwrap());
    let all = send_away(&bed, LOADS, Path::new("/srv/job"));
    let pid = all[2].pid();
    let has_returned = || explain(&bed, pid).decisions.iter().any(|row| row.rule == "return");
    fs::write(job.join("import"), "").unwrap();
    eventually("the modules are imported", || if job.join("imported").exists() { Ok(()) } else { Err("they are not".into()) });
    assert!(!has_returned() && explain(&bed, pid).not_automatic.is_empty(), "{:?}", explain(&bed, pid));
    fs::write(job.join("read"), "").unwrap();
    eventually("the same loss for data counts", || if has_returned() { Ok(()) } else { Err(format!("{:?}", explain(&bed, pid))) });
}

/// Exchanges few messages over TCP. Between them it computes, or polls for the share of the time that a file names.
const POLLS: &str = r#"
import os, select, socket, sys, time
listener = socket.create_server(("127.0.0.1", 0))
sender = socket.create_connection(listener.getsockname())
receiver, _ = listener.accept()
poller = select.poll()
for _ in range(300): poller.register(os.dup(receiver.fileno()), select.POLLIN)
share = 0
while True:
    if not share and os.path.exists(sys.argv[1]): share = float(open(sys.argv[1]).read() or 0)
    sender.send(b"x")
    receiver.recv(1)
    start = time.thread_time()
    while time.thread_time() < start + 0.02 * share: [poller.poll(0) for _ in range(20)]
    while time.thread_time() < start + 0.02: sum(range(10000))
"#;

const POLLING: [&str; 4] = [ONLY_PYTHON_LEAVES, "moving.home_network=true", "measuring.window_ms=200", "measuring.every_ms=400"];

#[test]
fn lab_a_process_that_only_polls_comes_home_and_stays() {
    let Some(bed) = Bed::boot_with("polling", 2, false, &POLLING) else { return };
    bed.throttle();
    let go = bed.file("poll");
    let all = send_away(&bed, POLLS, &go);
    let pid = all[2].pid();
    // A measurement takes CPU time.
    bed.lab.set_quota(false).unwrap();
    fs::write(&go, "1").unwrap();
    wait_until_on(&bed, pid, "node1");
    // Twenty periods, in which an idle node would attract it.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(bed.migrations().unwrap(), 2, "{:?}", explain(&bed, pid));
}

#[test]
fn lab_a_rank_that_still_polls_at_home_gets_its_peer_back() {
    let Some(bed) = Bed::boot_with("reunite", 3, false, &POLLING) else { return };
    bed.throttle();
    let start = |argv: &[&str]| bed.start(bed.program("job", argv.iter().map(Into::into).collect()));
    let _busy = start(&["awk", "BEGIN { while (1) s++ }"]);
    let ranks = ["poll", "never"].map(|name| start(&["python3", "-c", POLLS, bed.file(name).to_str().unwrap()]));
    bed.set_balance(true).unwrap();
    eventually("both have left", || if bed.migrations().unwrap() >= 2 { Ok(()) } else { Err("they have not".into()) });
    bed.lab.set_quota(false).unwrap();
    fs::write(bed.file("poll"), "0.68").unwrap();
    ranks.iter().for_each(|rank| wait_until_on(&bed, rank.pid(), "node1"));
    let peer = explain(&bed, ranks[1].pid());
    assert!(peer.decisions.iter().any(|row| row.rule == "return" && row.text.contains("poll")), "{peer:?}");
}
