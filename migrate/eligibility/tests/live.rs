//! Looks at real processes: `sh` and `sleep` in the situations that the rules are about.

// Helpers of tests are tests, but clippy does not know that.
#![allow(clippy::expect_used, clippy::unwrap_used)]

use std::fs::{File, OpenOptions};
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use mosix_eligibility::eligible::{ChannelKind, Plan, Refusal, Verdict, judge};
use mosix_eligibility::facts::{Facts, FactsError, Group, Own, collect, collect_group};
use nix::sched::{CloneFlags, unshare};

/// A child that does not outlive its test.
struct Started(Child);

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Started {
    fn pid(&self) -> i32 {
        i32::try_from(self.0.id()).expect("a pid")
    }
}

/// `sleep` without anything open but what `prepare` gives it. Whatever the test runner left open in us is closed.
fn sleeper(prepare: impl FnOnce(&mut Command)) -> Started {
    start("sleep", &["60"], prepare)
}

fn start(program: &str, arguments: &[&str], prepare: impl FnOnce(&mut Command)) -> Started {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    prepare(&mut command);
    // SAFETY: close_range is a plain system call, and the child has not used descriptors above 2 yet but those marked for exec.
    unsafe {
        command.pre_exec(|| match libc::close_range(3, libc::c_uint::MAX, libc::CLOSE_RANGE_CLOEXEC.cast_signed()) {
            0 => Ok(()),
            _ => Err(std::io::Error::last_os_error()),
        });
    }
    Started(command.spawn().expect("it starts"))
}

/// The facts, once the process is what it shall become.
fn facts_of(pid: i32, comm: &str) -> Facts {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        // While it starts it opens and closes files of its own.
        let before = collect(pid).expect("facts");
        std::thread::sleep(Duration::from_millis(20));
        let facts = collect(pid).expect("facts");
        if facts.comm == comm && facts.state == 'S' && facts.fds == before.fds && facts.fds.iter().all(|fd| fd.fd < 3) {
            return facts;
        }
        assert!(Instant::now() < deadline, "{comm} never came up");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn verdict(facts: &Facts) -> Verdict {
    judge(&Group::of_one(facts.clone()), &Own::collect(&[]).expect("own facts"))
}

#[track_caller]
fn plan(facts: &Facts) -> Plan {
    match verdict(facts) {
        Verdict::Movable(plan) => plan,
        Verdict::Stays(reasons) => panic!("stays: {reasons:?}"),
    }
}

#[track_caller]
fn only_reason(facts: &Facts) -> Refusal {
    match verdict(facts) {
        Verdict::Stays(mut reasons) if reasons.len() == 1 => reasons.remove(0),
        other => panic!("{other:?}"),
    }
}

/// One test at a time: a child of another test holds all our files between its fork and exec.
static ALONE: Mutex<()> = Mutex::new(());

/// Only root may compare other processes' files.
fn alone() -> Option<MutexGuard<'static, ()>> {
    if !nix::unistd::geteuid().is_root() {
        println!("skipped: needs root to look into other processes");
        return None;
    }
    Some(ALONE.lock().unwrap_or_else(PoisonError::into_inner))
}

#[test]
fn a_plain_sleeper_moves() {
    let Some(_alone) = alone() else { return };
    let child = sleeper(|_| {});
    let facts = facts_of(child.pid(), "sleep");
    assert_eq!(
        (facts.ppid, facts.cmdline.as_slice()),
        (std::process::id().cast_signed(), ["sleep".to_owned(), "60".to_owned()].as_slice())
    );
    assert!(facts.memory_bytes > 100_000 && facts.exe.leads_there && facts.fds.len() == 3, "{facts:?}");
    let plan = plan(&facts);
    assert_eq!((plan.channels, plan.tty, plan.root.pid), (vec![], None, child.pid()));
}

#[test]
fn pipes_become_channels() {
    let Some(_alone) = alone() else { return };
    let child = sleeper(|command| {
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
    });
    let facts = facts_of(child.pid(), "sleep");
    let mut kinds: Vec<_> = plan(&facts).channels.into_iter().map(|channel| (channel.fds[0].fd, channel.kind, channel.key)).collect();
    kinds.sort_by_key(|kind| kind.0);
    assert_eq!(
        kinds,
        [(0, ChannelKind::PipeIn, facts.fds[0].link.clone()), (1, ChannelKind::PipeOut { alone: true }, facts.fds[1].link.clone())]
    );
}

