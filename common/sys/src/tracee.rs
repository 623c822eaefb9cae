//! Making one stopped tracee run system calls for us, and nothing else.
//!
//! A call is made by pointing the registers at a `syscall` instruction and resuming with PTRACE_SYSCALL:
//! the tracee stops at the call's entry and again at its exit, so it never gets to the instruction behind
//! it. All signals are blocked meanwhile; what comes in spite of that (SIGSTOP) is kept for later, or delivered.

use std::io;
use std::time::{Duration, Instant};

use libc::user_regs_struct;

use crate::signal_frame::Exit;
use crate::sys::{self, End, SigInfo, Stop};

/// The `syscall` instruction.
pub const SYSCALL: [u8; 2] = [0x0f, 0x05];

/// The mask of a thread that blocks all signals: the kernel keeps SIGKILL and SIGSTOP out of it.
pub const ALL_BLOCKED: u64 = !(1 << (libc::SIGKILL - 1) | 1 << (libc::SIGSTOP - 1));

/// Polls this many times without sleeping: most answers come within some microseconds.
const EAGER_POLLS: u32 = 200;
const POLL_PAUSE: Duration = Duration::from_micros(100);

/// Most signals kept while a tracee is worked on: far more than arrive in the milliseconds that this takes.
const MAX_KEPT: usize = 4096;

/// What can go wrong with any step.
#[derive(Debug)]
pub enum Failure {
    /// It died meanwhile.
    Died(End),
    /// It did not get on in the time allowed while this was being done.
    Timeout(&'static str),
    /// The kernel refused this.
    Os(&'static str, io::Error),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Died(end) => write!(f, "the process has ended ({end})"),
            Self::Timeout(doing) => write!(f, "timed out {doing}"),
            Self::Os(doing, error) => write!(f, "{doing}: {error}"),
        }
    }
}

impl std::error::Error for Failure {}

/// Turns a refused ptrace call into a failure that names it.
pub fn os(doing: &'static str) -> impl FnOnce(io::Error) -> Failure {
    move |source| Failure::Os(doing, source)
}

/// Waits until `pid` reports something. Threads in `dying` are reaped on the way: the end of their process shows only after theirs.
///
/// It polls, because waitpid has no time limit; that is for the short while of an order, never when idle.
///
/// # Errors
/// [`Failure::Timeout`] after the deadline, [`Failure::Os`] from waitpid.
pub fn wait_stop(pid: i32, deadline: Instant, dying: &mut Vec<i32>, doing: &'static str) -> Result<Stop, Failure> {
    let mut polls = 0;
    loop {
        if let Some((_, stop)) = sys::wait(pid, false).map_err(os("waitpid"))? {
            return Ok(stop);
        }
        if Instant::now() > deadline {
            return Err(Failure::Timeout(doing));
        }
        polls += 1;
        if polls < EAGER_POLLS {
            std::thread::yield_now();
        } else {
            dying.retain(|tid| sys::peek(*tid).is_ok_and(|found| !matches!(found, Some((_, true))) || sys::wait(*tid, false).is_err()));
            std::thread::sleep(POLL_PAUSE);
        }
    }
}

/// A stopped leader through which system calls are made.
#[derive(Debug)]
pub struct Injector {
    /// The leader.
    pub pid: i32,
    /// Address of a `syscall` instruction in the tracee.
    pub at: u64,
    /// Registers that each call starts from.
    pub base: user_regs_struct,
    /// Time limit of all waiting.
    pub deadline: Instant,
    /// The other threads, all in their ptrace stop: reaped when they die, since the leader's end shows only after theirs.
    pub others: Vec<i32>,
    /// Signals that arrived meanwhile and were not delivered.
    pub kept: Vec<SigInfo>,
    /// SIGSTOP is delivered instead: sending it again would cancel a later SIGCONT. The tracee still runs our calls, and stops when it is detached.
    pub(crate) delivers_stop: bool,
    /// A call ran out of time: it may still run, with our registers.
    is_late: bool,
    /// The way out for the tracee if this process is killed. Calls are then made there instead of [`Self::at`].
    pub(crate) exit: Option<Exit>,
}

