//! System calls that are partly done when their thread is stopped.
//!
//! A blocking write(2) that has transferred some bytes returns their number at any stop, as at a signal. Many programs rely on getting the
//! whole count, and lose the rest. Such a thread is therefore sent through a few instructions in its own process (`code`, `place`), which
//! make the call for the rest and return the sum. `rule` lists the calls. Nobody has to watch the thread afterwards, and it can be stopped
//! and moved again while it waits there.
//!
//! A signal handler that runs first leaves the count short, as it would have without the stop.

mod code;
pub(crate) mod place;
mod rule;

use std::time::Duration;

use libc::{c_int, user_regs_struct};
use rustix::fs::{AtFlags, CWD, FileType, Statx, StatxFlags, getxattr, statx};

use self::code::Shape;
use self::rule::{Condition, Rule, rule};
use crate::procfs::{fdinfo, open_flags};
use crate::sys::{self, read_memory};
use crate::tracee::{Failure, Injector};
use crate::visit::{CS_64, Threads, VisitError, failed, visit};
use crate::waits::{Call, ERESTARTNOHAND, has_ended_wait};

/// Size of the code, which can occupy the end of the last page of a program's own code.
pub const CODE_BYTES: usize = code::BYTES;
pub use place::OWN_PAGE;
/// Length of the instruction onto which the kernel steps back to restart a call.
const STEP_BYTES: u64 = 2;
/// Time limit for mapping a page.
const LIMIT: Duration = Duration::from_secs(2);
/// Major number of the memory devices, and the minor ones of `zero`, `full`, `random` and `urandom`.
const MEMORY_DEVICES: u32 = 1;
const ENDLESS_DEVICES: [u32; 4] = [5, 7, 8, 9];

/// Whether a thread with these registers has a count that may be short.
fn is_short(now: &user_regs_struct) -> bool {
    let call = Call::of(now);
    now.cs == CS_64 && now.rcx == now.rip && rule(call.number, call.arguments).is_some_and(|rule| rule.is_short(now.rax))
}

/// Number and arguments of the call in which a thread sleeps or was stopped. `None` while it runs.
#[must_use]
pub fn current_call(tid: i32) -> Option<(i64, [u64; 6])> {
    Call::read(tid).map(|call| (call.number, call.arguments))
}

/// How a stopped thread does the rest of its call, if the call turns out to be partly done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rest {
    rule: Rule,
    /// Address at which the thread goes on.
    entry: u64,
}

/// New registers for a thread. `rax` must get the number of the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Jump {
    /// The instruction pointer.
    pub ip: u64,
    /// Value of that register.
    pub rcx: u64,
    /// Value of that register.
    pub r11: u64,
}

impl Rest {
    /// Prepares a thread that another tracer has stopped; its process may get the code. `None` if a stop does not shorten its call.
    #[must_use]
    pub fn prepare(tid: i32) -> Option<Self> {
        Self::of(tid, Call::read(tid)?)
    }

    fn of(tid: i32, call: Call) -> Option<Self> {
        let rule = rule(call.number, call.arguments)?;
        let start = call.address.checked_sub(code::RETURNED)?;
        let entry = match rule.shape {
            // The code goes on with the stack frame that it has.
            Some(_) if place::is_at(tid, start) => start + code::RESUME,
            _ if !holds(tid, rule.condition) => return None,
            Some(_) => place::install(tid)? + code::BEGIN,
            None => call.address - STEP_BYTES,
        };
        Some(Self { rule, entry })
    }

    /// Where the thread goes on that has these registers. `None` if its call is complete, has failed, or has been set up to begin again.
    #[must_use]
    pub fn jump(&self, ip: u64, rcx: u64, rax: u64) -> Option<Jump> {
        // Only the `syscall` instruction makes the two equal. A call that begins again has its number in `rax`, which is no count.
        if rcx != ip || !self.rule.is_short(rax) {
            return None;
        }
        let is_resumed = self.entry + code::RETURNED == ip + code::RESUME;
        let shape = self.rule.shape.filter(|_| !is_resumed).unwrap_or(Shape::Buffer);
        Some(Jump { ip: self.entry, rcx, r11: (shape as u64) << 32 | rax })
    }
}

