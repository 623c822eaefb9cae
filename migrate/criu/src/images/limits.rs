//! Time limits of calls in which threads wait: without this they would begin anew with each move ([`super::calls`]), and never end for who moves often.
//!
//! The kernel tells nobody since when a thread waits. But shortly after a copy has begun to run its threads have just made their calls (again). Who is seen in one then, and has not
//! run since when it is stopped for the next move, has waited all the time in between. So a limit begins anew once, at the first move in it.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Beside the images: a line for each thread, its number and what is left, ms.
const FILE: &str = "limits";
/// For threads to be back in their calls.
const SETTLING: Duration = Duration::from_millis(20);
/// Of `struct timespec`.
const TIME_BYTES: usize = 16;

/// What threads wait for since a copy began to run.
#[derive(Debug)]
pub struct Limits {
    begun: Instant,
    seen: Option<(Instant, Vec<Thread>)>,
}

#[derive(Debug)]
struct Thread {
    process: i32,
    number: i32,
    limit_ms: u64,
    /// How often it had been given a CPU.
    runs: u64,
}

impl Limits {
    /// The copy begins to run.
    #[must_use]
    pub fn begin() -> Self {
        Self { begun: Instant::now(), seen: None }
    }

    /// Looks once, as soon as it is time; to be called now and then.
    pub fn look(&mut self, pids: impl FnOnce() -> Vec<i32>) {
        if self.seen.is_none() && self.begun.elapsed() >= SETTLING {
            self.seen = Some((Instant::now(), pids().into_iter().flat_map(waiting).collect()));
        }
    }

    /// All threads are stopped: leaves beside their images in `dir` how much time those have that still wait.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        let Some((at, threads)) = &self.seen else { return Ok(()) };
        let waited_ms = u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX);
        // To be stopped it had to run once more.
        let still_waits = |thread: &&Thread| runs(thread.process, thread.number).is_some_and(|runs| runs <= thread.runs + 1);
        let line = |thread: &Thread| format!("{} {}\n", thread.number, thread.limit_ms.saturating_sub(waited_ms));
        fs::write(dir.join(FILE), threads.iter().filter(still_waits).map(line).collect::<String>())
    }
}

/// What the threads whose images are in `dir` have left, ms, by their numbers. Of those that are not there nothing is known.
pub(super) fn left(dir: &Path) -> HashMap<i32, u64> {
    let text = fs::read_to_string(dir.join(FILE)).unwrap_or_default();
    text.lines().filter_map(|line| line.split_once(' ')).filter_map(|(thread, ms)| Some((thread.parse().ok()?, ms.parse().ok()?))).collect()
}

fn waiting(process: i32) -> Vec<Thread> {
    let wait = |number: i32| {
        let call = fs::read_to_string(format!("/proc/{process}/task/{number}/syscall")).ok()?;
        let limit_ms = limit_ms(&call, |address| time_at(process, address))?;
        Some(Thread { process, number, limit_ms, runs: runs(process, number)? })
    };
    mosix_sys::procfs::threads(process).unwrap_or_default().into_iter().filter_map(wait).collect()
}

/// The limit of the call in a line of `/proc/PID/task/TID/syscall`, if it has one that would begin anew. Others the kernel writes to where the program has them.
fn limit_ms(line: &str, time_at: impl Fn(u64) -> Option<u64>) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace();
    let number: i64 = fields.next()?.parse().ok()?;
    let arguments: Vec<u64> = fields.filter_map(|field| u64::from_str_radix(field.strip_prefix("0x")?, 16).ok()).collect();
    let argument = |index: usize| arguments.get(index).copied();
    let ms = |index: usize| u64::try_from(argument(index)? as i32).ok();
    match number {
        libc::SYS_poll => ms(2),
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => ms(3),
        libc::SYS_nanosleep if argument(1) == Some(0) => time_at(argument(0)?),
        libc::SYS_clock_nanosleep if argument(1) == Some(0) && argument(3) == Some(0) => time_at(argument(2)?),
        _ => None,
    }
}

/// A `struct timespec` in the memory of a process, in ms, rounded up.
fn time_at(process: i32, address: u64) -> Option<u64> {
    let mut bytes = [0; TIME_BYTES];
    File::open(format!("/proc/{process}/mem")).ok()?.read_exact_at(&mut bytes, address).ok()?;
    let (seconds, nanoseconds) = bytes.split_at(TIME_BYTES / 2);
    let number = |bytes: &[u8]| u64::from_ne_bytes(bytes.try_into().unwrap_or_default());
    number(seconds).checked_mul(1000)?.checked_add(number(nanoseconds).div_ceil(1_000_000))
}

fn runs(process: i32, thread: i32) -> Option<u64> {
    let status = mosix_sys::procfs::text(process, &format!("task/{thread}/status")).ok()?;
    let counts = ["voluntary_ctxt_switches", "nonvoluntary_ctxt_switches"].map(|name| mosix_sys::procfs::number::<u64>(&status, name));
    Some(counts.into_iter().flatten().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_calls() {
        let of = |line: &str| limit_ms(line, |address| (address == 0x70).then_some(2500));
        assert_eq!(of("7 0x7fbe 0x1 0x7530 0x8 0x0 0x0 0x7fff 0x7fbe"), Some(30_000));
        assert_eq!(of("7 0x7fbe 0x1 0xffffffff 0x8 0x0 0x0 0x7fff 0x7fbe"), None, "without a limit");
        assert_eq!(of("232 0x4 0x7fbe 0x8 0x64 0x0 0x0 0x7fff 0x7fbe"), Some(100));
        assert_eq!(of("35 0x70 0x0 0x0 0x0 0x0 0x0 0x7fff 0x7fbe"), Some(2500));
        assert_eq!(of("35 0x70 0x70 0x0 0x0 0x0 0x0 0x7fff 0x7fbe"), None, "the kernel tells the program what is left");
        assert_eq!(of("230 0x1 0x1 0x70 0x0 0x0 0x0 0x7fff 0x7fbe"), None, "until a time, not for one");
        assert_eq!((of("running"), of(""), of("7")), (None, None, None));
    }

    #[test]
    fn who_waits_has_less_and_less_left() {
        let dir = tempfile::tempdir().unwrap();
        let (tell, told) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            tell.send(nix::unistd::gettid().as_raw()).unwrap();
            nix::poll::poll(&mut [], 1_000_000_u32.try_into().unwrap_or(nix::poll::PollTimeout::MAX))
        });
        let (own, thread) = (nix::unistd::getpid().as_raw(), told.recv().unwrap());
        let mut limits = Limits::begin();
        limits.look(|| vec![own]);
        limits.store(dir.path()).unwrap();
        assert!(left(dir.path()).is_empty(), "it is too early for a look");
        std::thread::sleep(10 * SETTLING);
        limits.look(|| vec![own]);
        std::thread::sleep(SETTLING);
        limits.store(dir.path()).unwrap();
        let left_ms = left(dir.path()).remove(&thread);
        assert!(left_ms.is_some_and(|ms| ms <= 1_000_000 - 20 && ms > 0), "{left_ms:?}");
    }
}