impl Injector {
    /// An injector that starts from the present registers of the stopped `pid`.
    ///
    /// # Errors
    /// [`Failure::Os`] if they cannot be read.
    pub fn new(pid: i32, at: u64, others: Vec<i32>, deadline: Instant) -> Result<Injector, Failure> {
        let base = sys::registers(pid).map_err(os("reading registers"))?;
        Ok(Injector { pid, at, base, deadline, others, kept: Vec::new(), delivers_stop: false, is_late: false, exit: None })
    }

    /// Makes one call. The inner result is the call's own.
    ///
    /// # Errors
    /// The tracee died, or did not get through the call by the deadline.
    pub fn call(&mut self, number: libc::c_long, args: &[u64]) -> Result<io::Result<u64>, Failure> {
        self.enter(number, args)?;
        self.next_stop()?;
        self.result()
    }

    /// Runs code in the tracee from these registers until it executes `int3`, and returns the registers there. The kernel then unblocks SIGTRAP, and
    /// resets its action.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn run_to_breakpoint(&mut self, start: user_regs_struct) -> Result<user_regs_struct, Failure> {
        sys::set_registers(self.pid, user_regs_struct { orig_rax: u64::MAX, ..start }).map_err(os("setting registers"))?;
        let mut delivered = 0;
        loop {
            sys::resume(self.pid, std::mem::take(&mut delivered)).or_else(ignore_gone).map_err(os("resuming"))?;
            let stop = wait_stop(self.pid, self.deadline, &mut self.others, "running injected code");
            self.is_late |= matches!(stop, Err(Failure::Timeout(_)));
            match stop? {
                Stop::Ended(end) => return Err(Failure::Died(end)),
                Stop::Signal(libc::SIGTRAP) if sys::signal_info(self.pid).is_ok_and(|info| info.code == libc::SI_KERNEL) => {
                    return sys::registers(self.pid).map_err(os("reading registers"));
                }
                Stop::Signal(_) if Instant::now() > self.deadline => return Err(Failure::Timeout("running injected code")),
                Stop::Signal(_) => delivered = self.take_signal()?,
                _ => {}
            }
        }
    }

    /// The registers of the tracee between two calls.
    pub(crate) fn idle_registers(&self) -> user_regs_struct {
        let Exit { rip, rsp } = self.exit.unwrap_or(Exit { rip: self.at, rsp: self.base.rsp });
        // No call to restart: the kernel would step back over two bytes.
        user_regs_struct { rip, rsp, orig_rax: u64::MAX, ..self.base }
    }

    /// Brings the tracee to the entry of a call.
    fn enter(&mut self, number: libc::c_long, args: &[u64]) -> Result<(), Failure> {
        let arg = |i: usize| args.get(i).copied().unwrap_or(0);
        let regs = user_regs_struct {
            rax: number as u64,
            rdi: arg(0),
            rsi: arg(1),
            rdx: arg(2),
            r10: arg(3),
            r8: arg(4),
            r9: arg(5),
            ..self.idle_registers()
        };
        sys::set_registers(self.pid, regs).map_err(os("setting registers"))?;
        self.next_stop()?;
        if self.exit.is_some() {
            // It has entered rt_sigreturn(2).
            let substituted = user_regs_struct { orig_rax: number as u64, ..regs };
            sys::set_registers(self.pid, substituted).or_else(ignore_gone).map_err(os("setting registers"))?;
        }
        Ok(())
    }

    fn result(&self) -> Result<io::Result<u64>, Failure> {
        let value = sys::registers(self.pid).map_err(os("reading registers"))?.rax as i64;
        Ok(if (-4095..0).contains(&value) { Err(io::Error::from_raw_os_error(-value as i32)) } else { Ok(value as u64) })
    }

    /// Resumes to the next system call stop.
    fn next_stop(&mut self) -> Result<Stop, Failure> {
        self.resume(0)?;
        self.await_stop()
    }

    fn resume(&self, signal: i32) -> Result<(), Failure> {
        // ESRCH: it was killed, and wait will say so
        sys::deliver_and_resume_to_syscall(self.pid, signal).or_else(ignore_gone).map_err(os("resuming"))
    }

    fn await_stop(&mut self) -> Result<Stop, Failure> {
        loop {
            let stop = wait_stop(self.pid, self.deadline, &mut self.others, "making it run a system call");
            self.is_late |= matches!(stop, Err(Failure::Timeout(_)));
            match stop? {
                Stop::Ended(end) => return Err(Failure::Died(end)),
                // One that a fault causes comes again and again.
                Stop::Signal(_) if Instant::now() > self.deadline => return Err(Failure::Timeout("making it run a system call")),
                Stop::Signal(_) => self.take_signal().and_then(|delivered| self.resume(delivered))?,
                Stop::Event { event: libc::PTRACE_EVENT_STOP | libc::PTRACE_EVENT_EXIT | libc::PTRACE_EVENT_SECCOMP, .. } => {
                    self.resume(0)?
                }
                stop => return Ok(stop),
            }
        }
    }

    /// Waits until it is out of a call that ran out of time. Before that it would not take its own registers back, and go on with ours when it is let go.
    ///
    /// # Errors
    /// [`Failure::Died`], or from the kernel.
    pub fn come_to_rest(&mut self) -> Result<(), Failure> {
        if !std::mem::take(&mut self.is_late) {
            return Ok(());
        }
        let interrupt = |pid| sys::interrupt(pid).or_else(ignore_gone).map_err(os("PTRACE_INTERRUPT"));
        interrupt(self.pid)?;
        loop {
            let mut delivered = 0;
            match self.wait_patiently()? {
                Stop::Ended(end) => return Err(Failure::Died(end)),
                Stop::Event { event: libc::PTRACE_EVENT_STOP, .. } => return Ok(()),
                Stop::Signal(_) => delivered = self.take_signal()?,
                // It may have entered rt_sigreturn(2), which this skips.
                Stop::Syscall if self.exit.is_some() => {
                    sys::set_registers(self.pid, self.idle_registers()).or_else(ignore_gone).map_err(os("setting registers"))?;
                }
                _ => {}
            }
            // Any other stop makes the kernel forget the interrupt. Without a new one the tracee would run instructions.
            interrupt(self.pid)?;
            sys::resume(self.pid, delivered).or_else(ignore_gone).map_err(os("resuming"))?;
        }
    }

    /// However long it takes.
    fn wait_patiently(&mut self) -> Result<Stop, Failure> {
        const PAUSE: Duration = Duration::from_millis(5);
        loop {
            match wait_stop(self.pid, Instant::now(), &mut self.others, "") {
                Err(Failure::Timeout(_)) => std::thread::sleep(PAUSE),
                stop => return stop,
            }
        }
    }

    /// Keeps the signal at which the tracee has stopped. Returns the one to resume it with, or 0.
    fn take_signal(&mut self) -> Result<i32, Failure> {
        match sys::signal_info(self.pid) {
            Ok(info) if self.delivers_stop && info.signo == libc::SIGSTOP => return Ok(info.signo),
            Ok(info) if self.kept.len() < MAX_KEPT => self.kept.push(info),
            Ok(_) => {}
            Err(source) => ignore_gone(source).map_err(os("reading a signal"))?,
        }
        Ok(0)
    }
}

