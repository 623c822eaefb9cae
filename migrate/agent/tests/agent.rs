//! The agent with real processes and real CRIU: restore, commit, input, output, signals, exit status, abort, hop.
//!
//! Needs root, a cgroup-v2 mount and a CRIU that works (PATH or MOSIX_CRIU); says `skipped: why` otherwise.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mosix_criu::freezer::{Freezer, dump_and_hold};
use mosix_criu::{Criu, DumpOptions, DumpRequest};
use mosix_protocol::agent::{
    Carried, ChannelSpec, DatagramSpec, Direction, DumpStep, End, FromAgent, Reach, Setup, Supply, ToAgent, receive, send,
};
use nix::mount::{MsFlags, mount};

const DEADLINE: Duration = Duration::from_secs(60);

fn criu() -> Option<PathBuf> {
    let path = std::env::var_os("MOSIX_CRIU").map(PathBuf::from).or_else(|| {
        let path = std::env::var_os("PATH")?;
        std::env::split_paths(&path).map(|dir| dir.join("criu")).find(|file| file.exists())
    });
    let problem = match &path {
        _ if nix::unistd::getsid(None).is_ok_and(|leader| leader.as_raw() == 0) => {
            "this session is led from outside of the pid namespace, so CRIU cannot dump what is in it".to_owned()
        }
        None => "no criu on PATH".to_owned(),
        Some(path) => match Criu::at(path).check() {
            Ok(()) if cgroup_root().is_some() => return Some(path.clone()),
            Ok(()) => "no cgroup v2".to_owned(),
            Err(error) => error.to_string(),
        },
    };
    println!("skipped: {problem}");
    None
}

fn cgroup_root() -> Option<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/mounts").ok()?;
    mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2")).and_then(|line| line.split(' ').nth(1)).map(PathBuf::from)
}

/// A process at "home" with pipes for its input and output, in a freezer.
struct Home {
    child: Child,
    freezer: Freezer,
    images: tempfile::TempDir,
    criu: PathBuf,
}

impl Home {
    fn start(criu: &Path, script: &str, tag: &str) -> Self {
        let child =
            Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let name = format!("mosix-test-{tag}-{}", std::process::id());
        let freezer = Freezer::create(cgroup_root().unwrap().join(name)).unwrap();
        freezer.enter(child.id() as i32).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        Self { child, freezer, images: tempfile::tempdir().unwrap(), criu: criu.to_owned() }
    }

    fn key(&self, fd: i32) -> String {
        std::fs::read_link(format!("/proc/{}/fd/{fd}", self.child.id())).unwrap().to_string_lossy().into_owned()
    }

    fn dump(&self) {
        let request = DumpRequest { pid: self.child.id() as i32, images_dir: self.images.path(), external: &[], shell_job: true };
        let criu = Criu::at(&self.criu);
        dump_and_hold(&criu, &request, &DumpOptions::default(), &self.freezer, &[], DEADLINE, &mut |_| Ok(())).unwrap();
    }

    fn carried(&self) -> Carried {
        Carried { max_tid: self.child.id() as i32, ..Carried::default() }
    }

    fn setup(&self, hop: u32) -> Setup {
        let pid = self.child.id() as i32;
        let own = |f: fn(Option<nix::unistd::Pid>) -> nix::Result<nix::unistd::Pid>| f(None).unwrap().as_raw();
        Setup {
            pid,
            ppid: std::process::id() as i32,
            pgid: nix::unistd::getpgrp().as_raw(),
            sid: own(nix::unistd::getsid),
            hostname: "home".into(),
            channels: vec![
                ChannelSpec { id: 0, direction: Direction::Input, key: self.key(0), place: None },
                ChannelSpec { id: 1, direction: Direction::Output, key: self.key(1), place: None },
            ],
            served: vec![],
            listeners: vec![],
            datagrams: DatagramSpec::default(),
            tty: None,
            criu: self.criu.to_string_lossy().into_owned(),
            cgroups: vec![],
            freezer: format!("{}-guest{hop}", self.freezer.dir().display()),
            dump_cgroups: vec![],
            cpus: vec![],
            criu_deadline_ms: 8_000,
            silence_ms: 600_000,
            images_dir: self.images.path().to_string_lossy().into_owned(),
            clocks: mosix_protocol::agent::ClockOffsets { monotonic_ns: 3_000_000_000, boottime_ns: 0 },
            supply: Supply::Images,
            network: None,
            names: Vec::new(),
            part: None,
        }
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.freezer.thaw();
        let _ = self.child.wait();
        self.freezer.remove();
    }
}

