//! Visits to real processes.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use mosix_sys::waits::repeat_waits;
use mosix_sys::{Threads, VisitError, forget_terminal_stop, visit};

const LIMIT: Duration = Duration::from_secs(5);

fn sleeper(seconds: &str) -> Child {
    let child = Command::new("sleep").arg(seconds).spawn().expect("sleep(1)");
    wait_asleep(child.id() as i32);
    child
}

/// Until it has executed `sleep` and waits there.
fn wait_asleep(pid: i32) {
    let stat = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    while !stat().contains("(sleep) S") {
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn calls_are_made_and_the_program_goes_on() {
    let mut child = sleeper("0.5");
    for threads in [Threads::One, Threads::All] {
        let (parent, unknown) = visit(child.id() as i32, threads, LIMIT, |stopped| {
            let parent = stopped.call(libc::SYS_getppid, &[])?;
            let unknown = stopped.call(4000, &[1, 2, 3, 4, 5, 6])?;
            Ok((parent, unknown))
        })
        .unwrap();
        assert_eq!(parent.unwrap(), u64::from(std::process::id()));
        assert_eq!(unknown.unwrap_err().raw_os_error(), Some(libc::ENOSYS));
        let status = std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
        assert!(status.contains("TracerPid:\t0"), "{status}");
    }
    assert!(child.wait().unwrap().success(), "its sleep was restarted");
}

#[test]
fn a_call_that_takes_too_long_is_left_behind() {
    let mut child = sleeper("0.5");
    let result = visit(child.id() as i32, Threads::All, Duration::from_millis(50), |stopped| stopped.call(libc::SYS_pause, &[]).map(drop));
    assert!(matches!(result, Err(VisitError::Timeout { .. })), "{result:?}");
    assert!(child.wait().unwrap().success(), "it goes on as if nothing had been");
}

/// Waits in epoll_wait(2), which the kernel does not restart, and ends well when its input is closed.
fn waiter() -> Child {
    let program = r#"my $all = syscall(291, 0); my $event = "\0" x 12; syscall(233, $all, 1, 0, $event);
        exit(syscall(232, $all, $event, 1, 600_000) == 1 ? 0 : 1)"#;
    let child = Command::new("perl").args(["-e", program]).stdin(std::process::Stdio::piped()).spawn().expect("perl(1)");
    let call = || std::fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap_or_default();
    while !call().starts_with("232 ") {
        std::thread::sleep(Duration::from_millis(1));
    }
    child
}

#[test]
fn waits_that_the_kernel_would_end_go_on() {
    let mut child = waiter();
    visit(child.id() as i32, Threads::All, LIMIT, |stopped| stopped.call(libc::SYS_getppid, &[]).map(drop)).unwrap();
    assert!(child.wait().unwrap().success(), "a visit has ended its wait");
    let mut child = waiter();
    let pid = child.id() as i32;
    // SAFETY: no memory is involved.
    let send = |signal| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    send(libc::SIGSTOP);
    assert_eq!(wait_for_news(pid), (libc::CLD_STOPPED, libc::SIGSTOP));
    repeat_waits(pid, LIMIT).unwrap();
    send(libc::SIGCONT);
    assert!(child.wait().unwrap().success(), "a stop has ended its wait");
}

#[test]
fn the_later_of_sigstop_and_sigcont_holds_after_a_visit() {
    for signals in [&[libc::SIGSTOP][..], &[libc::SIGSTOP, libc::SIGCONT], &[libc::SIGSTOP, libc::SIGCONT, libc::SIGSTOP]] {
        let mut child = sleeper("1");
        let pid = child.id() as i32;
        let send = |signal| mosix_sys::sys::kill(pid, signal).unwrap();
        visit(pid, Threads::All, LIMIT, |stopped| {
            signals.iter().try_for_each(|signal| {
                send(*signal);
                stopped.call(libc::SYS_getpid, &[]).map(|own| assert_eq!(own.unwrap(), pid as u64))
            })
        })
        .unwrap();
        let state = || mosix_sys::procfs::status(pid).unwrap().state;
        while !matches!(state(), 'T' | 'Z') {
            std::thread::sleep(Duration::from_millis(1));
        }
        let is_stopped = state() == 'T';
        send(libc::SIGCONT);
        assert!(child.wait().unwrap().success());
        assert_eq!(is_stopped, signals.ends_with(&[libc::SIGSTOP]), "{signals:?}");
    }
}

#[test]
fn an_error_of_the_work_is_passed_on_and_the_program_goes_on() {
    let mut child = sleeper("0.3");
    let pid = child.id() as i32;
    let result: Result<(), _> = visit(pid, Threads::All, LIMIT, |_| Err(VisitError::Unsuitable { pid, why: "has the wrong colour" }));
    assert!(matches!(result, Err(VisitError::Unsuitable { why: "has the wrong colour", .. })));
    assert!(child.wait().unwrap().success());
}

#[test]
fn what_has_ended_cannot_be_visited() {
    let mut child = Command::new("true").spawn().expect("true(1)");
    let stat = || std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap();
    while !stat().contains(") Z") {
        std::thread::sleep(Duration::from_millis(1));
    }
    let pid = child.id() as i32;
    assert!(visit(pid, Threads::All, LIMIT, |_| Ok(())).is_err(), "a zombie");
    child.wait().unwrap();
    assert!(matches!(visit(pid, Threads::All, LIMIT, |_| Ok(())), Err(VisitError::Os { .. })), "nobody");
}

#[test]
fn a_death_during_the_visit_is_told() {
    // not our own child: of such a one the visitor would also take the exit status
    let shell = Command::new("sh").args(["-c", "sleep 5 & echo $!; wait $!; echo $?"]).stdout(Stdio::piped()).spawn();
    let mut lines = BufReader::new(shell.expect("sh(1)").stdout.unwrap()).lines().map(Result::unwrap);
    let pid: i32 = lines.next().unwrap().parse().unwrap();
    wait_asleep(pid);
    let result = visit(pid, Threads::One, LIMIT, |stopped| stopped.call(libc::SYS_exit_group, &[3]).map(drop));
    assert!(matches!(result, Err(VisitError::Died { .. })), "{result:?}");
    assert_eq!(lines.next().unwrap(), "3");
}

/// What the parent of the child is told next, if there is something: code and signal.
fn news(pid: i32) -> Option<(i32, i32)> {
    // SAFETY: siginfo_t is plain data, zero is valid; it lives through the call.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    let flags = libc::WSTOPPED | libc::WCONTINUED | libc::WNOHANG;
    // SAFETY: as above.
    assert_eq!(unsafe { libc::waitid(libc::P_PID, pid as libc::id_t, &raw mut info, flags) }, 0);
    // SAFETY: waitid has filled in the fields of SIGCHLD.
    (info.si_signo != 0).then(|| (info.si_code, unsafe { info.si_status() }))
}

fn wait_for_news(pid: i32) -> (i32, i32) {
    loop {
        if let Some(news) = news(pid) {
            return news;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Who is let go by its tracer runs within the kernel for a moment, until it finds that it is to stand still.
fn state_at_rest(pid: i32) -> char {
    loop {
        match mosix_sys::procfs::Stat::read(pid).unwrap().state() {
            'R' | 't' => std::thread::sleep(Duration::from_millis(1)),
            state => return state,
        }
    }
}

#[test]
fn a_stop_for_the_terminal_becomes_a_plain_one_unnoticed() {
    // In a group of its own, whose parent is in the same session: else the kernel would ignore the signal.
    use std::os::unix::process::CommandExt;
    let mut child = Command::new("sleep").arg("1000").process_group(0).spawn().expect("sleep(1)");
    let pid = child.id() as i32;
    wait_asleep(pid);
    // SAFETY: no memory is involved.
    let send = |signal| assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    for signal in [libc::SIGTTIN, libc::SIGTTOU, libc::SIGTSTP, libc::SIGSTOP] {
        send(signal);
        assert_eq!(wait_for_news(pid), (libc::CLD_STOPPED, signal));
        // The second time it finds a plain stop.
        forget_terminal_stop(pid, LIMIT).unwrap();
        forget_terminal_stop(pid, LIMIT).unwrap();
        assert_eq!(news(pid), None);
        assert_eq!(state_at_rest(pid), 'T');
        send(libc::SIGCONT);
        assert_eq!(wait_for_news(pid), (libc::CLD_CONTINUED, libc::SIGCONT));
    }
    child.kill().unwrap();
    child.wait().unwrap();
}
