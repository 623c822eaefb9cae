//! A system call, and where it has its timeout.

use std::time::Duration;

use libc::user_regs_struct;
use serde::{Deserialize, Serialize};

use crate::{procfs, sys};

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

/// A system call of a 64-bit program, as its thread has made it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// Its number.
    pub number: i64,
    /// All six registers.
    pub arguments: [u64; 6],
    /// The stack pointer.
    pub stack: u64,
    /// The address behind its instruction.
    pub address: u64,
}

/// The argument that is a relative timeout, by its index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timeout {
    /// An `int`.
    Milliseconds(usize),
    /// The address of a `timespec`.
    Timespec(usize),
}

impl Call {
    /// The last call of a stopped thread. Its number is negative if the thread has run since.
    #[must_use]
    pub fn of(registers: &user_regs_struct) -> Self {
        let user_regs_struct { orig_rax, rdi, rsi, rdx, r10, r8, r9, rsp, rip, .. } = *registers;
        Self { number: orig_rax.cast_signed(), arguments: [rdi, rsi, rdx, r10, r8, r9], stack: rsp, address: rip }
    }

    /// These registers as they would be after this call, with their own result.
    #[must_use]
    pub fn into_registers(self, others: user_regs_struct) -> user_regs_struct {
        let Self { number, arguments: [rdi, rsi, rdx, r10, r8, r9], stack: rsp, address: rip } = self;
        user_regs_struct { orig_rax: number.cast_unsigned(), rdi, rsi, rdx, r10, r8, r9, rsp, rip, rcx: rip, ..others }
    }

    /// The call in which a thread sleeps or was stopped. `None` while it runs.
    #[must_use]
    pub fn read(tid: i32) -> Option<Self> {
        Self::parse(&procfs::leader_text(tid, "syscall").ok()?)
    }

    /// From `/proc/PID/syscall`.
    fn parse(line: &str) -> Option<Self> {
        let (number, rest) = line.split_once(' ')?;
        let words: Option<Vec<u64>> =
            rest.split_ascii_whitespace().map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok()).collect();
        let [arguments @ .., stack, address]: [u64; 8] = words?.try_into().ok()?;
        Some(Self { number: number.parse().ok()?, arguments, stack, address })
    }

    /// As [`Self::read`], but restart_syscall(2) gets the number of the call that it continues. Only the place at which the thread sleeps in the
    /// kernel shows that.
    #[must_use]
    pub fn read_original(tid: i32) -> Option<Self> {
        let call = Self::read(tid)?;
        if call.number == libc::SYS_restart_syscall { call.continued_in(&procfs::leader_text(tid, "wchan").ok()?) } else { Some(call) }
    }

    fn continued_in(self, function: &str) -> Option<Self> {
        /// Lower values are no addresses.
        const LEAST_ADDRESS: u64 = 4096;
        let number = match function {
            // It runs.
            "0" | "" => return None,
            _ if function.contains("poll") => libc::SYS_poll,
            _ if function.contains("futex") => libc::SYS_futex,
            // Only the two sleeps remain. One begins with the number of a clock.
            _ if self.arguments[0] < LEAST_ADDRESS => libc::SYS_clock_nanosleep,
            _ => libc::SYS_nanosleep,
        };
        Some(Self { number, ..self })
    }

    /// `None` if it waits without a limit, until a time, or for CPU time.
    #[must_use]
    pub fn timeout(&self) -> Option<Timeout> {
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

    /// The length of its relative timeout, if it has a valid one.
    #[must_use]
    pub fn whole_timeout(&self, tid: i32) -> Option<Duration> {
        match self.timeout()? {
            Timeout::Milliseconds(index) => Some(Duration::from_millis((self.arguments[index] as u32).into())),
            Timeout::Timespec(index) => read_timespec(tid, self.arguments[index]),
        }
    }

    /// The time that an interrupted sleep has stored as left, if the program has asked for it.
    #[must_use]
    pub fn remainder(&self, tid: i32) -> Option<Duration> {
        match self.number {
            libc::SYS_nanosleep => read_timespec(tid, self.arguments[1]),
            libc::SYS_clock_nanosleep => read_timespec(tid, self.arguments[3]),
            _ => None,
        }
    }
}

impl Timeout {
    /// The index and the value of the argument for `time`. A `timespec` is written to the address `place`; `None` if that fails.
    #[must_use]
    pub fn encode(self, time: Duration, tid: i32, place: u64) -> Option<(usize, u64)> {
        match self {
            // Rounded up, so that no wait ends early.
            Self::Milliseconds(index) => Some((index, time.as_nanos().div_ceil(1_000_000).min(i32::MAX as u128) as u64)),
            Self::Timespec(index) => {
                let timespec = [time.as_secs(), time.subsec_nanos().into()].map(u64::to_ne_bytes);
                sys::write_memory(tid, place, timespec.as_flattened()).ok().map(|()| (index, place))
            }
        }
    }
}

fn read_timespec(tid: i32, address: u64) -> Option<Duration> {
    let [seconds, nanoseconds] = sys::read_words(tid, address)?;
    Some(Duration::new(seconds, u32::try_from(nanoseconds).ok().filter(|part| *part < 1_000_000_000)?))
}

fn is_elapsed_time(clock: i32) -> bool {
    [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME, libc::CLOCK_TAI].contains(&clock)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(number: i64, first: &[i64]) -> Call {
        Call { number, arguments: std::array::from_fn(|index| first.get(index).map_or(0, |value| *value as u64)), stack: 0, address: 0 }
    }

    #[test]
    fn a_line_of_proc_is_a_call() {
        let parsed = Call::parse("1 0x1 0x7000 0x64 0x0 0x0 0x5 0x7ffc0 0x401002\n");
        assert_eq!(parsed, Some(Call { stack: 0x7_ffc0, address: 0x40_1002, ..call(1, &[1, 0x7000, 100, 0, 0, 5]) }));
        assert_eq!((Call::parse("-1 0x7ffc0 0x401002\n"), Call::parse("running\n")), (None, None));
    }

    #[test]
    fn the_kernel_function_shows_which_call_is_continued() {
        let places =
            [(0, "do_syscall_64"), (0x7000, "hrtimer_nanosleep"), (0, "poll_schedule_timeout.constprop.0"), (0x7000, "futex_do_wait")];
        let original = |(first, function)| call(libc::SYS_restart_syscall, &[first]).continued_in(function).map(|call| call.number);
        assert_eq!(places.map(original), [libc::SYS_clock_nanosleep, libc::SYS_nanosleep, libc::SYS_poll, libc::SYS_futex].map(Some));
        assert_eq!(original((0, "0")), None);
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