/// ESRCH of a ptrace call means that the tracee was killed while it was stopped: its end is reported by wait.
///
/// # Errors
/// Every other error is passed on.
pub fn ignore_gone(error: io::Error) -> io::Result<()> {
    if error.raw_os_error() == Some(libc::ESRCH) { Ok(()) } else { Err(error) }
}

/// Finds a `syscall` instruction in executable memory of a process.
///
/// # Errors
/// From reading `/proc/PID/maps`.
pub fn find_syscall(pid: i32) -> io::Result<Option<u64>> {
    const CHUNK_BYTES: usize = 64 * 1024;
    const MAX_BYTES: u64 = 64 * 1024 * 1024;
    let mut buffer = vec![0u8; CHUNK_BYTES];
    let mut budget = MAX_BYTES;
    for (mut from, to) in crate::procfs::executable_ranges(pid)? {
        while from < to && budget > 0 {
            let want = (to - from).min(CHUNK_BYTES as u64) as usize;
            budget = budget.saturating_sub(want as u64);
            let Ok(got) = sys::read_memory(pid, from, &mut buffer[..want]) else { break };
            if let Some(offset) = buffer[..got].windows(2).position(|pair| pair == SYSCALL) {
                return Ok(Some(from + offset as u64));
            }
            from += want as u64;
        }
    }
    Ok(None)
}
