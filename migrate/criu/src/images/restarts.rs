//! Calls that go on by restart_syscall(2): who was stopped while it waited for a time (by job control, or for a look at it by ptrace) waits on in that call, and only the kernel
//! knows which one it was. Where the thread waits in the kernel tells, as long as it runs. So this is found out before a dump, and left beside the images for [`super::calls`].

use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::Path;

use mosix_sys::procfs::{innermost_pid, text, threads};

/// Beside the images: a line for each thread, its number and that of its call.
const FILE: &str = "restarts";
/// Lower values are no addresses.
const LEAST_ADDRESS: u64 = 4096;

/// The calls of threads that go on so, by the threads' own numbers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Restarts(HashMap<i32, i64>);

impl Restarts {
    /// Those of some processes.
    #[must_use]
    pub fn among(pids: &[i32]) -> Self {
        let all = pids.iter().flat_map(|pid| threads(*pid).unwrap_or_default().into_iter().map(move |thread| (*pid, thread)));
        let restarted = all.filter_map(|(pid, thread)| {
            let line = text(pid, &format!("task/{thread}/syscall")).ok()?;
            let call = restarted_call(&line, || text(pid, &format!("task/{thread}/wchan")).ok())?;
            Some((innermost_pid(thread)?, call))
        });
        Self(restarted.collect())
    }

    /// Adds those of a later look.
    pub fn extend(&mut self, pids: &[i32]) {
        self.0.extend(Self::among(pids).0);
    }

    /// Lets the frozen originals continue these calls if they are thawed.
    pub(crate) fn repair(&self, pids: &[i32]) {
        const LIMIT: std::time::Duration = std::time::Duration::from_millis(100);
        let call = |thread: i32| self.call(innermost_pid(thread)?);
        for pid in
            pids.iter().filter(|pid| !self.0.is_empty() && threads(**pid).is_ok_and(|all| all.into_iter().any(|it| call(it).is_some())))
        {
            // It may have been killed.
            let _ = mosix_sys::waits::name_restarted(*pid, LIMIT, call);
        }
    }

    /// Leaves them beside the images in `dir`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        fs::write(dir.join(FILE), self.0.iter().map(|(thread, call)| format!("{thread} {call}\n")).collect::<String>())
    }

    /// Those whose images are in `dir`.
    pub(super) fn of(dir: &Path) -> Self {
        let text = fs::read_to_string(dir.join(FILE)).unwrap_or_default();
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Self(pairs.filter_map(|(thread, call)| Some((thread.parse().ok()?, call.parse().ok()?))).collect())
    }

    /// The call of a thread that goes on so.
    pub(super) fn call(&self, thread: i32) -> Option<i64> {
        self.0.get(&thread).copied()
    }
}

/// The call that goes on, by a line of `/proc/PID/task/TID/syscall` and the kernel function in which the thread waits (`wchan`).
/// `None` if the thread is not in restart_syscall(2).
pub fn restarted_call(line: &str, place: impl FnOnce() -> Option<String>) -> Option<i64> {
    let mut fields = line.split(' ');
    if fields.next()?.parse() != Ok(libc::SYS_restart_syscall) {
        return None;
    }
    let first = u64::from_str_radix(fields.next()?.strip_prefix("0x")?, 16).ok()?;
    let place = place()?;
    match place.as_str() {
        // It runs.
        "0" | "" => None,
        place if place.contains("poll") => Some(libc::SYS_poll),
        place if place.contains("futex") => Some(libc::SYS_futex),
        // There is no other than these two. One begins with the number of a clock.
        _ if first < LEAST_ADDRESS => Some(libc::SYS_clock_nanosleep),
        _ => Some(libc::SYS_nanosleep),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn the_place_tells_the_call() {
        let of = |line: &str, place: &str| restarted_call(line, || Some(place.to_owned()));
        assert_eq!(of("219 0x0 0x0 0x7ff0 0x0", "do_syscall_64"), Some(libc::SYS_clock_nanosleep));
        assert_eq!(of("219 0x7f305aa88ec0 0x0", "hrtimer_nanosleep"), Some(libc::SYS_nanosleep));
        assert_eq!(of("219 0x0 0x0 0xf4240", "poll_schedule_timeout.constprop.0"), Some(libc::SYS_poll));
        assert_eq!(of("219 0x55b8bfc6c034 0x0", "futex_do_wait"), Some(libc::SYS_futex));
        assert_eq!((of("219 0x0", "0"), of("7 0x0 0x0", "poll"), of("running", ""), of("", "")), (None, None, None, None));
    }

    #[test]
    fn who_was_stopped_in_a_wait_is_found() {
        // poll(2) of nothing.
        let mut child = Command::new("perl").args(["-e", "syscall(7, 0, 0, 1000000)"]).spawn().unwrap();
        let pid = child.id().cast_signed();
        let waits_in = |call: &str| text(pid, "syscall").unwrap().starts_with(call);
        while !waits_in("7 ") {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(Restarts::among(&[pid]), Restarts::default());
        kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
        while !text(pid, "stat").unwrap().contains(") T") {
            std::thread::sleep(Duration::from_millis(1));
        }
        kill(Pid::from_raw(pid), Signal::SIGCONT).unwrap();
        while !waits_in("219 ") {
            std::thread::sleep(Duration::from_millis(1));
        }
        let dir = tempfile::tempdir().unwrap();
        Restarts::among(&[pid]).store(dir.path()).unwrap();
        assert_eq!(Restarts::of(dir.path()).call(pid), Some(libc::SYS_poll));
        child.kill().unwrap();
        child.wait().unwrap();
    }
}