#[test]
fn an_input_that_the_shell_reads_too_is_served() {
    let Some(_alone) = alone() else { return };
    // The shell waits with the same standard input as its child.
    let shell = start("sh", &["-c", "sleep 60; :"], |command| {
        command.stdin(Stdio::piped());
    });
    let child = loop {
        if let Some(&child) = collect(shell.pid()).expect("facts").children.first() {
            break child;
        }
    };
    let Verdict::Stays(reasons) = verdict(&facts_of(shell.pid(), "sh")) else { panic!("the shell moves") };
    assert_eq!(reasons[0], Refusal::NewChildren { pids: vec![child] });
    let facts = facts_of(child, "sleep");
    let Verdict::Movable(plan) = verdict(&facts) else { panic!("stays: {facts:?}") };
    assert!(matches!(plan.channels[0].kind, ChannelKind::Served { stream: true, access: libc::O_RDONLY, .. }), "{plan:?}");
    // Together they can, and then only we share the pipe with them.
    let group = collect_group(shell.pid()).expect("facts");
    assert_eq!(group.members().map(|member| member.pid).collect::<Vec<_>>(), [shell.pid(), child]);
    let Verdict::Movable(plan) = judge(&group, &Own::collect(&[]).expect("own facts")) else { panic!("stays: {group:?}") };
    assert_eq!(plan.channels.len(), 1, "{plan:?}");
    assert_eq!(plan.channels[0].fds.iter().map(|end| end.pid).collect::<Vec<_>>(), [shell.pid(), child]);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(child), nix::sys::signal::Signal::SIGKILL).expect("killed");
}

#[test]
fn outputs_shared_with_the_parent() {
    let Some(_alone) = alone() else { return };
    let dir = tempfile::tempdir().expect("a directory");
    let ours = File::create(dir.path().join("out")).expect("a file");
    let log = OpenOptions::new().append(true).create(true).open(dir.path().join("log")).expect("a file");
    let child = sleeper(|command| {
        command.stdout(ours.try_clone().expect("a dup")).stderr(log.try_clone().expect("a dup"));
    });
    let facts = facts_of(child.pid(), "sleep");
    let us = std::process::id().cast_signed();
    assert!(facts.fds[1].holders.iter().any(|holder| holder.pid == us && holder.same_description), "{facts:?}");
    let channels = plan(&facts).channels;
    let mut kinds: Vec<_> = channels.iter().map(|channel| (channel.fds[0].fd, channel.kind)).collect();
    kinds.sort_by_key(|(fd, _)| *fd);
    let is_output = |kind| matches!(kind, ChannelKind::Served { write_behind: true, .. });
    assert!(is_output(kinds[0].1) && is_output(kinds[1].1), "{kinds:?}");
    let name = format!("file[{:x}:{:x}]", facts.fds[1].mnt_id, facts.fds[1].inode);
    assert_eq!(channels[0].external.as_deref(), Some(name.as_str()));
    // With nobody else at it, it is opened by path.
    drop((ours, log));
    assert_eq!(plan(&facts_of(child.pid(), "sleep")).channels, []);
    // Under another name it cannot be opened.
    std::fs::rename(dir.path().join("out"), dir.path().join("old")).expect("renamed");
    std::fs::hard_link(dir.path().join("old"), dir.path().join("older")).expect("linked");
    std::fs::remove_file(dir.path().join("old")).expect("removed");
    assert!(is_output(plan(&facts_of(child.pid(), "sleep")).channels[0].kind));
    // Without a name its contents travel, unless somebody else has it.
    let other = File::open(dir.path().join("older")).expect("opened");
    std::fs::remove_file(dir.path().join("older")).expect("removed");
    assert!(is_output(plan(&facts_of(child.pid(), "sleep")).channels[0].kind));
    drop(other);
    assert_eq!(plan(&facts_of(child.pid(), "sleep")).channels, []);
}

#[test]
fn a_memory_file_moves_with_its_only_holder() {
    let Some(_alone) = alone() else { return };
    let file = nix::sys::memfd::memfd_create("test", nix::sys::memfd::MFdFlags::MFD_CLOEXEC).expect("a memory file");
    let second = File::open(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file))).expect("a second description");
    let child = sleeper(|command| {
        command.stdin(second);
    });
    let us = std::process::id().cast_signed();
    assert!(matches!(only_reason(&facts_of(child.pid(), "sleep")), Refusal::SharedFile { fd: 0, pid, .. } if pid == us));
    drop(file);
    assert_eq!(plan(&facts_of(child.pid(), "sleep")).channels, []);
}

