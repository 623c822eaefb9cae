//! The memory server: a process that is larger than its node borrows memory, and never reads a wrong page. `paging.py` is that process.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;

use mosix_api::control::{Paging, Stance};
use mosix_lab::{Child, StopFlag, find_beside};
use nix::sys::signal::Signal;
use pvm_bench::memory_limit::MemoryLimit;

use crate::bed::{self, Bed, eventually};
use crate::members::ctl;
use crate::processes;

const NODE_MIB: u64 = 128;
const JOB_MIB: u64 = 144;
const DISKLESS: &str = "memory.disk_mib=0";

/// A small first node, and others that lend.
struct Lab {
    bed: Bed,
    /// Dropped after the lab.
    limits: Vec<MemoryLimit>,
}

impl Lab {
    fn boot(name: &str, lenders: usize, settings: &[&str]) -> Option<Self> {
        MemoryLimit::parent()
            .and_then(|_| Ok(mosix_sys::userfaultfd::check_paging()?))
            .inspect_err(|why| println!("skipped: {why}"))
            .ok()?;
        let usual = ["memory.lend_mib=600", "node1:memory.lend_mib=0", "memory.dir=/var/tmp", "timing.lease_ms=60000"];
        let bed = Bed::boot_with(name, 1 + lenders, false, &[&usual, settings].concat())?;
        bed.wait_for_lenders(lenders, &StopFlag::default()).unwrap();
        Some(Self { limits: vec![MemoryLimit::new(&bed.lab, 0, NODE_MIB).unwrap()], bed })
    }

    /// Starts `paging.py` as an ordinary user.
    fn start(&self, name: &str) -> Job {
        let dir = self.bed.common_file(name);
        fs::create_dir(&dir).and_then(|()| fs::set_permissions(&dir, fs::Permissions::from_mode(0o777))).unwrap();
        let argv = ["/usr/bin/python3", "-c", include_str!("paging.py"), dir.to_str().unwrap(), &JOB_MIB.to_string()].map(Into::into);
        // A checkpoint refuses an open file that the process shares with its twin.
        let null = std::fs::File::create("/dev/null").unwrap();
        Job { child: self.bed.start(self.bed.program(name, argv.into()).stderr(null).run_as(1000, 1000).cwd("/")), dir }
    }

    /// The same with a pager and far pages.
    fn start_filled(&self, name: &str) -> Job {
        let mut job = self.start(name);
        ctl(&self.bed, 0, &["borrow", &job.child.pid().to_string()]).unwrap();
        job.runs(&["fill"]);
        self.until("its far pages are reported", 0, |paging| paging.borrowed_bytes >= (JOB_MIB - NODE_MIB) << 20);
        job
    }

    /// Waits until the first node knows such figures of `node`.
    fn until(&self, what: &str, node: usize, is_true: impl Fn(Paging) -> bool) {
        eventually(what, || {
            let paging = self.bed.status(0).unwrap().nodes[node].paging.unwrap_or_default();
            if is_true(paging) { Ok(()) } else { Err(format!("{paging:?}")) }
        });
    }

    fn until_said(&self, command: &str, text: &str, is_there: bool) {
        eventually(text, || {
            ctl(&self.bed, 0, &[command]).and_then(|said| if said.contains(text) == is_there { Ok(()) } else { Err(said) })
        });
    }

    fn helpers(&self, node: usize, name: &str) -> Vec<i32> {
        let all = processes::descendants(self.bed.node(node).holder.unwrap().pid);
        all.into_iter().filter(|(_, comm)| comm == name).map(|(pid, _)| pid).collect()
    }

    fn kill(&self, node: usize, name: &str) {
        processes::end(eventually(name, || self.helpers(node, name).pop().ok_or("there is none".into())));
    }

    fn assert_nothing_left(&self) {
        eventually("the pager and its helpers have ended", || {
            let left = ["mosix-pager", "mosix-guard", "mosix-twin"].map(|name| self.helpers(0, name));
            if left.concat().is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        });
        (0..self.bed.lab.nodes().len()).for_each(|node| self.until("all is returned", node, |it| it.lent_bytes + it.borrowed_bytes == 0));
        assert!(self.limits.iter().all(|limit| limit.kills() == Some(0)));
    }
}

struct Job {
    child: Child,
    dir: PathBuf,
}

