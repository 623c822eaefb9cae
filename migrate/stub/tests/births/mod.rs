//! The children and the parked threads of stubs.

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

use mosix_stub::{End, StubEvent, Watcher};
use mosix_sys::procfs::{self, Stat};

use crate::bed::{Bed, PATIENCE};
use crate::{signal, watcher};

/// Parent, process group and session.
fn family(pid: i32) -> [i32; 3] {
    let stat = Stat::read(pid).unwrap();
    [stat.ppid(), stat.pgid(), stat.session()].map(Option::unwrap)
}

fn fork(watcher: &Watcher, parent: i32) -> (i32, Receiver<StubEvent>) {
    let (events, received) = channel();
    (watcher.fork(parent, move |_, event| events.send(event).unwrap_or(())).unwrap().unwrap(), received)
}

fn exists(pid: i32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

fn kill(pid: i32, signo: i32) {
    mosix_sys::sys::kill(pid, signo).unwrap();
}

fn children_of(kind: &str) {
    let Some(bed) = Bed::new(kind, 2) else { return };
    let watcher = watcher();
    let of_parent = bed.adopt(&watcher);
    let ([_, group, session], (child, events)) = (family(bed.pid), fork(&watcher, bed.pid));
    assert_eq!(family(child), [bed.pid, group, session]);
    let read = |file: &str| procfs::text(child, file).unwrap();
    for key in ["Name", "Uid", "Groups", "Seccomp", "SigBlk"] {
        assert_eq!(procfs::field(&read("status"), key), procfs::field(&bed.read("status"), key), "{key}");
    }
    assert_eq!((read("cgroup"), procfs::fds(child).unwrap()), (bed.read("cgroup"), vec![]));
    kill(child, libc::SIGTERM);
    assert_eq!(signal(&events).0, libc::SIGTERM);
    let command_line = [b"x".repeat(3000), vec![0]].concat();
    watcher.rename(child, b"other".to_vec(), command_line.clone()).unwrap();
    watcher.regroup(child, child, session).unwrap();
    assert_eq!((read("comm").as_str(), read("cmdline").len()), ("other\n", command_line.len()));

    let (grandchild, theirs) = fork(&watcher, child);
    assert_eq!(family(grandchild), [child, child, session]);
    watcher.finish(child, End::Exited(3)).unwrap();
    assert_eq!(Stat::read(child).map(|zombie| (zombie.state(), zombie.exit_code())).unwrap(), ('Z', Some(3 << 8)));
    watcher.reap(bed.pid, child).unwrap();
    assert!(!exists(child) && family(grandchild)[0] != child);
    kill(-child, libc::SIGKILL);
    assert_eq!(theirs.recv_timeout(PATIENCE).unwrap(), StubEvent::Gone { status: End::Signaled { signal: libc::SIGKILL, core: false } });
    // The kernel's SIGCHLD would have come first.
    kill(bed.pid, libc::SIGWINCH);
    assert_eq!((signal(&of_parent).0, watcher.stubs().unwrap()), (libc::SIGWINCH, vec![bed.pid]));
}

#[test]
fn deputy_a_stub_forks_and_keeps_its_zombie_until_it_is_told() {
    ["spin", "user", "seccomp"].into_iter().for_each(children_of);
}

#[test]
fn deputy_no_signal_is_lost_while_a_stub_forks() {
    /// A real-time signal, so that each one counts.
    const SIGNAL: i32 = 50;
    const SENT: usize = 500;
    let Some(bed) = Bed::new("spin", 1) else { return };
    let watcher = watcher();
    let events = bed.adopt(&watcher);
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| {
            for _ in 0..SENT {
                kill(bed.pid, SIGNAL);
                std::thread::sleep(std::time::Duration::from_micros(100));
            }
        });
        while !sending.is_finished() {
            let ((child, _), thread) = (fork(&watcher, bed.pid), watcher.add_thread(bed.pid).unwrap().unwrap());
            watcher.finish(child, End::Exited(0)).and_then(|()| watcher.reap(bed.pid, child)).unwrap();
            watcher.end_threads(bed.pid, vec![thread]).unwrap();
        }
    });
    (0..SENT).for_each(|number| assert_eq!(signal(&events).0, SIGNAL, "{number}"));
    assert_eq!((bed.threads(), procfs::children(bed.pid, bed.pid).unwrap()), (1, vec![]));
}

#[test]
fn deputy_a_stub_with_parked_threads_stops_forks_and_continues() {
    let Some(mut bed) = Bed::new("spin", 3) else { return };
    let (watcher, mut threads) = (watcher(), procfs::threads(bed.pid).unwrap());
    let _events = bed.adopt(&watcher);
    for _ in 0..20 {
        watcher.stop(bed.pid, libc::SIGSTOP).unwrap();
        assert_eq!(bed.parent_sees(), format!("stopped {}", libc::SIGSTOP));
        assert!(exists(fork(&watcher, bed.pid).0));
        threads.push(watcher.add_thread(bed.pid).unwrap().unwrap());
        watcher.end_threads(bed.pid, vec![threads.remove(1)]).unwrap();
        watcher.cont(bed.pid).unwrap();
        assert_eq!(bed.parent_sees(), "continued");
        assert_eq!(procfs::threads(bed.pid).unwrap(), threads);
    }
    watcher.finish(bed.pid, End::Exited(5)).unwrap();
    assert_eq!(bed.parent_sees(), "exited 5");
}

#[test]
fn deputy_a_fork_beyond_the_users_limit_fails_as_at_home() {
    let Some(bed) = Bed::new("user", 1) else { return };
    let watcher = watcher();
    let _events = bed.adopt(&watcher);
    let limit = |stub: &mut mosix_sys::tracee::Injector| {
        mosix_sys::sys::write_memory(stub.pid, stub.base.rsp - 16, &[0; 16]).unwrap();
        stub.call(libc::SYS_setrlimit, &[libc::RLIMIT_NPROC.into(), stub.base.rsp - 16]).unwrap().unwrap();
    };
    let pid = bed.pid;
    let lent = watcher.lend(move |lender| {
        let mut stub = lender.take(pid, std::time::Instant::now() + PATIENCE).unwrap();
        limit(&mut stub);
        lender.give_back(stub);
    });
    lent.unwrap();
    let errors = [watcher.fork(pid, |_, _| ()), watcher.add_thread(pid)].map(|result| result.unwrap().unwrap_err().raw_os_error());
    assert_eq!(errors, [Some(libc::EAGAIN); 2]);
}