#[test]
fn a_silent_file_server_of_another_process_is_not_waited_for() {
    use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};

    let Some(_alone) = alone() else { return };
    let Ok(device) = File::options().read(true).write(true).open("/dev/fuse") else { return println!("skipped: needs /dev/fuse") };
    let child = sleeper(|command| {
        command.stdin(nix::sys::memfd::memfd_create("test", nix::sys::memfd::MFdFlags::MFD_CLOEXEC).expect("a memory file"));
    });
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC).expect("FUSE");
    let number = std::os::fd::AsRawFd::as_raw_fd(&device).to_string();
    for (key, value) in [("fd", number.as_str()), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")] {
        fsconfig_set_string(&context, key, value).expect("an option");
    }
    fsconfig_create(&context).expect("a file system");
    let _silent = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty()).expect("a mount");
    assert_eq!(plan(&facts_of(child.pid(), "sleep")).channels, []);
}

#[test]
fn an_input_file_shared_with_the_parent_is_served() {
    let Some(_alone) = alone() else { return };
    let file = File::open("/etc/passwd").expect("a file");
    let child = sleeper(|command| {
        command.stdin(file.try_clone().expect("a dup"));
    });
    assert!(plan(&facts_of(child.pid(), "sleep")).channels[0].kind.is_served());
    drop(file);
    assert_eq!(plan(&facts_of(child.pid(), "sleep")).channels, []);
}

#[test]
fn a_terminal_of_its_own() {
    let Some(_alone) = alone() else { return };
    let pty = nix::pty::openpty(None, None).expect("a terminal");
    let slave: OwnedFd = pty.slave;
    let on_terminal = |leads: bool| {
        sleeper(|command| {
            command.stdin(slave.try_clone().expect("a dup")).stdout(slave.try_clone().expect("a dup"));
            // SAFETY: two system calls on descriptor 0 and the child itself, nothing else.
            unsafe {
                command.pre_exec(move || {
                    if leads {
                        nix::unistd::setsid()?;
                        nix::errno::Errno::result(libc::ioctl(0, libc::TIOCSCTTY, 0))?;
                    }
                    Ok(())
                });
            }
        })
    };
    let child = on_terminal(true);
    let facts = facts_of(child.pid(), "sleep");
    let tty = plan(&facts).tty.expect("a terminal");
    assert_eq!((tty.fds.iter().map(|end| end.fd).collect::<Vec<_>>(), tty.rdev), (vec![0, 1], facts.fds[0].rdev));
    let stranger = on_terminal(false);
    let Verdict::Stays(reasons) = verdict(&facts_of(stranger.pid(), "sleep")) else { panic!("moves") };
    assert!(matches!(reasons[0], Refusal::OtherTerminal { fd: 0, .. }), "{reasons:?}");
}

#[test]
fn sockets_locks_and_stops() {
    let Some(_alone) = alone() else { return };
    let (one, other) = std::os::unix::net::UnixStream::pair().expect("a pair");
    let child = sleeper(|command| {
        command.stdin(OwnedFd::from(one));
    });
    assert_eq!(plan(&facts_of(child.pid(), "sleep")).channels[0].kind, ChannelKind::Socket(libc::SOCK_STREAM));
    // With nobody at its other end it goes along.
    drop(other);
    plan(&facts_of(child.pid(), "sleep"));

    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a listener");
    let copy = listener.try_clone().expect("a dup");
    let child = sleeper(|command| {
        command.stdin(OwnedFd::from(listener));
    });
    let us = std::process::id().cast_signed();
    assert_eq!(only_reason(&facts_of(child.pid(), "sleep")), Refusal::SharedSocket { fd: 0, pid: us });
    drop(copy);
    assert!(plan(&facts_of(child.pid(), "sleep")).has_network);

    let file = tempfile::NamedTempFile::new().expect("a file");
    file.as_file().lock().expect("a lock");
    let child = sleeper(|command| {
        command.stdout(file.as_file().try_clone().expect("a dup"));
    });
    assert!(plan(&facts_of(child.pid(), "sleep")).channels[0].kind.is_served());

    let child = sleeper(|_| {});
    facts_of(child.pid(), "sleep");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(child.pid()), nix::sys::signal::Signal::SIGSTOP).expect("stopped");
    let deadline = Instant::now() + Duration::from_secs(20);
    while collect(child.pid()).expect("facts").state != 'T' && Instant::now() < deadline {
        std::thread::yield_now();
    }
    assert!(matches!(verdict(&collect(child.pid()).expect("facts")), Verdict::Movable(_)));
}

#[test]
fn threads_that_went_their_own_way() {
    let Some(_alone) = alone() else { return };
    let us = std::process::id().cast_signed();
    let own_way = |left: CloneFlags| {
        let (tell, told) = mpsc::channel();
        let (end, ended) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                unshare(left).expect("unshared");
                tell.send(nix::unistd::gettid().as_raw()).expect("told");
                let _ = ended.recv();
            });
            let tid = told.recv().expect("its number");
            let threads = collect(us).expect("facts").threads;
            drop(end);
            threads.iter().find(|thread| thread.tid == tid).expect("it is there").apart
        })
    };
    assert!(!own_way(CloneFlags::empty()));
    for left in [CloneFlags::CLONE_FILES, CloneFlags::CLONE_FS, CloneFlags::CLONE_NEWNET] {
        assert!(own_way(left), "{left:?}");
    }
}