/// The registers with which a thread that the caller has stopped does the rest of its call; unchanged if there is none.
pub(crate) fn continued(tid: i32, now: user_regs_struct) -> user_regs_struct {
    match is_short(&now).then(|| Rest::of(tid, Call::of(&now))?.jump(now.rip, now.rcx, now.rax)).flatten() {
        Some(Jump { ip, rcx, r11 }) => user_regs_struct { rip: ip + STEP_BYTES, rcx, r11, rax: ERESTARTNOHAND, ..now },
        None => now,
    }
}

/// Makes sure that a process has room for the code before another tracer stops it. Only one program in nine needs a visit for that.
///
/// # Errors
/// From the visit.
pub fn make_room(pid: i32) -> Result<(), VisitError> {
    if place::has_room(pid) {
        if crate::code_writer::needs_tracer() {
            // It cannot be written while the other tracer holds the process.
            place::install(pid);
        }
        return Ok(());
    }
    visit(pid, Threads::One, LIMIT, |stopped| place::map_page(stopped.injector()).map_err(|failure| failed(pid, failure)))
}

/// The same at the end of a visit, if one of the stopped threads needs the code.
pub(crate) fn make_room_if_needed(injector: &mut Injector) -> Result<(), Failure> {
    let others = injector.others.iter().filter_map(|tid| sys::registers(*tid).ok());
    let is_needed = others.chain([injector.base]).any(|now| is_short(&now) || has_ended_wait(&now));
    if is_needed && !place::has_room(injector.pid) {
        injector.deadline = std::time::Instant::now() + LIMIT;
        place::map_page(injector)?;
    }
    Ok(())
}

fn holds(tid: i32, condition: Condition) -> bool {
    let kind = |file: &Statx| FileType::from_raw_mode(file.stx_mode.into());
    match condition {
        Condition::Always => true,
        Condition::Blocks(fd) => blocks(tid, fd),
        Condition::BlocksAndIsNoPipe(fd) => blocks(tid, fd) && file(tid, fd).is_some_and(|file| kind(&file) != FileType::Fifo),
        Condition::Stream { fd, header } => blocks(tid, fd) && is_stream(tid, fd) && header.is_none_or(|at| has_no_control(tid, at)),
        Condition::Endless(fd) => file(tid, fd).is_some_and(|file| {
            kind(&file) == FileType::CharacterDevice
                && file.stx_rdev_major == MEMORY_DEVICES
                && ENDLESS_DEVICES.contains(&file.stx_rdev_minor)
        }),
    }
}

fn blocks(tid: i32, fd: c_int) -> bool {
    fdinfo(tid, fd).ok().and_then(|info| open_flags(&info)).is_some_and(|flags| flags & libc::O_NONBLOCK == 0)
}

/// Asks no file server: it may be waiting for the caller.
fn file(tid: i32, fd: c_int) -> Option<Statx> {
    statx(CWD, format!("/proc/{tid}/fd/{fd}"), AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()
}

fn is_stream(tid: i32, fd: c_int) -> bool {
    let mut name = [0_u8; 32];
    let length = getxattr(format!("/proc/{tid}/fd/{fd}"), "system.sockprotoname", &mut name[..]).unwrap_or(0);
    matches!(&name[..length], b"TCP\0" | b"TCPv6\0" | b"MPTCP\0" | b"MPTCPv6\0" | b"UNIX-STREAM\0")
}

fn has_no_control(tid: i32, header: u64) -> bool {
    let mut pointer = [0xff; 8];
    let at = header.saturating_add(std::mem::offset_of!(libc::msghdr, msg_control) as u64);
    read_memory(tid, at, &mut pointer).is_ok() && pointer == [0; 8]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_begins_again_has_no_count() {
        let rest = Rest { rule: rule(libc::SYS_writev, [1, 0x7000, 2, 0, 0, 0]).unwrap(), entry: 0x9000 };
        assert_eq!(rest.jump(0x1002, 0x1002, 20), Some(Jump { ip: 0x9000, rcx: 0x1002, r11: (Shape::Vector as u64) << 32 | 20 }));
        assert_eq!(rest.jump(0x1000, 0x1002, libc::SYS_writev as u64), None);
        let inside = 0x9000 + code::RETURNED;
        let resumed = Rest { entry: 0x9000 + code::RESUME, ..rest };
        assert_eq!(resumed.jump(inside, inside, 20).map(|jump| jump.r11), Some(20));
    }
}
