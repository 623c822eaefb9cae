//! A node with a real memory limit: processes leave before the kernel kills one, and guests first.

use std::fs;
use std::path::PathBuf;

use mosix_lab::Child;
use pvm_bench::memory_limit::MemoryLimit;

use crate::bed::{self, Bed, eventually};
use crate::members::ctl;

const LIMIT_MIB: u64 = 600;

/// Has `start` MiB, and after its `go` file appears grows to `end` MiB at `rate` MiB/s. Then it waits for its `stop` file, and checks its memory.
const GROWER: &str = r#"
import os, sys, time
file, (start, end, rate), is_busy = sys.argv[1], map(int, sys.argv[2:5]), sys.argv[5] == "busy"
held = [b"x" * (1 << 20) for _ in range(start)]
def step(name, next):
    open(f"{file}.{name}", "w").close()
    while not os.path.exists(f"{file}.{next}"): time.sleep(0.02)
step("ready", "go")
while len(held) < end:
    until = time.monotonic() + 1 / rate
    held.append(b"x" * (1 << 20))
    while (left := until - time.monotonic()) > 0:
        if not is_busy: time.sleep(left)
step("grown", "stop")
assert all(piece.count(b"x") == 1 << 20 for piece in held)
"#;

/// A lab whose first node is in a memory cgroup.
struct SmallNode {
    bed: Bed,
    limit: MemoryLimit,
}

impl SmallNode {
    fn boot(name: &str, balance: bool) -> Option<Self> {
        MemoryLimit::parent().inspect_err(|why| println!("skipped: {why}")).ok()?;
        let bed = Bed::boot_with(name, 3, balance, &["timing.period_ms=1000", "timing.lease_ms=60000"])?;
        bed.throttle();
        let limit = MemoryLimit::new(&bed.lab, 0, LIMIT_MIB).unwrap();
        eventually("the node knows its limit", || {
            let bytes = bed.status(0).map_err(|error| error.to_string())?.nodes[0].memory_total_bytes;
            if bytes == LIMIT_MIB << 20 { Ok(()) } else { Err(format!("it has {bytes} bytes")) }
        });
        Some(Self { bed, limit })
    }

    /// Starts a [`GROWER`] of an ordinary user.
    fn start(&self, node: usize, name: &str, how: &str) -> Grower {
        let dir = self.bed.common_file(name);
        fs::create_dir(&dir).and_then(|()| std::os::unix::fs::chown(&dir, Some(1000), None)).unwrap();
        let file = dir.join("job");
        let argv = ["/usr/bin/python3", "-c", GROWER, file.to_str().unwrap()].into_iter().chain(how.split(' '));
        let exec = self.bed.program(name, argv.map(Into::into).collect()).run_as(1000, 1000).cwd("/");
        let mut grower = Grower { child: self.bed.start_on(node, exec), file };
        grower.reaches("ready");
        grower
    }

    /// Starts one on `node2`, and makes it a guest of `node1`.
    fn start_guest(&self, how: &str) -> Grower {
        let guest = self.start(1, "guest", how);
        ctl(&self.bed, 1, &["migrate", &guest.child.pid().to_string(), "node1"]).unwrap();
        guest
    }

    /// Lets them grow to their ends, and expects that none was killed. Returns their nodes.
    fn finish<const N: usize>(&self, mut all: [(&str, Grower); N]) -> [String; N] {
        all.iter().for_each(|(_, grower)| grower.allow("go"));
        all.iter_mut().for_each(|(_, grower)| grower.reaches("grown"));
        let place = |name: &str| eventually("it has one body", || self.bed.places(name).try_into().map_err(|all| format!("{all:?}")));
        let places = all.each_ref().map(|(name, _)| place(name)).map(|[node]: [String; 1]| node);
        for (name, mut grower) in all {
            grower.allow("stop");
            assert!(bed::status(&mut grower.child).success(), "{name}");
        }
        assert_eq!(self.limit.kills(), Some(0));
        places
    }
}

struct Grower {
    child: Child,
    file: PathBuf,
}

