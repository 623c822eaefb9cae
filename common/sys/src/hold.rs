//! Keeps a new process from computing and growing until its node is chosen and its move is done.
//!
//! The process is sent through a few instructions of ours (`code`), in which it sleeps. It has no tracer then, so it gets its signals and can be
//! dumped. It continues when it is released, or 250 ms after the last renewal: a holder that dies or hangs leaves no process asleep.

mod at_exec;
mod code;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use libc::user_regs_struct;

use self::code::{BYTES, CODE, LEASE, RELEASED, RESUME, SLICE_NS, STATE, UNSTARTED};
use crate::partial::{self, place};
use crate::procfs::{self, maps, text};
use crate::visit::{CS_64, Threads, VisitError, failed, interrupted_sequence, os, visit};
use crate::{sys, waits};

/// Size of its code.
pub(crate) const CODE_BYTES: usize = BYTES;
/// Interval at which [`Hold::renew`] should be called.
pub const RENEWAL: Duration = Duration::from_nanos(SLICE_NS / 4);
/// Time limit for the process to stop. It needs a CPU for that.
const STOP_LIMIT: Duration = Duration::from_secs(1);
const LOADER: &str = "/ld-linux-x86-64.so.2";

type State = [u8; 3];

/// A process that sleeps for as long as this is renewed.
#[derive(Debug)]
pub struct Hold {
    pid: i32,
    /// Refers to the address space, so it never reaches a later program or another process with this PID.
    memory: File,
    address: u64,
}

impl Hold {
    /// Holds a process that is computing. `None`: at present it waits in a system call, loads libraries, or is not on its own stack.
    ///
    /// # Errors
    /// The process has ended, was held before, or has threads, a tracer or a seccomp filter. It runs on unchanged.
    pub fn begin(pid: i32) -> Result<Option<Self>, VisitError> {
        let unsuitable = |why| Err(VisitError::Unsuitable { pid, why });
        if !is_plain(pid) {
            return unsuitable("has threads or a seccomp filter");
        }
        if Self::find(pid).is_some() {
            return unsuitable("was held before");
        }
        if room(pid, &text(pid, "maps").map_err(os(pid, "reading its mappings"))?).is_none() {
            visit(pid, Threads::One, STOP_LIMIT, |stopped| place::map_page(stopped.injector()).map_err(|failure| failed(pid, failure)))?;
        }
        let mut hold = None;
        let work = |now| {
            // This changes nothing in a process that can be held.
            waits::repeat(pid)?;
            Self::divert(pid, now).map(|begun| hold = begun)
        };
        crate::visit::with_stopped(pid, STOP_LIMIT, work)?;
        Ok(hold)
    }

    /// Only the last step affects the stopped process, so its tracer may be killed at any point.
    fn divert(pid: i32, now: user_regs_struct) -> io::Result<Option<Self>> {
        let mappings = text(pid, "maps")?;
        let is_unchanged = sys::registers(pid)?.rax == now.rax;
        let is_safe = is_unchanged && can_detour(&now, &mappings) && is_plain(pid) && interrupted_sequence(pid).is_none();
        let dispatches_calls = sys::syscall_dispatch(pid).ok().flatten().is_some();
        let Some(address) = room(pid, &mappings).filter(|_| is_safe && !dispatches_calls) else { return Ok(None) };
        Self::install(pid, address, now, false).map(Some)
    }

    fn install(pid: i32, address: u64, now: user_regs_struct, is_unstarted: bool) -> io::Result<Self> {
        let (hold, mut code) = (Self::at(pid, address)?, CODE);
        // execve(2) leaves the last word of the stack unused.
        let stack = maps(&text(pid, "maps")?).rfind(|entry| entry.name == "[stack]").and_then(|entry| entry.addresses());
        let (state_at, mut state) = (stack.ok_or(io::ErrorKind::NotFound)?.end - size_of::<u64>() as u64, State::default());
        code[RESUME..STATE].copy_from_slice(&now.rip.to_ne_bytes());
        code[STATE..].copy_from_slice(&state_at.to_ne_bytes());
        state[UNSTARTED] = is_unstarted.into();
        hold.memory.write_all_at(&state, state_at)?;
        hold.memory.write_all_at(&code, address)?;
        sys::set_registers(pid, user_regs_struct { rip: address, orig_rax: u64::MAX, ..now })?;
        Ok(hold)
    }