impl Job {
    fn begins(&self, order: &str) {
        symlink(order, self.dir.join("order")).unwrap();
    }

    fn completes(&mut self, order: &str) {
        eventually(order, || {
            assert_eq!(self.child.try_wait().unwrap(), None, "in {order}");
            if self.dir.join("order").is_symlink() { Err("it runs".into()) } else { Ok(()) }
        });
    }

    fn runs(&mut self, orders: &[&str]) {
        for order in orders {
            self.begins(order);
            self.completes(order);
        }
    }

    fn ends(&mut self) {
        self.begins("end");
        assert!(bed::status(&mut self.child).success());
        fs::remove_file(self.dir.join("order")).unwrap();
    }

    fn dies_of(mut self, signal: Signal) {
        self.begins("check");
        assert_eq!(bed::status(&mut self.child).signal(), Some(signal as i32));
    }
}

#[test]
fn lab_a_process_larger_than_its_node_notices_nothing() {
    let Some(lab) = Lab::boot("far", 1, &[]) else { return };
    let mut job = lab.start_filled("job");
    lab.until("the lender reports its pages", 1, |paging| paging.lent_bytes > 0);
    for (command, text) in [("status", "LENT"), ("ps", "BORROWED"), ("events", "borrows memory")] {
        lab.until_said(command, text, true);
    }
    assert!(lab.bed.counters(0).memory_borrowed_bytes > 0 && lab.bed.counters(1).memory_lent_bytes > 0);
    job.runs(&["system_calls", "reshape", "fork", "small_objects", "busy_allocator", "threads"]);
    lab.limits[0].set(8 * NODE_MIB).unwrap();
    lab.until("its pages return when there is room", 0, |paging| paging.borrowed_bytes == 0);
    job.runs(&["check"]);
    job.ends();
    lab.assert_nothing_left();
}

#[test]
fn lab_far_pages_follow_all_that_a_program_does_to_its_mappings() {
    let Some(lab) = Lab::boot("far-shuffle", 1, &[]) else { return };
    let script = r#"exec "$1" run --borrow "$2" --mib 100 --steps 120 >"$3" 2>&1"#;
    let ([mosixctl, shuffle], output) = (["mosixctl", "shuffle"].map(|name| find_beside(name).unwrap()), lab.bed.file("output"));
    let (input, _open) = std::io::pipe().unwrap();
    let mut child = lab.bed.start(lab.bed.script("job", script, &[&mosixctl, &shuffle, &output]).stdin(input));
    let status = child.wait_for(Some(8 * bed::PATIENCE)).unwrap();
    assert!(status.is_some_and(|status| status.success()), "{status:?}: {:?}", fs::read_to_string(output));
    lab.until_said("events", "borrows memory", true);
}

#[test]
fn lab_a_lender_that_is_killed_drained_or_cut_off_costs_no_page() {
    let Some(lab) = Lab::boot("far-lenders", 3, &[DISKLESS]) else { return };
    let mut job = lab.start_filled("job");
    let drain = || {
        ctl(&lab.bed, 2, &["node", "drain", "--all"]).unwrap();
        lab.helpers(2, "mosix-lender").into_iter().for_each(processes::end);
    };
    let outage = || {
        lab.bed.set_link(0, false);
        std::thread::sleep(std::time::Duration::from_secs(4));
        lab.bed.set_link(0, true);
    };
    let restart = || {
        processes::end(lab.bed.daemon(0));
        lab.bed.start_daemon(0);
    };
    for fault in [&drain as &dyn Fn(), &outage, &restart] {
        job.begins("check");
        fault();
        job.completes("check");
    }
    lab.until("the new daemon finds the pager", 0, |paging| paging.borrowed_bytes > 0);
    lab.until_said("status", "only one copy", false);
    lab.bed.order(2, Stance::Open);
    lab.bed.wait_for_lenders(3, &StopFlag::default()).unwrap();
    job.begins("check");
    lab.kill(1, "mosix-lender");
    job.completes("check");
    lab.until_said("events", "far pages on node2 are gone", true);
    job.runs(&["check"]);
    job.ends();
    lab.assert_nothing_left();
}

