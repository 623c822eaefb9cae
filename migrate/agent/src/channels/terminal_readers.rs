//! Finds out whether the guest waits for input of its terminal, so that home takes from its own no more than the guest reads.
//!
//! Bytes that were read ahead at home would be lost for whoever reads the same terminal next (a shell after its job), so input is
//! pulled: home says that it has some, and it is fetched when a thread of the guest is seen sleeping in a call that waits for it.
//! The price is a look every 1 to 250 ms while home has input that nobody reads.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant};

use mosix_sys::procfs;
use mosix_sys::waits::Call;

use super::pty;

const SHORTEST: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_millis(250);
/// Given to a thread that waits for it in poll(2) or the like, where the amount is not known.
const UNKNOWN_AMOUNT: u32 = 4096;
/// Descriptors that are looked at of those that a thread polls. Who polls more mostly begins with the terminal.
const MOST_POLLED: u64 = 4096;
/// `POLLIN` and `POLLRDNORM`; epoll has the same.
const INPUT: u32 = 0x41;

/// When to look again.
#[derive(Debug)]
pub(crate) struct Watch {
    next: Instant,
    pause: Duration,
}

impl Watch {
    pub(crate) fn new(now: Instant) -> Self {
        Self { next: now, pause: SHORTEST }
    }

    pub(crate) fn due(&self) -> Instant {
        self.next
    }

    /// Not yet: look again later, more and more seldom.
    pub(crate) fn postpone(&mut self, now: Instant) {
        self.next = now + self.pause;
        self.pause = (self.pause * 2).min(LONGEST);
    }
}

/// How many bytes some thread of the processes `pids` waits for on the terminal with this device number, if one does.
pub(crate) fn wanted(pids: &[i32], terminal: u64) -> Option<u32> {
    pids.iter().find_map(|pid| {
        let mut calls = procfs::threads(*pid).ok()?.into_iter().filter_map(Call::read_original);
        calls.find_map(|call| {
            waits_for(&call, |fd| device_of(*pid, fd) == Some(terminal), |number, arguments| polled(*pid, number, arguments))
        })
    })
}

/// The number of bytes that a call wants from a descriptor for which `is_it` is true. `polled` returns the descriptors of which a call like poll(2), with
/// these first two arguments, waits for input; `None` if they are unknown.
fn waits_for(call: &Call, is_it: impl Fn(i32) -> bool, polled: impl Fn(i64, [u64; 2]) -> Option<Vec<i32>>) -> Option<u32> {
    let (number, [first, second, count, ..]) = (call.number, call.arguments);
    match number {
        libc::SYS_read => is_it(first as i32).then(|| count.clamp(1, mosix_protocol::agent::CHUNK_BYTES as u64) as u32),
        libc::SYS_readv | libc::SYS_splice => is_it(first as i32).then_some(UNKNOWN_AMOUNT),
        libc::SYS_poll | libc::SYS_ppoll | libc::SYS_select | libc::SYS_pselect6 | libc::SYS_epoll_wait | libc::SYS_epoll_pwait => {
            let polled = polled(number, [first, second]);
            polled.is_none_or(|fds| fds.into_iter().any(is_it)).then_some(UNKNOWN_AMOUNT)
        }
        _ => None,
    }
}

fn polled(pid: i32, number: i64, [first, second]: [u64; 2]) -> Option<Vec<i32>> {
    let read = |at: u64, bytes: u64| {
        let mut content = vec![0; usize::try_from(bytes).ok()?];
        File::open(format!("/proc/{pid}/mem")).ok()?.read_exact_at(&mut content, at).ok()?;
        Some(content)
    };
    let fds = match number {
        libc::SYS_poll | libc::SYS_ppoll => in_poll(&read(first, second.min(MOST_POLLED) * 8)?),
        // No set: it waits for no input.
        libc::SYS_select | libc::SYS_pselect6 if second == 0 => Vec::new(),
        libc::SYS_select | libc::SYS_pselect6 => in_set(&read(second, first.min(MOST_POLLED).div_ceil(8))?),
        _ => in_epoll(&fs::read_to_string(format!("/proc/{pid}/fdinfo/{first}")).ok()?),
    };
    // What an epoll instance among them waits for is not followed.
    let is_epoll = |fd: &i32| fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|link| link.as_os_str() == "anon_inode:[eventpoll]");
    (!fds.iter().any(is_epoll)).then_some(fds)
}

