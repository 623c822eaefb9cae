//! Moves with a CRIU that has none of our patches: memory comes beforehand and, for big mappings, from a file after the start. Every page must be
//! right, whatever is killed, and a guest that still misses pages must never read zeros instead.
//!
//! Needs an unpatched CRIU beside the other (`criu-plain`, made by `cargo xtask setup`).

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use mosix_lab::Lab;
use mosix_wire::control::{MemoryMode, Reply, Request};
use nix::sys::signal::Signal;
use pvm_bench::cluster::find_criu;

use crate::bed::{Bed, NO_REBUILD, eventually};
use crate::processes;
use crate::steps::{self, FailPoint, Route};
use crate::victim::Victim;

fn criu(name: &str) -> Option<PathBuf> {
    find_criu().ok().map(|path| path.with_file_name(name)).filter(|path| path.exists())
}

/// A lab whose nodes have these CRIUs.
pub(crate) fn boot(name: &str, programs: &[&str], settings: &[&str]) -> Option<Bed> {
    let Some(paths) = programs.iter().map(|program| criu(program)).collect::<Option<Vec<_>>>() else {
        println!("skipped: no `criu-plain` beside `criu`: run `cargo xtask setup`");
        return None;
    };
    let settings = |lab: &Lab| {
        // The same name on all nodes, which have mount namespaces of their own.
        let names: Vec<PathBuf> =
            lab.nodes().iter().zip(&paths).map(|(node, path)| node.install(path, "criu-of-this-node").unwrap()).collect();
        let program = format!("programs.criu={}", names[0].display());
        // Large processes on a busy machine: a lease that ends would be another test.
        settings.iter().copied().chain(["timing.lease_ms=30000", &program]).map(str::to_owned).collect()
    };
    Bed::boot_prepared(name, programs.len(), false, settings).inspect(Bed::throttle)
}

pub(crate) const PLAIN: &str = "criu-plain";
const PATCHED: &str = "criu";
/// Nothing here is about being slow for the program's sake.
const FAST: [&str; 2] = ["moving.track=write-protect", "moving.share=1.0"];

#[test]
fn lab_with_a_plain_criu_a_guest_hops_on_while_pages_are_missing() {
    let Some(bed) = boot("plain", &[PLAIN; 3], &[FAST[0], FAST[1], NO_REBUILD]) else { return };
    let victim = Victim::start(&bed, "hops", 256);
    let mut early = 0;
    // The next move is asked for at once: it has to wait for the rest of the memory.
    for target in ["node2", "node3", "node1", "node2", "node1"] {
        let moved = bed.must_move(victim.pid(), target);
        early += u32::from(victim.least_resident(&bed).is_some_and(|part| part < 0.9));
        assert_eq!((moved.record.dumped, moved.record.restored, moved.patched), (MemoryMode::Plain, MemoryMode::Plain, false), "{moved:?}");
        victim.assert_right();
    }
    assert!(early > 0, "all memory was there at the start each time");
    // Where the time went is kept.
    let Ok(Reply::Explained(explained)) = bed.ask(0, &Request::Explain { pid: victim.pid(), cases: false }) else {
        panic!("no explanation")
    };
    let moves = explained.decisions.iter().filter(|row| row.rule == "moved" && row.text.contains("plain CRIU at the source"));
    assert_eq!(moves.count(), 5, "{explained:?}");
    victim.finish(&bed);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_plain_and_a_patched_criu_understand_each_other() {
    let Some(bed) = boot("mixed", &[PATCHED, PLAIN, PATCHED], &[]) else { return };
    let victim = Victim::start(&bed, "mixed", 32);
    for (target, dumped, restored) in [
        ("node2", MemoryMode::Patched, MemoryMode::Plain),
        ("node3", MemoryMode::Plain, MemoryMode::Patched),
        ("node1", MemoryMode::Patched, MemoryMode::Patched),
        ("node2", MemoryMode::Patched, MemoryMode::Plain),
        ("node1", MemoryMode::Plain, MemoryMode::Patched),
    ] {
        let moved = bed.must_move(victim.pid(), target);
        assert_eq!((moved.record.dumped, moved.record.restored), (dumped, restored), "{moved:?}");
        assert_eq!(moved.patched, dumped == restored);
    }
    victim.finish(&bed);
    bed.assert_nothing_left();
}

/// What holds a guest and supplies its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holder {
    /// Pid 1 of its namespaces, which has the server.
    Init,
    /// The process that started that.
    Agent,
    Daemon,
}

