//! Holds a real move at a fail point, so that a test can inject a fault exactly there.

use std::io::ErrorKind;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

pub(crate) use mosix_sys::fail_point::FailPoint;

use crate::bed::Bed;
use crate::processes;

/// Interval at which the socket is checked. The move waits meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Whether the programs have fail points; prints the reason if not.
pub(crate) fn are_enabled() -> bool {
    if !mosix_sys::fail_point::IS_ENABLED {
        println!("skipped: builds without debug assertions have no fail points");
    }
    mosix_sys::fail_point::IS_ENABLED
}

/// The seed of this run of `cargo xtask test --stress`.
pub(crate) fn seed() -> Option<String> {
    std::env::var("MOSIX_STRESS_SEED").ok()
}

/// Under `cargo xtask test --stress`, makes the nodes wait for a random time at each fail point.
pub(crate) fn seed_delays(lab: &mosix_lab::Lab) {
    let Some(seed) = seed() else { return };
    for node in lab.nodes() {
        let path = format!("/proc/{}/root{}", node.holder.expect("the node is up").pid, mosix_sys::fail_point::SEED_FILE);
        fs::write(path, format!("{seed} {}", node.name)).unwrap();
    }
}

/// A move of a process of `node1`, between the nodes with these indices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) source: usize,
    pub(crate) target: usize,
}

impl Route {
    /// From `node1` to `node2`.
    pub(crate) const AWAY: Self = Self { source: 0, target: 1 };
    /// From `node2` to `node3`.
    pub(crate) const HOP: Self = Self { source: 1, target: 2 };

    /// Orders the move, and runs `fault` while the move is held at `point`. Returns the answer to the order, and the result of `fault`.
    pub(crate) fn move_with<T>(self, bed: &Bed, pid: i32, point: FailPoint, fault: impl FnOnce() -> T) -> (Result<(), String>, T) {
        let path = self.socket(bed, point);
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let (target, is_hit) = (&bed.node(self.target).name, AtomicBool::new(false));
        thread::scope(|scope| {
            let moving = scope.spawn(|| bed.migrate_unless(pid, target, |_| is_hit.load(Ordering::SeqCst)).map(drop));
            let held = loop {
                match listener.accept() {
                    Ok((held, _)) => break held,
                    Err(error) if error.kind() != ErrorKind::WouldBlock => panic!("cannot accept at {point:?}: {error}"),
                    Err(_) if moving.is_finished() => panic!("the move ended before {point:?}: {:?}", moving.join().unwrap()),
                    Err(_) => thread::sleep(POLL_INTERVAL),
                }
            };
            fs::remove_file(&path).unwrap();
            is_hit.store(true, Ordering::SeqCst);
            let result = fault();
            drop(held);
            (moving.join().unwrap(), result)
        })
    }

    /// The point's socket, on the node that reaches it.
    pub(crate) fn socket(self, bed: &Bed, point: FailPoint) -> PathBuf {
        let node = match point {
            FailPoint::Accepted | FailPoint::Committed | FailPoint::Done => 0,
            FailPoint::Copied | FailPoint::Stopped | FailPoint::Dumped | FailPoint::Supplying => self.source,
            FailPoint::Offered | FailPoint::Received | FailPoint::Restored | FailPoint::Running => self.target,
        };
        format!("/proc/{}/root{}", bed.node(node).holder.expect("the node is up").pid, point.socket()).into()
    }
}

/// The first of a node's helper processes with this name. A restored process is named like CRIU until it has its own name back.
pub(crate) fn helper(bed: &Bed, node: usize, name: &str) -> Option<i32> {
    processes::descendants(bed.shim(node)).into_iter().find(|(_, comm)| comm.starts_with(name)).map(|(pid, _)| pid)
}
