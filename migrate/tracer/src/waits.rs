//! Where calls have their timeouts. Pure.

use std::time::Duration;

use crate::Call;

/// The calls that can have a relative timeout which the kernel does not update for a restart. select(2) and its relatives update theirs.
pub const TIMED_CALLS: [i64; 10] = [
    libc::SYS_poll,
    libc::SYS_epoll_wait,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    libc::SYS_nanosleep,
    libc::SYS_clock_nanosleep,
    libc::SYS_futex,
    libc::SYS_rt_sigtimedwait,
    libc::SYS_io_getevents,
    libc::SYS_semtimedop,
];

/// The argument that is a relative timeout, by its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Timeout {
    /// An `int`.
    Milliseconds(usize),
    /// The address of a `timespec`.
    Timespec(usize),
}

impl Call {
    /// `None` if it waits without a limit, until a time, or for CPU time.
    pub(crate) fn timeout(&self) -> Option<Timeout> {
        let [first, second, ..] = self.arguments.map(|argument| argument as i32);
        let timeout = match self.number {
            libc::SYS_poll => Timeout::Milliseconds(2),
            libc::SYS_epoll_wait | libc::SYS_epoll_pwait => Timeout::Milliseconds(3),
            libc::SYS_nanosleep => Timeout::Timespec(0),
            libc::SYS_clock_nanosleep if second & libc::TIMER_ABSTIME == 0 && is_elapsed_time(first) => Timeout::Timespec(2),
            libc::SYS_rt_sigtimedwait => Timeout::Timespec(2),
            libc::SYS_futex if second & libc::FUTEX_CMD_MASK == libc::FUTEX_WAIT => Timeout::Timespec(3),
            libc::SYS_epoll_pwait2 | libc::SYS_semtimedop => Timeout::Timespec(3),
            libc::SYS_io_getevents => Timeout::Timespec(4),
            _ => return None,
        };
        let is_set = match timeout {
            Timeout::Milliseconds(index) => self.arguments[index] as i32 > 0,
            Timeout::Timespec(index) => self.arguments[index] != 0,
        };
        is_set.then_some(timeout)
    }

    /// The address to which an interrupted sleep has written the time that was left.
    pub(crate) fn remainder(&self) -> Option<u64> {
        let address = match self.number {
            libc::SYS_nanosleep => self.arguments[1],
            libc::SYS_clock_nanosleep => self.arguments[3],
            _ => 0,
        };
        (address != 0).then_some(address)
    }

    /// The call that restart_syscall(2) continues, if it has no relative timeout and so was not noted. Its arguments are still in place.
    pub(crate) fn unnoted_original(&self) -> Option<i64> {
        let [_, second, third, fourth, ..] = self.arguments;
        let is_futex = second as i32 & libc::FUTEX_CMD_MASK == libc::FUTEX_WAIT_BITSET && fourth != 0;
        match (is_futex, (third as i32) < 0) {
            (true, false) => Some(libc::SYS_futex),
            (false, true) => Some(libc::SYS_poll),
            _ => None,
        }
    }
}

fn is_elapsed_time(clock: i32) -> bool {
    [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME, libc::CLOCK_TAI].contains(&clock)
}

/// Rounds up, so that no wait ends early.
pub(crate) fn milliseconds(time: Duration) -> u64 {
    time.as_nanos().div_ceil(1_000_000).min(i32::MAX as u128) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: i64, first: &[i64]) -> Call {
        Call { number, arguments: std::array::from_fn(|index| first.get(index).map_or(0, |value| *value as u64)), address: 0 }
    }

    #[test]
    fn exactly_the_timed_calls_have_timeouts() {
        let has_one = |number: &i64| call(*number, &[1, 0, 5, 5, 5]).timeout().is_some();
        let mut listed = TIMED_CALLS;
        listed.sort_unstable();
        assert_eq!((0..600).filter(has_one).collect::<Vec<_>>(), listed);
    }

    #[test]
    fn endless_and_absolute_waits_have_no_timeout() {
        let waits = [
            call(libc::SYS_poll, &[8, 1, -1]),
            call(libc::SYS_futex, &[8, libc::FUTEX_WAIT.into(), 0, 0]),
            call(libc::SYS_futex, &[8, libc::FUTEX_WAIT_BITSET.into(), 0, 8]),
            call(libc::SYS_clock_nanosleep, &[libc::CLOCK_MONOTONIC.into(), libc::TIMER_ABSTIME.into(), 8]),
            call(libc::SYS_clock_nanosleep, &[libc::CLOCK_PROCESS_CPUTIME_ID.into(), 0, 8]),
        ];
        assert_eq!(waits.map(|wait| wait.timeout()), [None; 5]);
    }
}