    fn at(pid: i32, address: u64) -> io::Result<Self> {
        Ok(Self { pid, address, memory: File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))? })
    }

    /// The hold of a process, if it has or had one.
    #[must_use]
    pub fn find(pid: i32) -> Option<Self> {
        let has_code = |address: &u64| {
            let mut found = [0; RESUME];
            sys::read_memory(pid, *address, &mut found).is_ok() && found == CODE[..RESUME]
        };
        Self::at(pid, place::before_code(pid, BYTES as u64).find(has_code)?).ok()
    }

    /// The address and the value of its state; `None` if the code is gone.
    fn state(&self) -> Option<(u64, State)> {
        let (mut code, mut state) = ([0; BYTES], State::default());
        self.memory.read_exact_at(&mut code, self.address).ok().filter(|()| code[..RESUME] == CODE[..RESUME])?;
        let address = u64::from_ne_bytes(code[STATE..].try_into().ok()?);
        self.memory.read_exact_at(&mut state, address).ok().map(|()| (address, state))
    }

    /// Changes a byte of the state. Returns false after the release.
    fn change(&self, byte: usize, new: impl FnOnce(u8) -> u8) -> bool {
        let unreleased = self.state().filter(|(_, state)| state[RELEASED] == 0);
        unreleased.is_some_and(|(address, state)| self.memory.write_all_at(&[new(state[byte])], address + byte as u64).is_ok())
    }

    /// Whether the process sleeps in this hold at present.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        let code = self.address..self.address + BYTES as u64;
        partial::current_call(self.pid).is_some_and(|(call, arguments)| call == libc::SYS_ppoll && code.contains(&arguments[2]))
    }

    /// Whether the hold has begun before the program's first instruction. It may have expired since.
    #[must_use]
    pub fn precedes_program(&self) -> bool {
        self.state().is_some_and(|(_, state)| state[UNSTARTED] != 0)
    }

    /// Whether nobody has released the hold. It may have expired.
    #[must_use]
    pub fn is_unreleased(&self) -> bool {
        self.state().is_some_and(|(_, state)| state[RELEASED] == 0)
    }

    /// Whether the process, which must be frozen, has not left the hold.
    #[must_use]
    pub fn is_in_effect(&self) -> bool {
        // The last word is the instruction pointer, also outside a system call.
        let position = |line: String| u64::from_str_radix(line.trim_end().rsplit_once(" 0x")?.1, 16).ok();
        let code = self.address..self.address + RESUME as u64;
        text(self.pid, "syscall").ok().and_then(position).is_some_and(|position| code.contains(&position))
    }

    /// Prolongs the sleep. It has no effect on a process that has continued.
    pub fn renew(&self) {
        // After an error the hold expires.
        self.change(LEASE, |lease| lease.wrapping_add(1));
    }

    /// Lets a stopped process continue as soon as it runs again, and its copy, too. Returns false if it was not held.
    pub fn release_stopped(&self) -> bool {
        self.change(RELEASED, |_| 1)
    }

    /// Lets the process continue now. Blocks until it has been woken.
    pub fn release(self) {
        if self.release_stopped() && self.is_asleep() {
            // After an error the process sleeps to the end of its slice.
            let _ = waits::repeat_waits(self.pid, STOP_LIMIT);
        }
    }
}

/// Whether the process has one thread and no seccomp filter.
fn is_plain(pid: i32) -> bool {
    text(pid, "status")
        .is_ok_and(|status| procfs::number(&status, "Threads") == Some(1) && procfs::number(&status, "Seccomp").unwrap_or(0) == 0)
}

/// Address for the code. The padding of a static program is left to the patch of its signal return.
fn room(pid: i32, mappings: &str) -> Option<u64> {
    place::room_before_code(pid, BYTES as u64, maps(mappings).any(|entry| entry.name.ends_with(LOADER)))
}

/// Whether a thread that was stopped with these registers can run other code first.
fn can_detour(now: &user_regs_struct, mappings: &str) -> bool {
    /// The kernel's codes for calls that it restarts.
    const RESTARTS: std::ops::RangeInclusive<i64> = -516..=-512;
    let name_at =
        |address| maps(mappings).find(|entry| entry.addresses().is_some_and(|range| range.contains(&address))).map(|entry| entry.name);
    let result = now.rax.cast_signed();
    let is_interrupted = now.orig_rax.cast_signed() >= 0 && (RESTARTS.contains(&result) || result == -i64::from(libc::EINTR));
    // Libraries load faster at home.
    let is_in_program = name_at(now.rip).is_some_and(|name| !name.ends_with(LOADER));
    now.cs == CS_64 && !is_interrupted && is_in_program && name_at(now.rsp) == Some("[stack]")
}
