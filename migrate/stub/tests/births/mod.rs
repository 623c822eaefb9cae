//! Stubs of processes that were started elsewhere: their numbers, families and ends.

use std::io;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, channel};

use mosix_stub::{Birth, End, Identity, StubError, StubEvent, Watcher};

use crate::bed::{Bed, PATIENCE};
use crate::{signal, watcher};

/// Numbers that nobody has, nor a process group or session, half of all numbers away from those that are given just now. Other tests get others.
fn free_numbers<const N: usize>() -> [i32; N] {
    /// The sockets by whose names this process has blocks of numbers to itself, and what is left of the last block.
    static BLOCKS: Mutex<(Vec<UnixListener>, Range<i32>)> = Mutex::new((Vec::new(), 0..0));
    let mut blocks = BLOCKS.lock().unwrap();
    [(); N].map(|()| {
        loop {
            // The higher ones first: whoever is started just after a stub gets the next number.
            let Some(number) = blocks.1.next_back() else {
                let (socket, numbers) = free_block();
                blocks.0.push(socket);
                blocks.1 = numbers;
                continue;
            };
            // SAFETY: no memory is involved.
            let has_group = unsafe { libc::kill(-number, 0) } == 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH);
            if !exists(number) && !has_group {
                break number;
            }
        }
    })
}

fn free_block() -> (UnixListener, Range<i32>) {
    const LENGTH: i32 = 50;
    let read = |name: &str| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap().trim().parse::<i32>().unwrap();
    let blocks = (read("pid_max") - 1000) / LENGTH;
    let far = read("ns_last_pid") / LENGTH + blocks / 2;
    (0..blocks / 4)
        .map(|step| 1000 + (far + step) % blocks * LENGTH)
        .find_map(|first| {
            let name = SocketAddr::from_abstract_name(format!("mosix-test-numbers-{first}")).unwrap();
            Some((UnixListener::bind_addr(&name).ok()?, first..first + LENGTH))
        })
        .expect("a block of numbers that no other test has")
}

/// Parent, process group and session.
fn family(pid: i32) -> [i32; 3] {
    let stat = mosix_sys::procfs::Stat::read(pid).unwrap();
    [stat.ppid(), stat.pgid(), stat.session()].map(Option::unwrap)
}

fn identity(group: i32, session: i32) -> Identity {
    Identity { group, session, comm: b"a guest".to_vec(), command_line: b"a\0guest of a long command line\0".to_vec() }
}

/// Has it made; its events come out of the receiver.
fn bear(watcher: &Watcher, pid: i32, parent: i32, relatives: &[i32], identity: Identity) -> Result<Receiver<StubEvent>, StubError> {
    let (events, received) = channel();
    let on_event = Box::new(move |event| events.send(event).unwrap_or(()));
    watcher.bear(Birth { pid, parent, identity, relatives: relatives.to_vec(), on_event }).map(|()| received)
}