impl Grower {
    fn allow(&self, step: &str) {
        fs::write(self.file.with_extension(step), "").unwrap();
    }

    fn reaches(&mut self, step: &str) {
        eventually(step, || {
            assert_eq!(self.child.try_wait().unwrap(), None, "{} has ended", self.file.display());
            if self.file.with_extension(step).exists() { Ok(()) } else { Err("it grows".into()) }
        });
    }
}

#[test]
fn lab_a_fast_grower_leaves_in_time() {
    let Some(node) = SmallNode::boot("grower", true) else { return };
    let [place] = node.finish([("job", node.start(0, "job", "200 700 50 busy"))]);
    assert_ne!(place, "node1");
    let events = ctl(&node.bed, 0, &["events"]).unwrap();
    assert!(events.contains("memory is short: "), "{events}");
}

#[test]
fn lab_a_grower_that_mostly_sleeps_leaves_with_balancing_off() {
    let Some(node) = SmallNode::boot("sleeper", false) else { return };
    let [place] = node.finish([("job", node.start(0, "job", "420 640 20 idle"))]);
    assert_ne!(place, "node1");
}

#[test]
fn lab_a_sleeping_guest_makes_room_for_the_owner() {
    let Some(node) = SmallNode::boot("owner", false) else { return };
    let guest = node.start_guest("250 250 1 idle");
    // At an even rate: on a slow machine a large first allocation looks like fast growth, for which both have to leave.
    let [of_guest, of_owner] = node.finish([("guest", guest), ("owner", node.start(0, "owner", "20 420 30 idle"))]);
    assert!(of_guest != "node1" && of_owner == "node1", "{of_guest} {of_owner}");
}

#[test]
fn lab_a_guest_that_outgrows_the_limit_for_guests_leaves() {
    let Some(node) = SmallNode::boot("limit", false) else { return };
    ctl(&node.bed, 0, &["guests", "--memory-mib", "150"]).unwrap();
    // Slowly: a process that takes half of the node's memory at once is ushered itself.
    let mut owner = node.start(0, "owner", "20 300 25 idle");
    owner.allow("go");
    owner.reaches("grown");
    let [of_guest, of_owner] = node.finish([("guest", node.start_guest("20 400 50 busy")), ("owner", owner)]);
    assert!(of_guest != "node1" && of_owner == "node1", "{of_guest} {of_owner}");
}

#[test]
fn lab_a_guest_is_the_first_victim_only_while_it_is_away() {
    let Some(bed) = Bed::borrow("victim") else { return };
    let child = bed.start(bed.script("job", "echo 200 >/proc/self/oom_score_adj; exec sleep 1000", &[]));
    let expect = |wanted: &str| {
        eventually("its oom_score_adj", || {
            let scores = bed.bodies("job").into_iter().filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).ok());
            Some(scores.collect::<String>()).filter(|scores| scores.trim() != wanted).map_or(Ok(()), Err)
        });
    };
    expect("200");
    for (node, score) in [("node2", "1000"), ("node3", "1000"), ("node1", "200")] {
        bed.must_move(child.pid(), node);
        expect(score);
    }
}

#[test]
fn lab_the_memory_of_a_fast_writer_is_sent_at_most_twice() {
    const BYTES: u64 = 64 << 20;
    const WRITER: &str = r#"
import os, sys
memory = bytearray(os.urandom(64 << 20))
open(sys.argv[1], "w").close()
while True: memory[::4096] = os.urandom(16 << 10)
"#;
    // A link that is slower than the writer on any machine.
    let Some(bed) = Bed::boot_with("writer", 2, false, &["moving.limit_mib_per_s=32", "timing.lease_ms=60000"]) else { return };
    bed.throttle();
    let ready = bed.file("ready");
    let child = bed.start(bed.program("job", vec!["/usr/bin/python3".into(), "-c".into(), WRITER.into(), ready.clone().into()]));
    eventually("it writes", || if ready.exists() { Ok(()) } else { Err("it starts".into()) });
    let moved = bed.must_move(child.pid(), "node2");
    assert!(moved.sent_bytes as f64 <= 2.1 * BYTES as f64, "{moved:?}");
}