#[test]
fn lab_a_lender_hands_pages_on_when_its_owner_needs_the_memory() {
    let Some(mut lab) = Lab::boot("far-owner", 1, &[]) else { return };
    lab.limits.push(MemoryLimit::new(&lab.bed.lab, 1, 1000).unwrap());
    let mut job = lab.start_filled("job");
    lab.until("the lender has the pages", 1, |paging| paging.lent_bytes >= 64 << 20);
    lab.limits[1].set(144).unwrap();
    lab.until("it keeps its reserve", 1, |paging| paging.lent_bytes <= 48 << 20);
    lab.until_said("status", "only one copy", true);
    // A machine that is switched off closes no connection.
    lab.bed.set_link(1, false);
    job.runs(&["check", "fill", "check"]);
    job.ends();
}

#[test]
fn lab_a_process_whose_far_pages_are_lost_reads_no_zeros() {
    let Some(lab) = Lab::boot("far-lost", 2, &[DISKLESS]) else { return };
    let job = lab.start_filled("pager");
    lab.kill(0, "mosix-guard");
    lab.kill(0, "mosix-pager");
    job.dies_of(Signal::SIGKILL);
    lab.until_said("events", "lost with mosix-pager", true);
    lab.until("the loss is reported", 0, |paging| paging.borrowed_bytes == 0);

    let mut job = lab.start_filled("twin");
    lab.kill(0, "mosix-twin");
    job.runs(&["check"]);
    processes::kill(lab.helpers(0, "mosix-pager")[0], Signal::SIGSTOP);
    lab.kill(0, "mosix-twin");
    lab.kill(0, "mosix-pager");
    job.dies_of(Signal::SIGBUS);
    lab.until("the loss is reported", 0, |paging| paging.borrowed_bytes == 0);

    let job = lab.start_filled("lenders");
    let lenders = [1, 2].map(|node| lab.helpers(node, "mosix-lender")[0]);
    lenders.into_iter().for_each(|pid| processes::kill(pid, Signal::SIGSTOP));
    lenders.into_iter().for_each(processes::end);
    job.dies_of(Signal::SIGBUS);
    lab.until_said("events", "both copies", true);
    assert_eq!(lab.bed.counters(0).lost, 3);
    lab.assert_nothing_left();
}

#[test]
fn lab_a_process_with_far_pages_is_saved_and_moved() {
    let Some(lab) = Lab::boot("far-move", 1, &[]) else { return };
    let (mut job, saved) = (lab.start_filled("job"), tempfile::tempdir_in("/var/tmp").unwrap());
    let (pid, saved) = (job.child.pid().to_string(), saved.path().join("saved"));
    let explanation = ctl(&lab.bed, 0, &["explain", &pid]).unwrap();
    assert!(explanation.contains("can be moved"), "{explanation}");
    let refusal = ctl(&lab.bed, 0, &["park", &pid]).unwrap_err();
    assert!(refusal.contains("could not resume here"), "{refusal}");
    let refusal = ctl(&lab.bed, 0, &["checkpoint", &pid, "--every", "10min"]).unwrap_err();
    assert!(refusal.contains("save it to a disk"), "{refusal}");
    ctl(&lab.bed, 0, &["checkpoint", &pid, saved.to_str().unwrap()]).unwrap();
    job.runs(&["check"]);
    job.begins("fill");
    lab.bed.must_move(job.child.pid(), "node2");
    job.completes("fill");
    job.runs(&["check"]);
    job.ends();
    lab.assert_nothing_left();

    lab.limits[0].set(8 * NODE_MIB).unwrap();
    job.child = lab.bed.start(lab.bed.script("restored", r#"exec "$1" restore "$2""#, &[&find_beside("mosixctl").unwrap(), &saved]));
    job.runs(&["check"]);
    job.ends();
}

#[test]
fn lab_a_node_lets_a_process_borrow_for_which_no_node_has_room() {
    let Some(lab) = Lab::boot("far-all", 1, &["memory.borrow=all", "guests.memory_mib=1"]) else { return };
    let refusal = ctl(&lab.bed, 1, &["run", "--borrow", "true"]).unwrap_err();
    assert!(refusal.contains("no other node offers memory"), "{refusal}");
    eventually("the node knows its limit", || (lab.bed.counters(0).memory_total_bytes == NODE_MIB << 20).then_some(()).ok_or("no".into()));
    let mut job = lab.start("job");
    job.runs(&["grow_slowly"]);
    lab.until_said("events", "borrows memory", true);
    job.ends();
}