/// A running agent.
struct Agent {
    child: Child,
    socket: UnixStream,
    freezer: Freezer,
    keys: Vec<(u16, String)>,
}

impl Agent {
    fn start(setup: Setup) -> Self {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(DEADLINE)).unwrap();
        let freezer = Freezer::create(&setup.freezer).unwrap();
        let child = Command::new(env!("CARGO_BIN_EXE_mosix-agent")).stdin(Stdio::from(OwnedFd::from(theirs))).spawn().unwrap();
        let mut agent = Self { child, socket: ours, freezer, keys: vec![] };
        agent.tell(ToAgent::Setup(Box::new(setup), Default::default()));
        let FromAgent::Ready { keys } = agent.hear() else { panic!("not ready") };
        agent.keys = keys;
        agent
    }

    fn tell(&mut self, message: ToAgent) {
        send(&mut self.socket, &message).unwrap();
    }

    /// All but that there is room for input, which it may say at any time, and the root's usage.
    fn hear(&mut self) -> FromAgent {
        loop {
            match receive(&mut self.socket).unwrap() {
                FromAgent::Wants { id: 0, .. } | FromAgent::Usage(_) => {}
                news => return news,
            }
        }
    }

    fn restore(&mut self, carried: Carried) {
        self.tell(ToAgent::Restore { carried });
        assert_eq!(self.hear(), FromAgent::Prepared);
    }

    fn commit(&mut self) {
        self.tell(ToAgent::Commit);
        assert!(matches!(self.hear(), FromAgent::Running { .. }));
    }

    fn feed(&mut self, line: &str) {
        self.tell(ToAgent::Data { id: 0, bytes: line.as_bytes().to_vec() });
    }

    /// Waits until the guest sleeps in read(2).
    fn await_read(&self) {
        let deadline = std::time::Instant::now() + DEADLINE;
        let reads = |pid: &i32| {
            let is_asleep = mosix_sys::procfs::Stat::read(*pid).is_ok_and(|stat| stat.state() == 'S');
            is_asleep && mosix_sys::procfs::text(*pid, "syscall").is_ok_and(|call| call.starts_with("0 "))
        };
        while !self.freezer.members().iter().any(reads) {
            assert!(std::time::Instant::now() < deadline, "the guest does not read");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn hear_text(&mut self, length: usize) -> String {
        let mut text = String::new();
        while text.len() < length {
            match self.hear() {
                FromAgent::Data { id: 1, bytes } => text.push_str(&String::from_utf8(bytes).unwrap()),
                // The shell's new name and arguments, if the census took its look just then.
                FromAgent::Renamed { .. } => {}
                // It has ended since: nobody reads its input any more, which may be seen before its last output.
                FromAgent::Eof { id: 0 } => {}
                other => panic!("unexpected {other:?} after {text:?}"),
            }
        }
        text
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
        let _ = self.child.wait();
        self.freezer.remove();
    }
}

const ECHO: &str = "trap 'echo usr1' USR1; while read line; do echo \"got $line as $$ $PPID\"; done; echo end; exit 7";

#[test]
fn lab_a_guest_reads_writes_takes_signals_and_ends_exactly() {
    let Some(criu) = criu() else { return };
    let home = Home::start(&criu, ECHO, "exact");
    home.dump();
    let mut agent = Agent::start(home.setup(1));
    agent.restore(home.carried());
    agent.commit();
    agent.feed("one\n");
    let expected = format!("got one as {} {}\n", home.child.id(), std::process::id());
    assert_eq!(agent.hear_text(expected.len()), expected);
    agent.tell(ToAgent::Signal { pid: home.child.id() as i32, signo: libc::SIGSTOP, value: None, reach: Reach::Alone });
    assert_eq!(agent.hear(), FromAgent::Stopped { signal: libc::SIGSTOP });
    agent.tell(ToAgent::Signal { pid: home.child.id() as i32, signo: libc::SIGCONT, value: None, reach: Reach::Alone });
    assert_eq!(agent.hear(), FromAgent::Continued);
    // dash gives up its read when a trap runs, and with it the loop. A signal just before the read would wait for the next line.
    agent.await_read();
    agent.tell(ToAgent::Signal { pid: home.child.id() as i32, signo: libc::SIGUSR1, value: None, reach: Reach::Alone });
    assert_eq!(agent.hear_text(9), "usr1\nend\n");
    loop {
        match agent.hear() {
            FromAgent::Eof { .. } => {}
            FromAgent::Exited { end, .. } => {
                assert_eq!(end, End::Exited(7));
                break;
            }
            other => panic!("unexpected {other:?}"),
        }
    }
}

/// The mount points that a process sees.
fn mounts(pid: &str) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).unwrap()
}