/// In an array of `struct pollfd`.
fn in_poll(array: &[u8]) -> Vec<i32> {
    let (entries, _) = array.as_chunks::<8>();
    let wants = entries.iter().filter(|entry| u32::from(entry[4]) & INPUT != 0);
    wants.map(|entry| i32::from_ne_bytes([entry[0], entry[1], entry[2], entry[3]])).collect()
}

/// In an `fd_set`.
fn in_set(set: &[u8]) -> Vec<i32> {
    let is_in = |fd: &usize| set.get(fd / 8).is_some_and(|byte| byte >> (fd % 8) & 1 == 1);
    (0..set.len() * 8).filter(is_in).filter_map(|fd| i32::try_from(fd).ok()).collect()
}

/// In an epoll instance, as proc(5) tells: `tfd: 5 events: 19 data: ...`, the events in hexadecimal.
fn in_epoll(info: &str) -> Vec<i32> {
    let target = |line: &str| {
        let (fd, rest) = line.strip_prefix("tfd:")?.split_once("events:")?;
        let events = u32::from_str_radix(rest.split_ascii_whitespace().next()?, 16).ok()?;
        if events & INPUT != 0 { fd.trim().parse().ok() } else { None }
    };
    info.lines().filter_map(target).collect()
}

fn device_of(pid: i32, fd: i32) -> Option<u64> {
    let metadata = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok()?;
    match metadata.rdev() {
        _ if metadata.mode() & libc::S_IFMT != libc::S_IFCHR => None,
        // Its general name.
        device if device == libc::makedev(5, 0) => Some(libc::makedev(136, pty::terminal_of(pid)?)),
        device => Some(device),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: i64, first: u64, second: u64) -> Call {
        Call { number, arguments: [first, second, 4096, 0, 0, 0], stack: 0, address: 0 }
    }

    #[test]
    fn only_a_read_of_the_terminal_wants_its_count() {
        let amount = |(number, fd)| waits_for(&call(number, fd, 0x7ffd), |fd| fd == 3, |_, _| None);
        assert_eq!([(libc::SYS_read, 3), (libc::SYS_read, 4), (libc::SYS_nanosleep, 3)].map(amount), [Some(4096), None, None]);
    }

    #[test]
    fn a_poll_waits_for_it_if_that_is_among_its_descriptors() {
        let amount = |polled: Option<Vec<i32>>| {
            waits_for(
                &call(libc::SYS_poll, 0x7ffd, 1),
                |fd| fd == 3,
                |number, arguments| {
                    assert_eq!((number, arguments), (libc::SYS_poll, [0x7ffd, 1]));
                    polled.clone()
                },
            )
        };
        assert_eq!((amount(None), amount(Some(vec![4, 3])), amount(Some(vec![4]))), (Some(4096), Some(4096), None));
    }

    #[test]
    fn what_a_thread_polls_is_found_in_all_three_ways() {
        let pollfd = |fd: i32, events: i16| [fd.to_ne_bytes().to_vec(), events.to_ne_bytes().to_vec(), vec![0; 2]].concat();
        assert_eq!(in_poll(&[pollfd(0, libc::POLLIN), pollfd(1, libc::POLLOUT), pollfd(-1, libc::POLLIN)].concat()), [0, -1]);
        assert_eq!(in_set(&[0b1001, 0, 1]), [0, 3, 16]);
        assert_eq!(in_epoll("pos:\t0\ntfd:        5 events:       19 data:  5\ntfd: 6 events: 4 data: 6\n"), [5]);
    }

    #[test]
    fn looking_gets_more_and_more_seldom() {
        let start = Instant::now();
        let mut watch = Watch::new(start);
        let mut waits = Vec::new();
        for _ in 0..12 {
            let before = watch.due();
            watch.postpone(before);
            waits.push(watch.due() - before);
        }
        assert_eq!(waits.first(), Some(&SHORTEST));
        assert_eq!(waits.last(), Some(&LONGEST));
    }
}
