//! If a stop has ended the call of a thread, the kernel is told to make that again, and the tracer sees to its timeout and mask.

use std::io;
use std::time::Duration;

use libc::user_regs_struct;
use mosix_sys::tracee::SYSCALL;
use mosix_sys::waits::Library;
use mosix_sys::{sys, waits as kernel_waits};
use nix::time::ClockId;
use serde::{Deserialize, Serialize};

use crate::{Call, Restart};

pub(crate) const EINTR: i64 = -(libc::EINTR as i64);
/// The kernel continues the call by restart_syscall(2), with state that no dump can read.
const ERESTART_RESTARTBLOCK: i64 = -516;
/// Distance below the stack pointer of a new timeout: the red zone, and a `timespec`.
const SCRATCH_BYTES: u64 = 128 + 16;

/// Whether the kernel replaces this result before the program sees it.
pub(crate) fn is_restart(result: i64) -> bool {
    (ERESTART_RESTARTBLOCK..=Restart::IfWanted as i64).contains(&result)
}

/// The registers that a call uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) rip: u64,
    pub(crate) rax: u64,
    pub(crate) orig_rax: u64,
    pub(crate) rcx: u64,
    pub(crate) r11: u64,
    rsp: u64,
    arguments: [u64; 6],
}

impl Position {
    pub(crate) fn of(registers: &user_regs_struct) -> Self {
        let user_regs_struct { rip, rax, orig_rax, rcx, r11, rsp, .. } = *registers;
        Self { rip, rax, orig_rax, rcx, r11, rsp, arguments: Call::of(registers).arguments }
    }

    pub(crate) fn apply(self, tid: i32) -> io::Result<()> {
        let Self { rip, rax, orig_rax, rcx, r11, rsp, arguments: [rdi, rsi, rdx, r10, r8, r9] } = self;
        sys::set_registers(tid, user_regs_struct { rip, rax, orig_rax, rcx, r11, rsp, rdi, rsi, rdx, r10, r8, r9, ..sys::registers(tid)? })
    }
}

/// A call with a relative timeout.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Wait {
    call: Call,
    /// By `CLOCK_MONOTONIC`.
    deadline: Duration,
}

/// A call that the kernel is about to make again. The thread has run no instruction since it was interrupted.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Interrupted {
    position: Position,
    /// The thread's own mask, while it also blocks what the call blocks.
    own_mask: Option<u64>,
}

/// What the tracer knows of a thread's current call.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Calls {
    /// The last timed wait that it has begun.
    wait: Option<Wait>,
    interrupted: Option<Interrupted>,
    /// When the timeout of its socket has certainly expired. The kernel begins that again after each interruption.
    socket_deadline: Option<Duration>,
    /// The index and the value of an argument that is replaced until the call returns.
    #[serde(skip)]
    replaced: Option<(usize, u64)>,
}

impl Calls {
    /// Whether the thread must stop at its next entry to or exit from a call.
    pub(crate) fn needs_stop(&self) -> bool {
        self.interrupted.is_some() || self.replaced.is_some() || self.socket_deadline.is_some()
    }

    /// The number of the call that the thread is about to make again.
    pub(crate) fn interrupted(&self) -> Option<i64> {
        self.interrupted.map(|it| it.position.orig_rax.cast_signed())
    }

    /// Whether that call has a relative timeout.
    pub(crate) fn is_in_timed_wait(&self) -> bool {
        self.interrupted.and(self.wait).is_some()
    }

    /// Puts the rest of that call's timeout into its arguments, for a copy that gets no tracer.
    pub(crate) fn shorten(&mut self, tid: i32, library: &mut Library) -> io::Result<()> {
        let (Some(interrupted), Some(wait)) = (&mut self.interrupted, &mut self.wait) else { return Ok(()) };
        let Some(call) = library.shorten(tid, wait.call, wait.deadline.saturating_sub(now()?)) else { return Ok(()) };
        (wait.call, interrupted.position) = (call, Position::of(&call.into_registers(sys::registers(tid)?)));
        interrupted.position.apply(tid)
    }