#[test]
fn lab_a_guest_sees_what_its_node_mounts_later_and_not_the_reverse() {
    let Some(criu) = criu() else { return };
    let home = Home::start(&criu, ECHO, "mounts");
    let setup = home.setup(1);
    // The node's mounts are those of this thread: shared, as systemd makes them.
    let node = std::thread::spawn(move || {
        let none = None::<&str>;
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
        for kind in [MsFlags::MS_PRIVATE, MsFlags::MS_SHARED] {
            mount(none, "/", none, MsFlags::MS_REC | kind, none).unwrap();
        }
        let folder = tempfile::tempdir().unwrap();
        let before = mounts("thread-self").lines().count();
        let agent = Agent::start(setup);
        assert_eq!(mounts("thread-self").lines().count(), before, "the guest's mounts have come to the node");
        mount(Some("late"), folder.path(), Some("tmpfs"), MsFlags::empty(), none).unwrap();
        let pid = agent.child.id();
        let init = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
        let seen = mounts(init.split_ascii_whitespace().next().unwrap());
        drop(agent);
        nix::mount::umount(folder.path()).unwrap();
        assert!(seen.contains(folder.path().to_str().unwrap()), "{seen}");
    });
    node.join().unwrap();
}

#[test]
fn lab_a_signal_death_is_reported_as_one() {
    let Some(criu) = criu() else { return };
    let home = Home::start(&criu, ECHO, "death");
    home.dump();
    let mut agent = Agent::start(home.setup(1));
    agent.restore(home.carried());
    agent.commit();
    agent.tell(ToAgent::Signal { pid: home.child.id() as i32, signo: libc::SIGTERM, value: None, reach: Reach::Alone });
    loop {
        match agent.hear() {
            FromAgent::Eof { .. } => {}
            FromAgent::Exited { end, .. } => {
                assert_eq!(end, End::Signaled { signal: libc::SIGTERM, core: false });
                break;
            }
            other => panic!("unexpected {other:?}"),
        }
    }
}

/// A cgroup lists a killed process until that has finished its exit.
fn becomes_empty(freezer: &Freezer) -> bool {
    (0..2000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        freezer.members().is_empty()
    })
}