fn exists(pid: i32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

fn kill(pid: i32, signo: i32) {
    // SAFETY: no memory is involved.
    assert_eq!(unsafe { libc::kill(pid, signo) }, 0);
}

fn children_of(kind: &str) {
    let Some(bed) = Bed::new(kind, 2) else { return };
    let watcher = watcher();
    let _events = bed.adopt(&watcher);
    let [_, group, session] = family(bed.pid);
    let [child, leader] = free_numbers();
    let events = bear(&watcher, child, bed.pid, &[bed.pid], identity(group, session)).unwrap();
    assert_eq!(family(child), [bed.pid, group, session]);
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{child}/{file}")).unwrap();
    assert_eq!((read("comm"), read("cmdline")), ("a guest\n".into(), "a\0guest of a long command line\0".into()));
    let line = |text: String, key: &str| text.lines().find(|line| line.starts_with(key)).map(str::to_owned);
    for key in ["Uid", "Groups", "Seccomp:", "SigBlk"] {
        assert_eq!(line(read("status"), key), line(bed.read("status"), key), "{key}");
    }
    assert_eq!(read("cgroup"), bed.read("cgroup"));
    assert_eq!(std::fs::read_dir(format!("/proc/{child}/fd")).unwrap().count(), 0, "it holds nothing open");
    kill(child, libc::SIGTERM);
    assert_eq!(signal(&events).0, libc::SIGTERM);
    // It runs a program with a longer name, in a group of its own.
    let command_line = [b"x".repeat(3000), vec![0]].concat();
    let changed = Identity { group: child, session, comm: b"other".to_vec(), command_line: command_line.clone() };
    watcher.change(child, changed).unwrap();
    assert_eq!(family(child), [bed.pid, child, session]);
    assert_eq!((read("comm").as_str(), read("cmdline").len()), ("other\n", command_line.len()));
    // A child of the child, which joins a group whose leader there has never been.
    let [grandchild] = free_numbers();
    let theirs = bear(&watcher, grandchild, child, &[bed.pid, child], identity(leader, session)).unwrap();
    assert_eq!(family(grandchild), [child, leader, session]);
    assert!(!exists(leader));
    kill(-leader, libc::SIGUSR1);
    assert_eq!(signal(&theirs).0, libc::SIGUSR1);
    // Its number is taken now, and the old one is left alone.
    assert!(matches!(bear(&watcher, child, bed.pid, &[bed.pid], identity(group, session)), Err(StubError::Os { .. })));
    watcher.finish(child, End::Exited(3)).unwrap();
    bed.wait("no zombie is left", || !exists(child));
    assert_eq!(family(grandchild)[0], reaper(), "an orphan");
    kill(grandchild, libc::SIGKILL);
    assert_eq!(theirs.recv_timeout(PATIENCE).unwrap(), StubEvent::Gone { status: End::Signaled { signal: libc::SIGKILL, core: false } });
    bed.wait("its parent reaps it", || !exists(grandchild));
    assert_eq!(watcher.stubs().unwrap(), [bed.pid]);
    bed.wait("pause", || bed.status("State").starts_with('S'));
    assert_eq!(bed.threads(), 1);
}

/// Who gets the orphans of a process of these tests.
fn reaper() -> i32 {
    let shell = "sh -c 'exec </dev/null; sleep 0.2; exec cut -d\" \" -f4 /proc/$$/stat' & exit";
    let told = std::process::Command::new("sh").args(["-c", shell]).output().unwrap();
    String::from_utf8(told.stdout).unwrap().trim().parse().unwrap()
}

#[test]
fn deputy_stubs_of_children_have_their_numbers_and_families() {
    children_of("spin");
}

#[test]
fn deputy_stubs_of_an_ordinary_users_children_have_their_numbers_too() {
    children_of("user");
}

#[test]
fn deputy_stubs_of_children_get_past_a_seccomp_filter() {
    children_of("seccomp");
}

#[test]
fn deputy_signals_arrive_where_no_stub_can_be_made() {
    /// Of those that wait in a queue, so that each one counts.
    const SIGNAL: i32 = 50;
    const SENT: usize = 500;
    let Some(bed) = Bed::new("spin", 1) else { return };
    let watcher = watcher();
    let events = bed.adopt(&watcher);
    let [_, group, session] = family(bed.pid);
    let taken = std::process::id() as i32;
    std::thread::scope(|scope| {
        let sending = scope.spawn(|| {
            for _ in 0..SENT {
                kill(bed.pid, SIGNAL);
                std::thread::sleep(std::time::Duration::from_micros(100));
            }
        });
        while !sending.is_finished() {
            assert!(bear(&watcher, taken, bed.pid, &[bed.pid], identity(group, session)).is_err());
        }
    });
    (0..SENT).for_each(|number| assert_eq!(signal(&events).0, SIGNAL, "{number}"));
}

#[test]
fn deputy_stubs_of_orphans_and_daemons_are_such() {
    let Some(bed) = Bed::new("spin", 1) else { return };
    let watcher = watcher();
    let _events = bed.adopt(&watcher);
    let [_, group, session] = family(bed.pid);
    let [orphan, daemon, leader, ended, alone] = free_numbers();
    let reaper = reaper();
    bear(&watcher, orphan, 1, &[bed.pid], identity(group, session)).unwrap();
    assert_eq!(family(orphan), [reaper, group, session]);
    // As a double fork makes it: the leader of its session has ended.
    bear(&watcher, daemon, 1, &[bed.pid, orphan], identity(ended, ended)).unwrap();
    assert_eq!(family(daemon), [reaper, ended, ended]);
    assert!(!exists(ended));
    // An orphan that leads its session.
    bear(&watcher, leader, 1, &[bed.pid], identity(leader, leader)).unwrap();
    assert_eq!(family(leader), [reaper, leader, leader]);
    // All relatives but one of another session have ended, and that is not its parent.
    bear(&watcher, alone, bed.pid, &[daemon], identity(alone, ended)).unwrap();
    assert_eq!(family(alone), [reaper, alone, ended]);
    assert!(matches!(bear(&watcher, 4242, 1, &[4243], identity(1, 1)), Err(StubError::Unknown { pid: 1 })));
    for pid in [orphan, daemon, leader, alone] {
        watcher.finish(pid, End::Signaled { signal: libc::SIGKILL, core: false }).unwrap();
        bed.wait("it is reaped", || !exists(pid));
    }
    assert_eq!(watcher.stubs().unwrap(), [bed.pid]);
}

#[test]
fn deputy_stubs_of_children_wait_until_their_parent_is_continued() {
    let Some(bed) = Bed::new("spin", 1) else { return };
    let watcher = watcher();
    let _events = bed.adopt(&watcher);
    let [_, group, session] = family(bed.pid);
    let [child] = free_numbers();
    watcher.stop(bed.pid, libc::SIGSTOP).unwrap();
    assert!(matches!(bear(&watcher, child, bed.pid, &[bed.pid], identity(group, session)), Err(StubError::Stopped { .. })));
    assert!(!exists(child));
    watcher.cont(bed.pid).unwrap();
    bear(&watcher, child, bed.pid, &[bed.pid], identity(group, session)).unwrap();
    assert!(exists(child));
}

/// Not a test of speed: it prints what a stub costs here.
#[test]
fn deputy_a_thousand_stubs_come_and_go() {
    for kind in ["spin", "user"] {
        let Some(bed) = Bed::new(kind, 1) else { return };
        let watcher = watcher();
        let _events = bed.adopt(&watcher);
        let [_, group, session] = family(bed.pid);
        let mut made = std::time::Duration::ZERO;
        let mut ended = std::time::Duration::ZERO;
        let mut taken = 0;
        for [child] in (0..1000).map(|_| free_numbers()) {
            let start = std::time::Instant::now();
            // Somebody else may have taken the number just now.
            let Ok(_events) = bear(&watcher, child, bed.pid, &[bed.pid], identity(group, session)) else {
                taken += 1;
                continue;
            };
            let there = std::time::Instant::now();
            watcher.finish(child, End::Exited(0)).unwrap();
            made += there - start;
            ended += there.elapsed();
        }
        println!(
            "{kind}: {} us to make one, {} us to end it; {taken} numbers were taken",
            made.as_micros() / 1000,
            ended.as_micros() / 1000
        );
        assert!(taken < 100, "{taken} of 1000 numbers could not be had");
        assert_eq!(watcher.stubs().unwrap(), [bed.pid]);
    }
}
