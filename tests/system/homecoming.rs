//! A process that comes home is rebuilt inside its stub. The scenarios are in `homecoming.sh`.

use mosix_sys::fail_point::FailPoint;

use crate::bed::{Bed, eventually};
use crate::job::{End, Job};
use crate::processes;
use crate::scenario::Scenario;
use crate::steps::{self, Route};
use crate::way_home::Program;

const SCRIPT: &str = include_str!("homecoming.sh");

fn run(name: &str) {
    let Some(bed) = Bed::boot(name, 3, false) else { return };
    Scenario::start(&bed, name, SCRIPT, &[name]).finish();
    bed.assert_nothing_left();
}

#[test]
fn lab_a_process_that_is_back_home_is_as_before_and_needs_no_shim() {
    let Some(bed) = Bed::boot("ordinary", 2, false) else { return };
    let scenario = Scenario::start(&bed, "ordinary", SCRIPT, &["ordinary"]);
    scenario.await_file("home");
    bed.assert_nothing_left();
    (0..2).for_each(|node| bed.kill_daemon(node));
    scenario.create("killed");
    scenario.finish();
}

#[test]
fn lab_a_process_that_cannot_be_rebuilt_is_a_guest_until_it_can() {
    run("fallback");
}

#[test]
fn lab_an_own_seccomp_filter_survives_a_hop_and_a_rebuild() {
    let Some(bed) = Bed::boot_with("seccomp", 3, false, &["moving.cpu_clocks=false"]) else { return };
    Scenario::start(&bed, "seccomp", SCRIPT, &["seccomp"]).finish();
    bed.assert_nothing_left();
}

/// Python runs a handler only when the system call has failed with `EINTR`.
const WAITER: &str = r#"
import select, signal, threading
signal.signal(signal.SIGUSR1, lambda *_: os._exit(0))
reader, _ = os.pipe()
lock = threading.Lock()
lock.acquire()
print("waiting", flush=True)
"#;

#[test]
fn lab_a_signal_during_a_rebuild_interrupts_a_wait() {
    let Some(bed) = steps::are_enabled().then(|| Bed::boot("r-signal", 3, false)).flatten() else { return };
    crate::home_trees::separate(&bed);
    let waits = ["signal.pause()", "time.sleep(999)", "os.read(reader, 1)", "select.select([reader], [], [])", "lock.acquire()"];
    for (index, wait) in waits.into_iter().enumerate() {
        let program = Program::start(&bed, &format!("waiter{index}"), &format!("{WAITER}{wait}\nsys.exit(1)"));
        let pid = program.child.pid();
        program.reaches("waiting");
        bed.must_move(pid, "node2");
        Route { source: 1, target: 0 }.move_with(&bed, pid, FailPoint::Received, || bed.signal(pid, "USR1")).0.unwrap();
        program.succeeds();
    }
    bed.assert_nothing_left();
}

/// Changes the ELF flags of its vDSO at SIGUSR1, which then looks like that of another kernel.
const OTHER_VDSO: &str = r#"
import ctypes, signal
libc = ctypes.CDLL(None)
libc.getauxval.restype = ctypes.c_ulong
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
for step in range(5):
    before = time.monotonic()
    print(f"step{step}", flush=True)
    signal.sigwait([signal.SIGUSR1])
    assert 0 < time.monotonic() - before < 999 and abs(libc.time(None) - time.time()) < 99 and libc.sched_getcpu() >= 0
    assert time.clock_getres(time.CLOCK_MONOTONIC) > 0
    if step % 2 == 0:
        with open("/proc/self/mem", "r+b", 0) as memory:
            os.pwrite(memory.fileno(), b"x", libc.getauxval(33) + 48)
"#;

#[test]
fn lab_a_program_with_the_vdso_of_another_kernel_is_rebuilt_and_leaves_again() {
    let Some(bed) = Bed::borrow("r-vdso") else { return };
    crate::home_trees::separate(&bed);
    let program = Program::start(&bed, "vdso", OTHER_VDSO);
    let pid = program.child.pid();
    for (step, node) in ["node2", "node1", "node3", "node1", "node2"].into_iter().enumerate() {
        program.reaches(&format!("step{step}"));
        assert_eq!(bed.must_move(pid, node).not_rebuilt, None);
        let (_, maps) = crate::forks::at_home(&bed, &format!("grep vdso /proc/{pid}/maps"));
        assert!(node != "node1" || !maps.starts_with("7f"), "home's vDSO is not behind a proxy: {maps}");
        bed.signal(pid, "USR1");
    }
    program.succeeds();
}

/// Runs `fault` at each point of a rebuild, and then `repair`. The process must survive from the point `safe` on, and never run twice.
fn matrix(name: &str, safe: FailPoint, fault: fn(&Bed), repair: fn(&mut Bed)) {
    use FailPoint::{Committed, Copied, Dumped, Received, Restored, Running};
    let Some(mut bed) = steps::are_enabled().then(|| Bed::boot(name, 2, false)).flatten() else { return };
    let mut is_safe = false;
    for point in [Copied, Dumped, Received, Committed, Restored, Running] {
        is_safe |= point == safe;
        let job = Job::start(&bed, &format!("{point:?}"));
        bed.must_move(job.pid(), "node2");
        let _ = Route { source: 1, target: 0 }.move_with(&bed, job.pid(), point, || fault(&bed));
        repair(&mut bed);
        eventually("the move has ended", || if bed.is_moving(job.pid()) { Err("not yet".into()) } else { Ok(()) });
        let place = job.settled(&bed);
        assert!(place.as_deref().map_or(!is_safe, |place| place == "node1"), "{point:?}: {place:?}");
        job.finish(&bed, if place.is_some() { End::Asked } else { End::Killed });
        bed.assert_nothing_left();
    }
}

#[test]
fn lab_fault_home_mosixd_in_a_rebuild() {
    matrix("r-mosixd", FailPoint::Copied, |bed| processes::end(bed.daemon(0)), |bed| bed.start_daemon(0));
}

#[test]
fn lab_fault_source_in_a_rebuild() {
    matrix("r-source", FailPoint::Committed, |bed| bed.kill_daemon(1), |bed| bed.restart(1));
}

#[test]
fn lab_fault_home_shim_in_a_rebuild() {
    matrix("r-shim", FailPoint::Running, |bed| bed.session_shims(0).into_iter().for_each(processes::end), |_| ());
}