    /// The thread's own mask, if it blocks more until it makes that call.
    pub(crate) fn own_mask(&self) -> Option<u64> {
        self.interrupted?.own_mask
    }

    /// At the filter's stop of a call that is not to run: gives it its own arguments again.
    pub(crate) fn cancel(&mut self, tid: i32) -> io::Result<()> {
        self.replaced.take().map_or(Ok(()), |(index, value)| set_argument(tid, index, value))
    }

    /// At the filter's stop.
    pub(crate) fn note(&mut self, tid: i32, call: Call) -> io::Result<()> {
        if self.replaced.is_none() {
            self.wait = begin(call, call.whole_timeout(tid))?;
        }
        Ok(())
    }

    /// At the first stop of a thread that has had no tracer before its restore. CRIU has rewound the call in which it waited, and a signal
    /// handler must still end that.
    pub(crate) fn adopt(&mut self, tid: i32) -> io::Result<()> {
        let rewound = sys::registers(tid)?;
        // Only the `syscall` instruction leaves its own end in `rcx`.
        if rewound.orig_rax.cast_signed() >= 0 || rewound.rcx != rewound.rip + SYSCALL.len() as u64 {
            return Ok(());
        }
        // `hide_stop` blocks what the call blocks.
        let interrupted = kernel_waits::interruptible(tid, rewound, u64::MAX);
        let call = Call::of(&interrupted);
        self.wait = begin(call, call.whole_timeout(tid))?;
        sys::set_registers(tid, interrupted)
    }

    /// At a stop that the program must not notice: the tracer's own, that of job control, or that for an ignored signal.
    pub(crate) fn hide_stop(&mut self, tid: i32) -> io::Result<()> {
        if let Some(interrupted) = self.interrupted {
            // The kernel may have stepped back to the instruction. A handler must still end the call.
            return interrupted.position.apply(tid);
        }
        let mut registers = sys::registers(tid)?;
        let (mut call, result) = (Call::of(&registers), registers.rax.cast_signed());
        if call.number < 0 || !(result == EINTR || is_restart(result)) || !follows_syscall(tid, &registers) {
            return kernel_waits::repeat(tid);
        }
        if call.number == libc::SYS_restart_syscall {
            let noted = self.wait.map(|wait| wait.call).filter(|noted| Call { number: noted.number, ..call } == *noted);
            // Without the number, the kernel still continues the call as long as nobody dumps the thread.
            let Some(number) = noted.map(|noted| noted.number).or(unnoted_original(&call)) else { return Ok(()) };
            call.number = number;
        }
        if result == EINTR && !kernel_waits::can_be_repeated(call.number) {
            return Ok(());
        }
        if result == EINTR && self.has_socket_expired(tid, call)? {
            let errno = if call.number == libc::SYS_connect { libc::EINPROGRESS } else { libc::EAGAIN };
            return sys::set_registers(tid, user_regs_struct { rax: (-i64::from(errno)).cast_unsigned(), ..registers });
        }
        if self.wait.is_none_or(|wait| wait.call != call) {
            self.wait = begin(call, call.whole_timeout(tid).map(|whole| call.remainder(tid).unwrap_or(whole)))?;
        }
        if [EINTR, ERESTART_RESTARTBLOCK].contains(&result) {
            (registers.orig_rax, registers.rax) = (call.number.cast_unsigned(), (Restart::IfUnhandled as i64).cast_unsigned());
            sys::set_registers(tid, registers)?;
        }
        let mut own_mask = None;
        if let Some(mask) = kernel_waits::mask_of(tid, call.number, call.arguments) {
            let own = *own_mask.insert(sys::blocked(tid)?);
            sys::set_blocked(tid, own | mask)?;
        }
        self.interrupted = Some(Interrupted { position: Position::of(&registers), own_mask });
        Ok(())
    }