#[test]
fn lab_an_abort_leaves_no_copy_and_the_original_goes_on() {
    let Some(criu) = criu() else { return };
    let mut home = Home::start(&criu, ECHO, "abort");
    home.dump();
    {
        let mut agent = Agent::start(home.setup(1));
        agent.restore(home.carried());
        agent.tell(ToAgent::Abort);
        assert!(matches!(agent.hear(), FromAgent::Failed { .. }));
        assert!(becomes_empty(&agent.freezer), "a copy is left");
    }
    home.freezer.thaw().unwrap();
    home.child.stdin.as_mut().unwrap().write_all(b"two\n").unwrap();
    drop(home.child.stdin.take());
    let mut text = String::new();
    home.child.stdout.as_mut().unwrap().read_to_string(&mut text).unwrap();
    assert!(text.starts_with("got two"), "{text}");
    assert_eq!(home.child.wait().unwrap().code(), Some(7));
}

#[test]
fn lab_an_agent_without_its_shim_takes_its_copy_with_it() {
    let Some(criu) = criu() else { return };
    let home = Home::start(&criu, ECHO, "orphan");
    home.dump();
    let mut agent = Agent::start(home.setup(1));
    agent.restore(home.carried());
    assert_eq!(agent.freezer.members().len(), 1);
    let freezer = agent.freezer.clone();
    drop(agent);
    assert!(becomes_empty(&freezer), "the copy outlived its agent");
}

#[test]
fn lab_a_guest_hops_on_with_its_unread_input() {
    let Some(criu) = criu() else { return };
    let home = Home::start(&criu, "sleep 1; while read line; do echo \"got $line\"; done; exit 3", "hop");
    // `sleep` is a child: wait until the shell reads by itself.
    std::thread::sleep(Duration::from_millis(1200));
    home.dump();
    let mut first = Agent::start(home.setup(1));
    first.restore(home.carried());
    first.commit();
    first.tell(ToAgent::Signal { pid: home.child.id() as i32, signo: libc::SIGSTOP, value: None, reach: Reach::Alone });
    assert_eq!(first.hear(), FromAgent::Stopped { signal: libc::SIGSTOP });
    first.tell(ToAgent::Data { id: 0, bytes: b"unread\n".to_vec() });
    first.tell(ToAgent::Signal { pid: home.child.id() as i32, signo: libc::SIGCONT, value: None, reach: Reach::Alone });
    let (mut text, mut continued) = (String::new(), false);
    while text.len() < 11 || !continued {
        match first.hear() {
            FromAgent::Data { id: 1, bytes } => text.push_str(&String::from_utf8(bytes).unwrap()),
            FromAgent::Continued => continued = true,
            other => panic!("unexpected {other:?}"),
        }
    }
    assert_eq!(text, "got unread\n");
    let images = tempfile::tempdir().unwrap();
    let images_dir = images.path().to_string_lossy().into_owned();
    first.tell(ToAgent::Dump { images_dir: images_dir.clone(), skeleton: None });
    assert_eq!(first.hear(), FromAgent::Step(DumpStep::Before));
    first.tell(ToAgent::GoOn { veto: None });
    assert_eq!(first.hear(), FromAgent::Step(DumpStep::Stopped { waits: false }));
    let FromAgent::Step(DumpStep::Held { mut carried, .. }) = first.hear() else { panic!("no dump") };
    assert!(carried.unread.is_empty() && carried.max_tid >= home.child.id() as i32);
    first.tell(ToAgent::GoOn { veto: None });
    assert_eq!(first.hear(), FromAgent::Dumped);
    let mut setup = Setup { images_dir, ..home.setup(2) };
    for channel in &mut setup.channels {
        channel.key = first.keys.iter().find(|(id, _)| *id == channel.id).unwrap().1.clone();
    }
    carried.unread = vec![(0, b"carried\n".to_vec())];
    let mut second = Agent::start(setup);
    second.restore(carried);
    second.commit();
    first.tell(ToAgent::Release);
    assert_eq!(second.hear_text(12), "got carried\n");
    second.tell(ToAgent::EndOfInput { id: 0 });
    loop {
        match second.hear() {
            FromAgent::Eof { .. } => {}
            FromAgent::Exited { end, .. } => {
                assert_eq!(end, End::Exited(3));
                break;
            }
            other => panic!("unexpected {other:?}"),
        }
    }
}