impl Holder {
    fn kill(self, bed: &Bed, node: usize) {
        let agents = || processes::descendants(bed.shim(node)).into_iter().filter(|(_, name)| name == "mosix-agent").map(|(pid, _)| pid);
        let found = match self {
            Self::Daemon => return bed.kill_daemon(node),
            Self::Agent => agents().next(),
            Self::Init => agents().find(|pid| processes::innermost(*pid) == Some(1)),
        };
        if let Some(pid) = found {
            processes::kill(pid, Signal::SIGKILL);
        }
    }

    /// The node works again.
    fn mend(self, bed: &mut Bed, node: usize) {
        if self == Self::Daemon {
            bed.restart(node);
        }
    }
}

#[test]
fn lab_with_a_plain_criu_a_killed_holder_costs_no_process_before_the_commit() {
    let Some(mut bed) = steps::are_enabled().then(|| boot("plain-kill", &[PLAIN; 2], &FAST)).flatten() else { return };
    for holder in [Holder::Init, Holder::Agent, Holder::Daemon] {
        let mut stayed = 0;
        for point in [FailPoint::Accepted, FailPoint::Copied, FailPoint::Dumped, FailPoint::Received, FailPoint::Restored] {
            let known = bed.commit_records().len();
            let victim = Victim::start(&bed, &format!("{holder:?}-{point:?}"), 64);
            let (result, ()) = Route::AWAY.move_with(&bed, victim.pid(), point, || holder.kill(&bed, 1));
            println!("{holder:?} at {point:?}: {result:?}");
            holder.mend(&mut bed, 1);
            match result {
                Err(why) if why.contains("runs on") => {
                    stayed += 1;
                    victim.finish(&bed);
                }
                // It was hit after the commit, or not at all.
                result => {
                    assert!(bed.was_committed(known), "{result:?}, but no commit was logged");
                    settle(&bed, victim);
                }
            }
        }
        assert!(stayed > 0, "{holder:?} was never hit before the commit");
    }
    bed.assert_nothing_left();
}

/// It has ended or it runs on; never with a wrong page.
fn settle(bed: &Bed, mut victim: Victim) {
    thread::sleep(Duration::from_millis(500));
    if victim.child.try_wait().unwrap().is_some() { victim.assert_gone(bed) } else { victim.finish(bed) }
}

#[test]
fn lab_a_guest_that_misses_pages_reads_no_zeros_when_its_holder_is_killed() {
    let Some(mut bed) = boot("unserved", &[PLAIN; 2], &FAST) else { return };
    for holder in [Holder::Init, Holder::Agent, Holder::Daemon] {
        let mut hit = 0;
        for round in 0..6 {
            let victim = Victim::start(&bed, &format!("{holder:?}-{round}"), 256);
            let known = bed.commit_records().len();
            let resident = thread::scope(|scope| {
                let moving = scope.spawn(|| bed.migrate(victim.pid(), "node2"));
                let resident = eventually("it is committed", || match bed.was_committed(known).then(|| victim.resident(&bed)).flatten() {
                    Some(resident) => Ok(resident),
                    None => Err("not yet".into()),
                });
                holder.kill(&bed, 1);
                // It ran, or was lost as it began to.
                let _ = moving.join().unwrap();
                resident
            });
            println!("{holder:?}: killed with {:.0} % of the memory there", resident * 100.0);
            hit += u32::from(resident < 0.9);
            holder.mend(&mut bed, 1);
            victim.assert_gone(&bed);
        }
        assert!(hit > 0, "{holder:?}: all pages were there each time");
    }
    let victim = Victim::start(&bed, "healthy", 8);
    bed.must_move(victim.pid(), "node2");
    victim.finish(&bed);
    bed.assert_nothing_left();
}