    /// Otherwise frequent interruptions would keep a call on a socket from ever timing out.
    fn has_socket_expired(&mut self, tid: i32, call: Call) -> io::Result<bool> {
        let (now, timeout) = (now()?, || kernel_waits::timeout_of_socket(tid, call.number, call.arguments[0] as i32));
        self.socket_deadline = self.socket_deadline.or_else(|| now.checked_add(timeout()?));
        Ok(self.socket_deadline.take_if(|deadline| *deadline <= now).is_some())
    }

    /// Before a signal handler runs, which ends or restarts the call as the kernel sees fit.
    pub(crate) fn before_handler(&mut self, tid: i32) -> io::Result<()> {
        self.socket_deadline = None;
        let Some(interrupted) = self.interrupted.take() else { return Ok(()) };
        interrupted.position.apply(tid)?;
        interrupted.own_mask.map_or(Ok(()), |mask| sys::set_blocked(tid, mask))
    }

    /// At the entry to or the exit from a call. Returns whether it is an exit.
    pub(crate) fn at_call(&mut self, tid: i32) -> io::Result<bool> {
        let Some(interrupted) = self.interrupted.take() else {
            if self.socket_deadline.is_some() && sys::registers(tid)?.rax.cast_signed() != EINTR {
                self.socket_deadline = None;
            }
            return self.cancel(tid).map(|()| true);
        };
        interrupted.own_mask.map_or(Ok(()), |mask| sys::set_blocked(tid, mask))?;
        let Some((wait, timeout)) = self.wait.and_then(|wait| Some((wait, wait.call.timeout()?))) else { return Ok(false) };
        // The program's own `timespec` may be in use for other calls. If its stack is full, it waits longer.
        let (left, place) = (wait.deadline.saturating_sub(now()?), wait.call.stack.wrapping_sub(SCRATCH_BYTES));
        let Some((index, value)) = timeout.encode(left, tid, place) else { return Ok(false) };
        self.replaced = Some((index, wait.call.arguments[index]));
        set_argument(tid, index, value).map(|()| false)
    }
}

/// The wait that a call begins now. `None` if it has no timeout.
fn begin(call: Call, length: Option<Duration>) -> io::Result<Option<Wait>> {
    let Some(length) = length else { return Ok(None) };
    Ok(now()?.checked_add(length).map(|deadline| Wait { call, deadline }))
}

/// The call that restart_syscall(2) continues, if it has no relative timeout and so was not noted. Its arguments are still in place.
fn unnoted_original(call: &Call) -> Option<i64> {
    let [_, second, third, fourth, ..] = call.arguments;
    let is_futex = second as i32 & libc::FUTEX_CMD_MASK == libc::FUTEX_WAIT_BITSET && fourth != 0;
    match (is_futex, (third as i32) < 0) {
        (true, false) => Some(libc::SYS_futex),
        (false, true) => Some(libc::SYS_poll),
        _ => None,
    }
}

fn now() -> io::Result<Duration> {
    Ok(ClockId::CLOCK_MONOTONIC.now()?.into())
}

fn set_argument(tid: i32, index: usize, value: u64) -> io::Result<()> {
    let mut all = sys::registers(tid)?;
    *[&mut all.rdi, &mut all.rsi, &mut all.rdx, &mut all.r10, &mut all.r8, &mut all.r9][index] = value;
    sys::set_registers(tid, all)
}

/// Whether the instruction before the next one is `syscall`. Calls by `int 0x80` have other numbers.
pub(crate) fn follows_syscall(tid: i32, registers: &user_regs_struct) -> bool {
    let mut bytes = [0; SYSCALL.len()];
    sys::read_memory(tid, registers.rip.wrapping_sub(SYSCALL.len() as u64), &mut bytes).is_ok() && bytes == SYSCALL
}
