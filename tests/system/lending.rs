//! Lends a running lab to one test after another, which saves the start of its daemons.
//!
//! nextest runs each test in its own process, so a *lender* process owns the lab. It sends the lab's directory over a Unix socket, and the
//! test answers whether it has passed. The lender takes the lab down if the test fails or is killed, if the lab is not as good as new,
//! or if no test has asked for [`MAX_IDLE`]. Idle lenders listen on abstract addresses that contain the ID of nextest's run.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use mosix_lab::{Exec, Lab};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;

use crate::bed::Bed;
use crate::processes;

/// Tells [`lender_program`] the name of its pool.
const POOL_VARIABLE: &str = "MOSIX_TEST_POOL";
const NODES: usize = 3;
const MAX_IDLE_LABS: usize = 3;
const MAX_IDLE: Duration = Duration::from_secs(25);
/// For the killed processes of a test, and their shims, to disappear.
const RESET_TIMEOUT: Duration = Duration::from_secs(3);

/// A test's claim on a lab.
pub(crate) struct Loan {
    lender: UnixStream,
    cpu_time_before: Duration,
}

impl Loan {
    /// Takes an idle lab, or starts a lender. `None` outside of nextest, under `--stress`, and if no lab can be started.
    pub(crate) fn take() -> Option<(Self, Lab)> {
        Self::take_from(&std::env::var("NEXTEST_RUN_ID").ok().filter(|_| crate::steps::seed().is_none())?)
    }

    fn take_from(pool: &str) -> Option<(Self, Lab)> {
        let idle = addresses(pool).find_map(|address| Self::receive(UnixStream::connect_addr(&address).ok()?));
        idle.or_else(|| {
            let (ours, theirs) = UnixStream::pair().unwrap();
            // In its own session, so that nextest does not count it as a part of this test.
            let mut lender = Command::new("setsid");
            lender.arg("--fork").arg(std::env::current_exe().unwrap()).args(["--exact", "lending::lender_program"]);
            lender.env(POOL_VARIABLE, pool).env_remove("MOSIX_LAB_CPU_LOG");
            lender.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap();
            drop(lender);
            Self::receive(ours).map(|(loan, lab)| (Self { cpu_time_before: Duration::ZERO, ..loan }, lab))
        })
    }

    fn receive(lender: UnixStream) -> Option<(Self, Lab)> {
        let dir = BufReader::new(Some(&lender).filter(|lender| is_own_user(lender))?).lines().next()?.ok()?;
        let lab = Lab::attach(dir.as_ref()).ok()?;
        Some((Self { lender, cpu_time_before: lab.cpu_time() }, lab))
    }

    /// Returns when the lab is ready for the next test, or down.
    pub(crate) fn end(mut self, lab: &Lab, has_passed: bool) {
        mosix_lab::record_cpu_time(lab.cpu_time().saturating_sub(self.cpu_time_before));
        let _ = self.lender.write_all(&[has_passed.into()]);
        let _ = self.lender.read(&mut [0]);
    }
}

fn addresses(pool: &str) -> impl Iterator<Item = SocketAddr> {
    (0..MAX_IDLE_LABS).map(move |slot| SocketAddr::from_abstract_name(format!("mosix-tests-{pool}-{slot}")).unwrap())
}

/// Abstract addresses have no permissions.
fn is_own_user(peer: &UnixStream) -> bool {
    rustix::net::sockopt::socket_peercred(peer).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

/// Not a test: the lender. Its standard input leads to the first test.
#[test]
fn lender_program() {
    let Ok(pool) = std::env::var(POOL_VARIABLE) else { return };
    let mut borrower = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned().unwrap());
    nix::unistd::dup2_stdin(fs::File::open("/dev/null").unwrap()).unwrap();
    let Some(bed) = Bed::boot("lent", NODES, false) else { return };
    let new = Condition::of(&bed);
    loop {
        let mut has_passed = [0];
        let _ = writeln!(borrower, "{}", bed.lab.dir().display()).and_then(|()| borrower.read_exact(&mut has_passed));
        // A panic keeps the lab's logs.
        assert_eq!(has_passed, [1]);
        let is_as_new = reset(&bed) && Condition::of(&bed) == new;
        let Some(listener) = addresses(&pool).filter(|_| is_as_new).find_map(|address| UnixListener::bind_addr(&address).ok()) else {
            return;
        };
        drop(borrower);
        let is_asked = poll(&mut [PollFd::new(listener.as_fd(), PollFlags::POLLIN)], PollTimeout::try_from(MAX_IDLE).unwrap()) == Ok(1);
        let Some(next) = is_asked.then(|| listener.accept().unwrap().0).filter(is_own_user) else { return };
        borrower = next;
    }
}

/// Removes a test's processes, mounts, quotas and logs. Returns whether nothing of its moves is left.
fn reset(bed: &Bed) -> bool {
    let deadline = Instant::now() + RESET_TIMEOUT;
    loop {
        let subjects = bed.subjects();
        if subjects.is_empty() && bed.remains().is_empty() {
            break;
        }
        if Instant::now() > deadline {
            return false;
        }
        subjects.into_iter().for_each(|pid| processes::kill(pid, Signal::SIGKILL));
        thread::sleep(Duration::from_millis(20));
    }
    bed.lab.set_quota(false).unwrap();
    let _ = fs::remove_dir_all(bed.stderr_dir());
    (0..NODES).for_each(|node| fs::write(bed.log(node).unwrap(), "").unwrap());
    // `home_trees::separate` mounts on all nodes, and only it does so on the first.
    while mount_points(bed, 0).contains(&"/srv".into()) {
        if !bed.lab.nodes().iter().all(|node| node.output(Exec::new(["umount", "--lazy", "/srv"])).unwrap().0.success()) {
            return false;
        }
    }
    true
}

fn mount_points(bed: &Bed, node: usize) -> Vec<PathBuf> {
    let text = mosix_sys::procfs::mountinfo(bed.node(node).holder.expect("the node is up").pid).unwrap();
    mosix_sys::procfs::mounts(&text).map(|mount| mount.mount_point()).collect()
}

/// What a test must leave unchanged on each node. The scheduler's history may stay, because it matters only for balancing.
#[derive(PartialEq)]
struct Condition {
    shim: i32,
    mount_points: Vec<PathBuf>,
    states: Vec<String>,
}

impl Condition {
    fn of(bed: &Bed) -> Vec<Self> {
        let states = |node| bed.status(node).unwrap().nodes.into_iter().map(|row| row.state).collect();
        (0..NODES).map(|node| Self { shim: bed.shim(node), mount_points: mount_points(bed, node), states: states(node) }).collect()
    }
}

#[test]
fn lab_a_lab_is_lent_again_unless_a_test_has_changed_it() {
    if let Some(why) = pvm_bench::cluster::obstacle(&["burn", "listen"]) {
        return println!("skipped: {why}");
    }
    let pool = std::process::id().to_string();
    let (loan, first) = Loan::take_from(&pool).unwrap();
    loan.end(&first, true);
    let (loan, second) = Loan::take_from(&pool).unwrap();
    assert_eq!(second.id(), first.id());
    assert!(second.nodes()[1].output(Exec::new(["mount", "-t", "tmpfs", "tmpfs", "/opt"])).unwrap().0.success());
    loan.end(&second, true);
    assert!(!second.is_healthy());
}