#[test]
fn an_exiting_thread_is_neither_apart_nor_bound_to_cpus() {
    let Some(_alone) = alone() else { return };
    let looks = std::thread::spawn(|| {
        for _ in 0..500 {
            let threads = collect(std::process::id().cast_signed()).expect("facts").threads;
            assert!(threads.iter().all(|thread| !thread.apart && thread.cpus > 0), "{threads:?}");
        }
    });
    while !looks.is_finished() {
        [(); 4].map(|()| std::thread::spawn(|| ())).into_iter().for_each(|thread| thread.join().unwrap());
    }
    looks.join().unwrap();
}

#[test]
fn message_queues_and_semaphores_belong_to_the_machine() {
    let Some(_alone) = alone() else { return };
    // SAFETY: plain system calls; the name is a C string, and the attributes may be absent.
    let queue = unsafe { libc::syscall(libc::SYS_mq_open, c"mosix-test".as_ptr(), libc::O_RDWR | libc::O_CREAT, 0o600, 0) };
    if let Ok(queue @ 0..) = i32::try_from(queue) {
        // SAFETY: the descriptor is new, and nobody else's.
        let queue = unsafe {
            libc::syscall(libc::SYS_mq_unlink, c"mosix-test".as_ptr());
            OwnedFd::from_raw_fd(queue)
        };
        let child = sleeper(|command| {
            command.stdin(queue);
        });
        assert_eq!(only_reason(&facts_of(child.pid(), "sleep")), Refusal::KernelObject { fd: 0, kind: "mqueue".into() });
    } else {
        println!("skipped: no message queues");
    }
    // SAFETY: no memory is involved.
    let set = unsafe { libc::semget(libc::IPC_PRIVATE, 1, 0o600) };
    assert!(set >= 0);
    let user = sleeper(|command| {
        let mut release = libc::sembuf { sem_num: 0, sem_op: 1, sem_flg: 0 };
        // SAFETY: one system call, on a value of its own.
        unsafe { command.pre_exec(move || Ok(nix::errno::Errno::result(libc::semop(set, &raw mut release, 1)).map(drop)?)) };
    });
    assert_eq!(only_reason(&facts_of(user.pid(), "sleep")), Refusal::SystemVObjects);
    let waiter = start("perl", &["-e", &format!("semop({set}, pack('s3', 0, -2, 0))")], |_| {});
    assert_eq!(only_reason(&facts_of(waiter.pid(), "perl")), Refusal::SystemVObjects);
    // SAFETY: no memory is involved.
    unsafe { libc::semctl(set, 0, libc::IPC_RMID) };
    assert_eq!(plan(&facts_of(user.pid(), "sleep")).channels, []);
}

#[test]
fn who_is_gone_is_an_error_in_words() {
    let Some(_alone) = alone() else { return };
    let mut child = sleeper(|_| {});
    let pid = child.pid();
    child.0.kill().expect("killed");
    if let Ok(facts) = collect(pid) {
        // Not yet waited for.
        let _ = verdict(&facts);
    }
    child.0.wait().expect("waited");
    let error = collect(pid).expect_err("it is gone");
    assert!(matches!(error, FactsError::Gone { .. }), "{error}");
    assert_eq!(error.to_string(), format!("process {pid} has ended: there is nothing to move"));
}

#[test]
fn racing_with_short_lives_never_panics() {
    let Some(_alone) = alone() else { return };
    for _ in 0..30 {
        let child = Started(Command::new("true").stdin(Stdio::null()).spawn().expect("starts"));
        for _ in 0..5 {
            if let Ok(facts) = collect(child.pid()) {
                let _ = verdict(&facts);
            }
        }
    }
}

#[test]
fn everybody_can_be_judged() {
    let Some(_alone) = alone() else { return };
    let own = Own::collect(&[]).expect("own facts");
    let us = std::process::id().cast_signed();
    assert!(own.pids.contains(&us) && own.pids.len() >= 2);
    for pid in mosix_sys::procfs::pids().expect("proc") {
        match collect(pid) {
            Ok(facts) => {
                let verdict = judge(&Group::of_one(facts), &own);
                assert!(pid != us || matches!(verdict, Verdict::Stays(_)), "we would move ourselves");
            }
            Err(error) => assert!(!error.to_string().is_empty()),
        }
    }
}
