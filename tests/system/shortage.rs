//! No room on a node's disk, or no descriptors for its daemon, at whatever point of a move that shows: the process runs on where it was, or has moved.

use mosix_api::control::MemoryMode;
use mosix_lab::Exec;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::bed::{Bed, eventually};
use crate::counter::Counter;
use crate::members::ctl;
use crate::precopy::LONG_LEASE;
use crate::victim::Victim;

/// What there is too little of.
#[derive(Clone, Copy)]
enum Scarce {
    /// KiB in a node's `/run`, where daemons keep images and their log.
    Disk,
    /// Descriptors of its daemon.
    Files,
}

impl Scarce {
    /// How much more can be had, from nothing to plenty.
    fn amounts(self) -> &'static [u64] {
        match self {
            Self::Disk => &[0, 4, 12, 40, 100, 250, 1000],
            // One is for who asks for the move.
            Self::Files => &[1, 2, 3, 4, 5, 6, 8, 10, 12, 14, 17, 20, 30],
        }
    }

    /// Has a node take so much more; `None`: plenty.
    fn leave(self, bed: &Bed, node: usize, amount: Option<u64>) {
        match self {
            Self::Disk => {
                let size = amount.map_or("50%".to_owned(), |kib| format!("$(($(df --output=used /run | tail -n 1) + {kib}))k"));
                let command = format!("mount -o remount,size={size} /run");
                // It fails if the daemon has written an event meanwhile.
                crate::bed::eventually(&command, || {
                    let (status, said) = bed.node(node).output(Exec::new(["sh", "-c", &command])).unwrap();
                    if status.success() { Ok(()) } else { Err(said) }
                });
            }
            Self::Files => {
                let daemon = bed.shim(node);
                let open = std::fs::read_dir(format!("/proc/{daemon}/fd")).unwrap().count() as u64;
                let limit = amount.map_or(10_000, |more| open + more);
                prlimit(Pid::from_raw(daemon), Resource::Nofile, Rlimit { current: Some(limit), maximum: Some(10_000) }).unwrap();
            }
        }
    }
}

/// Of a move from one node to the next; `home` is 0.
fn move_without(scarce: Scarce, name: &str, source: usize) {
    let Some(bed) = Bed::boot(name, 3, false) else { return };
    let nodes = ["home", "node2", "node3"];
    let names = ["node1", "node2", "node3"];
    let counter = Counter::start(&bed, name);
    let (mut stayed, mut moved) = (0, 0);
    for short in 0..3 {
        for amount in scarce.amounts() {
            if bed.places(name) != [names[source]] {
                bed.must_move(counter.pid(), nodes[source]);
                // What it left at home becomes a stub a little later.
                counter.assert_one_at(&bed, names[source]);
            }
            scarce.leave(&bed, short, Some(*amount));
            let result = bed.migrate(counter.pid(), nodes[source + 1]);
            println!("{amount} more on {}: {}", names[short], result.as_ref().map_or_else(Clone::clone, |_| "moved".into()));
            counter.assert_one_at(&bed, names[source + usize::from(result.is_ok())]);
            scarce.leave(&bed, short, None);
            if result.is_ok() { moved += 1 } else { stayed += 1 }
        }
    }
    println!("{moved} moved, {stayed} stayed");
    assert!(stayed > 0 && moved > 0, "too little or too much was short");
    counter.finish(&bed);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_full_disk_costs_no_process() {
    move_without(Scarce::Disk, "full", 0);
}

#[test]
fn lab_a_full_disk_costs_no_process_that_hops() {
    move_without(Scarce::Disk, "full-hop", 1);
}

#[test]
fn lab_a_daemon_without_descriptors_costs_no_process() {
    move_without(Scarce::Files, "files", 0);
}

#[test]
fn lab_a_daemon_without_descriptors_costs_no_process_that_hops() {
    move_without(Scarce::Files, "files-hop", 1);
}

/// All memory is in the images, so it has to fit into `/run` at both ends.
#[test]
fn lab_a_process_too_large_for_the_state_folder_is_not_stopped_in_vain() {
    let Some(bed) = Bed::boot_with("room", 2, false, &["moving.precopy=false"]) else { return };
    bed.throttle();
    let victim = Victim::start(&bed, "room", 64);
    for short in 0..2 {
        Scarce::Disk.leave(&bed, short, Some(20 << 10));
        let why = bed.migrate(victim.pid(), "node2").unwrap_err();
        assert!(why.contains("/run/mosix has room for") && why.contains("state_dir"), "{why}");
        Scarce::Disk.leave(&bed, short, None);
    }
    bed.must_move(victim.pid(), "node2");
    // The end of a move replaces its beginning, if both have the same ID.
    let events = eventually("the move is recorded", || {
        ctl(&bed, 0, &["events"]).and_then(|all| if all.contains(" moved from ") { Ok(all) } else { Err(all) })
    });
    assert!(!events.contains("begins to move"), "{events}");
    victim.finish(&bed);
    bed.assert_nothing_left();
}

#[test]
fn lab_a_daemon_that_started_with_a_full_disk_recovers() {
    let Some(mut bed) = Bed::boot_with("full-start", 2, false, &[LONG_LEASE]) else { return };
    bed.throttle();
    // As after a boot: what CRIU has found out of the kernel is not there yet.
    std::fs::remove_file(bed.state_dir(1).join("criu.kdat")).unwrap();
    // The file by which the shim tests the state folder for pre-copy cannot be created.
    let obstacle = bed.state_dir(1).join("probe");
    std::fs::create_dir(&obstacle).unwrap();
    Scarce::Disk.leave(&bed, 1, Some(0));
    bed.restart(1);
    let counter = Counter::start(&bed, "full-start");
    bed.must_stay(counter.pid(), "node2", "node2: /run/mosix has room for 0.0 MiB");
    Scarce::Disk.leave(&bed, 1, None);
    let restored = || {
        let way = bed.must_move(counter.pid(), "node2").record.restored;
        bed.must_move(counter.pid(), "home");
        way
    };
    assert_eq!(restored(), MemoryMode::Images);
    std::fs::remove_dir(obstacle).unwrap();
    eventually("memory is copied beforehand", || if restored() == MemoryMode::Images { Err("it is not".into()) } else { Ok(()) });
    counter.finish(&bed);
    bed.assert_nothing_left();
}
