//! A short visit to a running process: some of its threads are stopped, it runs a few system calls for us, and goes on.
//!
//! # What the process notices
//!
//! The time (some 100 us). Calls in which it waits go on: registers are put back as they were at the stop, and the kernel decides about the
//! restart only when the thread leaves it. Those that it would not restart (`epoll_wait`, `semop`, `sigtimedwait`, see signal(7)) are made again
//! by [`crate::waits`], with the rest of their timeouts. Those that are partly done are completed by [`crate::partial`].
//! Signals are held back meanwhile and delivered afterwards. A restartable sequence (rseq) that was interrupted is aborted as
//! by any preemption. A group-stopped process is stopped again afterwards.
//!
//! The threads of a guest are [borrowed](crate::guest_tracer) from its tracer, which continues their calls exactly.
//!
//! # Failing safely
//!
//! The tracer is a thread of its own that ends with the visit. So a thread that cannot be stopped (it waits in the kernel
//! without reacting to signals) is let go by the kernel itself, and nobody else's `wait()` is confused.
//!
//! If the tracer is killed, the thread restores itself from a signal frame (`signal_frame`). It crashes if it could not get one.

use std::io;
use std::time::{Duration, Instant};

use crate::guest_tracer::{Connection, Loan, Scope};
use crate::signal_frame::SignalFrame;
use crate::sys::{self, End, Stop, SyscallDispatch};
use crate::tracee::{self, Failure, Injector, ignore_gone};
use crate::{partial, procfs, waits};

/// `user_regs_struct::cs` of 64-bit user code.
pub const CS_64: u64 = 0x33;
/// Offset of `rseq_cs` in `struct rseq`.
const RSEQ_CS: u64 = 8;
/// Rounds of looking for new threads.
const MAX_SWEEPS: usize = 100;

/// Name of a thread that traces others only briefly. A visit, a move and a save wait for it.
pub const BRIEF_TRACER: &str = "mosix-tracer";

/// Whether this thread is a [`BRIEF_TRACER`], or has exited.
#[must_use]
pub fn is_brief_tracer(tracer: i32) -> bool {
    let is_ours = |status: &str| procfs::field(status, "Name") == Some(BRIEF_TRACER) && procfs::number(status, "Uid") == Some(0);
    procfs::text(tracer, "status").ok().is_none_or(|status| is_ours(&status))
}

/// Waits until no [`BRIEF_TRACER`] traces this thread, for at most a second. Returns its tracer, or 0.
///
/// # Errors
/// The thread has ended.
pub fn lasting_tracer(tid: i32) -> io::Result<i32> {
    let deadline = Instant::now() + Duration::from_secs(1);
    loop {
        let tracer = procfs::status(tid)?.tracer;
        if tracer == 0 || !is_brief_tracer(tracer) || Instant::now() >= deadline {
            return Ok(tracer);
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Which threads stand still during a visit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Threads {
    /// Only the one that runs the calls.
    One,
    /// All of them.
    All,
}

/// A visit failed.
///
/// Effect on state: the process runs on as before, unless it [died](VisitError::Died) or a call of the visit had changed it.
// `r#source` keeps a cause that the message contains out of the error chain.
#[derive(Debug, thiserror::Error)]
pub enum VisitError {
    /// It died, or had done so before.
    #[error("process {pid} was {end}")]
    Died {
        /// The process.
        pid: i32,
        /// How.
        end: End,
    },
    /// It did not stop, or not get through a call.
    #[error("process {pid} timed out while {doing}; it may be frozen, or in uninterruptible sleep")]
    Timeout {
        /// The process.
        pid: i32,
        /// What was to be done.
        doing: &'static str,
    },
    /// It cannot be made to run 64-bit system calls.
    #[error("process {pid} {why}")]
    Unsuitable {
        /// The process.
        pid: i32,
        /// Why.
        why: &'static str,
    },
    /// The kernel refused something.
    #[error("process {pid}: {doing}: {source}")]
    Os {
        /// The process.
        pid: i32,
        /// What was to be done.
        doing: &'static str,
        /// What the kernel said.
        r#source: io::Error,
    },
}

/// A process during a visit.
#[derive(Debug)]
pub struct Stopped {
    pid: i32,
    /// All threads seized, the one that runs the calls first.
    threads: Vec<i32>,
    injector: Injector,
    mask: u64,
    /// The rest of the timeout of the wait that the stop has ended.
    time_left: Option<Duration>,
    /// Address and value of `rseq_cs`, if a restartable sequence was interrupted.
    rseq: Option<(u64, u64)>,
    /// It dispatches its system calls, but not ours.
    dispatch: Option<SyscallDispatch>,
    frame: Option<SignalFrame>,
}

impl Stopped {
    /// Size of the memory of [`Self::with_scratch`].
    pub const SCRATCH_BYTES: u64 = 4096;

    /// Maps memory in the process for arguments and results, and unmaps it after `work`, which gets its address.
    ///
    /// # Errors
    /// As [`Self::call`]. The inner result is that of `work`, or of mapping and unmapping.
    pub fn with_scratch<T>(
        &mut self,
        work: impl FnOnce(&mut Self, u64) -> Result<io::Result<T>, VisitError>,
    ) -> Result<io::Result<T>, VisitError> {
        let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_POPULATE) as u64;
        let scratch = match self.call(libc::SYS_mmap, &[0, Self::SCRATCH_BYTES, protection, flags, u64::MAX, 0])? {
            Ok(scratch) => scratch,
            Err(error) => return Ok(Err(error)),
        };
        let result = work(self, scratch);
        if let Err(error) = self.call(libc::SYS_munmap, &[scratch, Self::SCRATCH_BYTES])? {
            return Ok(Err(io::Error::other(format!("memory of thread {} was not released: {error}", self.pid))));
        }
        result
    }

    /// Allows the calls that follow `limit` from now, however long stopping has taken: for a change that must not be left half done.
    pub fn extend(&mut self, limit: Duration) {
        self.injector.deadline = Instant::now() + limit;
    }

    /// Whether its thread handles system calls itself (`PR_SET_SYSCALL_USER_DISPATCH`, as Wine does).
    #[must_use]
    pub fn dispatches_calls(&self) -> bool {
        self.dispatch.is_some()
    }

    pub(crate) fn injector(&mut self) -> &mut Injector {
        &mut self.injector
    }

    /// Makes the process run one system call. The inner result is the call's own.
    ///
    /// # Errors
    /// It died, or did not get through the call in time.
    pub fn call(&mut self, number: libc::c_long, args: &[u64]) -> Result<io::Result<u64>, VisitError> {
        self.injector.call(number, args).map_err(|failure| failed(self.pid, failure))
    }

    /// The same with the `syscall` instruction at `address`. A child that the call creates continues behind it.
    ///
    /// # Errors
    /// As [`Self::call`].
    pub fn call_at(&mut self, address: u64, number: libc::c_long, args: &[u64]) -> Result<io::Result<u64>, VisitError> {
        let usual = std::mem::replace(&mut self.injector.at, address);
        let exit = self.injector.exit.take();
        let result = self.call(number, args);
        (self.injector.at, self.injector.exit) = (usual, exit);
        if exit.is_some() && result.is_ok() {
            sys::set_registers(self.injector.pid, self.injector.idle_registers())
                .or_else(ignore_gone)
                .map_err(os(self.pid, "setting registers"))?;
        }
        result
    }
}

/// Stops `pid`, lets `work` make it run system calls, and lets it go on. Everything must be done within `limit`, but for the end of a call that has begun: it is waited for.
///
/// # Errors
/// [`VisitError`]; that of `work` is passed on after the process has been put back.
pub fn visit<T: Send>(
    pid: i32,
    threads: Threads,
    limit: Duration,
    work: impl FnOnce(&mut Stopped) -> Result<T, VisitError> + Send,
) -> Result<T, VisitError> {
    visit_blocked(pid, threads, limit, || (), work)
}

/// As [`visit`], for a process that cannot stop before the caller has answered one of its calls. `unblock` runs when the threads have been
/// interrupted, so they execute no instruction after that call. After an earlier error it does not run.
///
/// # Errors
/// As [`visit`].
pub fn visit_blocked<T: Send>(
    pid: i32,
    threads: Threads,
    limit: Duration,
    unblock: impl FnOnce() + Send,
    work: impl FnOnce(&mut Stopped) -> Result<T, VisitError> + Send,
) -> Result<T, VisitError> {
    let mut unblock = Some(unblock);
    let mut unblock = move || unblock.take().map_or((), |unblock| unblock());
    let _loan = borrow(pid, threads, limit, &mut unblock)?;
    as_tracer(pid, || {
        let mut stopped = arrive(pid, threads, limit, unblock)?;
        let result = work(&mut stopped);
        let left = leave_after(stopped, || ());
        result.and_then(|value| left.map(|()| value))
    })
}

/// Has the tracer of a guest park the threads. `None`: the process is no guest, and `unblock` has not run.
fn borrow(pid: i32, threads: Threads, limit: Duration, unblock: impl FnOnce()) -> Result<Option<Loan>, VisitError> {
    let Some((connection, tid)) = first_alive(pid).ok().and_then(Connection::to_tracer_of) else { return Ok(None) };
    let scope = if threads == Threads::One { Scope::Thread(tid) } else { Scope::Process(tid) };
    let parked = Loan::begin(connection, scope).and_then(|loan| {
        unblock();
        loan.wait(limit).map(|()| Some(loan))
    });
    parked.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => VisitError::Timeout { pid, doing: "stopping its threads" },
        _ => os(pid, "borrowing it from its tracer")(error),
    })
}

/// Stops one thread, and gives its registers to `work`.
pub(crate) fn with_stopped(
    tid: i32,
    limit: Duration,
    work: impl FnOnce(libc::user_regs_struct) -> io::Result<()> + Send,
) -> Result<(), VisitError> {
    waits::watch(|| vec![tid]);
    let deadline = Instant::now() + limit;
    as_tracer(tid, || {
        sys::seize(tid, 0).map_err(os(tid, "PTRACE_SEIZE"))?;
        sys::interrupt(tid).or_else(ignore_gone).map_err(os(tid, "PTRACE_INTERRUPT"))?;
        let signal = match tracee::wait_stop(tid, deadline, &mut Vec::new(), "stopping it").map_err(|failure| failed(tid, failure))? {
            Stop::Ended(end) => return Err(VisitError::Died { pid: tid, end }),
            // The kernel queues it again if it is blocked by then.
            Stop::Signal(signal) => signal,
            _ => 0,
        };
        let done = sys::registers(tid).and_then(work).map_err(os(tid, "changing its system call"));
        sys::detach(tid, signal).or_else(ignore_gone).map_err(os(tid, "PTRACE_DETACH")).and(done)
    })
}

/// After a failed stop: the threads that did stop must not notice it either. The others refuse the request.
fn repeat_in_stopped(pid: i32) {
    procfs::threads(pid).unwrap_or_default().into_iter().for_each(|tid| drop(waits::repeat(tid)));
}

/// Runs this on a thread of its own: it ends with this, and the kernel lets go of everything that it still traces.
pub(crate) fn as_tracer<T: Send>(pid: i32, run: impl FnOnce() -> Result<T, VisitError> + Send) -> Result<T, VisitError> {
    std::thread::scope(|scope| {
        let tracer =
            std::thread::Builder::new().name(BRIEF_TRACER.into()).spawn_scoped(scope, run).map_err(os(pid, "starting a thread"))?;
        tracer.join().unwrap_or(Err(VisitError::Unsuitable { pid, why: "could not be visited: the visitor panicked" }))
    })
}

fn stop(pid: i32, at: u64, which: Threads, deadline: Instant, unblock: impl FnOnce()) -> Result<Stopped, VisitError> {
    let seccomp = procfs::status(pid).map_err(os(pid, "reading /proc/PID/status"))?.seccomp;
    let first = seize_first(pid, seccomp)?;
    let mut threads = vec![first];
    // A thread that is seized within clone(2) completes it before it stops, so only a sweep that starts with all stopped is final.
    let (mut stopped, mut unblock) = (0, Some(unblock));
    loop {
        if which == Threads::All {
            seize_others(pid, &mut threads)?;
        }
        if let Some(unblock) = unblock.take() {
            unblock();
        }
        if stopped == threads.len() {
            break;
        }
        for tid in threads.split_off(stopped) {
            match tracee::wait_stop(tid, deadline, &mut Vec::new(), "stopping its threads").map_err(|f| failed(pid, f))? {
                Stop::Ended(end) if tid == first => return Err(VisitError::Died { pid, end }),
                Stop::Ended(_) => {}
                _ => threads.push(tid),
            }
        }
        stopped = threads.len();
    }
    take_over(pid, first, at, threads, seccomp, deadline)
}

/// Visits a process with one thread and no seccomp filter, which the calling thread has stopped. `before_detach` runs when its state is restored.
pub(crate) fn visit_tracee(
    pid: i32,
    deadline: Instant,
    work: impl FnOnce(&mut Stopped) -> Result<(), VisitError>,
    before_detach: impl FnOnce(),
) -> Result<(), VisitError> {
    let mut stopped = take_over(pid, pid, find_syscall(pid)?, vec![pid], false, deadline)?;
    work(&mut stopped).and(leave_after(stopped, before_detach))
}

fn take_over(pid: i32, first: i32, at: u64, threads: Vec<i32>, has_filter: bool, deadline: Instant) -> Result<Stopped, VisitError> {
    // The process may have called execve(2) since the search.
    let mut code = [0; 2];
    let at = if sys::read_memory(first, at, &mut code).is_ok() && code == tracee::SYSCALL { at } else { find_syscall(pid)? };
    let mut injector =
        Injector::new(first, at, threads.iter().copied().filter(|tid| *tid != first).collect(), deadline).map_err(|f| failed(pid, f))?;
    injector.delivers_stop = true;
    if injector.base.cs != CS_64 {
        return Err(VisitError::Unsuitable { pid, why: "runs 32-bit code" });
    }
    let (rseq, time_left) = (interrupted_sequence(first), waits::time_left(first, &injector.base));
    let mask = sys::blocked(first).map_err(os(pid, "reading the signal mask"))?;
    // This can fail below the floor, where `mosixctl doctor` still visits its own test processes.
    let dispatch = sys::syscall_dispatch(first).ok().flatten();
    // A frame restores neither `rseq` nor `dispatch`, and a running thread could use its place. Guests have a filter, and the server of their code
    // may be waiting for this visit.
    let is_alone = || procfs::threads(pid).is_ok_and(|all| all.len() == threads.len());
    let is_suitable = !has_filter && rseq.is_none() && dispatch.is_none() && is_alone();
    let frame = is_suitable.then(|| SignalFrame::push(first, injector.base, mask)).flatten();
    if let Some(frame) = &frame {
        injector.exit = Some(frame.exit);
        sys::set_registers(first, injector.idle_registers()).map_err(os(pid, "setting registers"))?;
    }
    sys::set_blocked(first, u64::MAX).map_err(os(pid, "blocking signals"))?;
    if dispatch.is_some() {
        sys::set_syscall_dispatch(first, SyscallDispatch::default()).map_err(os(pid, "suspending its dispatch of system calls"))?;
    }
    Ok(Stopped { pid, threads, injector, mask, time_left, rseq, dispatch, frame })
}

/// `PTRACE_SEIZE`. Waits for a [`BRIEF_TRACER`].
pub(crate) fn seize(tid: i32, options: i32) -> io::Result<()> {
    const LIMIT: Duration = Duration::from_secs(5);
    const PAUSE: Duration = Duration::from_micros(20);
    /// Refusals after which no tracer was found: it may just have detached.
    const MAX_UNEXPLAINED: u32 = 20;
    let (begun, mut unexplained) = (Instant::now(), 0);
    loop {
        let Err(error) = sys::seize(tid, options) else { return Ok(()) };
        let status = procfs::status(tid).ok().filter(|status| !matches!(status.state, 'Z' | 'X') && begun.elapsed() < LIMIT);
        match status.map(|status| status.tracer) {
            Some(0) if unexplained < MAX_UNEXPLAINED => unexplained += 1,
            Some(tracer @ 1..) if is_brief_tracer(tracer) => std::thread::sleep(PAUSE.max(begun.elapsed() / 8)),
            _ => return Err(error),
        }
    }
}

/// The thread `pid`, or if that has exited any other of its process.
fn first_alive(pid: i32) -> Result<i32, VisitError> {
    let alive = |tid: &i32| procfs::status(*tid).is_ok_and(|status| !matches!(status.state, 'Z' | 'X'));
    if alive(&pid) {
        return Ok(pid);
    }
    let all = procfs::threads(pid).map_err(os(pid, "reading /proc/PID/task"))?;
    all.into_iter().find(alive).ok_or(VisitError::Unsuitable { pid, why: "has ended" })
}

fn seize_first(pid: i32, seccomp: bool) -> Result<i32, VisitError> {
    let (tid, options) = (first_alive(pid)?, libc::PTRACE_O_TRACESYSGOOD | if seccomp { sys::SUSPEND_SECCOMP } else { 0 });
    seize(tid, options).map_err(os(pid, "PTRACE_SEIZE"))?;
    sys::interrupt(tid).or_else(ignore_gone).map_err(os(pid, "PTRACE_INTERRUPT"))?;
    Ok(tid)
}

/// Seizes every other thread; until no new one is found, since one may have been about to be born.
pub(crate) fn seize_others(pid: i32, threads: &mut Vec<i32>) -> Result<(), VisitError> {
    for _ in 0..MAX_SWEEPS {
        let found = procfs::threads(pid).map_err(os(pid, "reading /proc/PID/task"))?;
        let new: Vec<i32> = found.into_iter().filter(|tid| !threads.contains(tid)).collect();
        let mut seized = false;
        for tid in new {
            if seize(tid, 0).is_ok() {
                sys::interrupt(tid).or_else(ignore_gone).map_err(os(pid, "PTRACE_INTERRUPT"))?;
                threads.push(tid);
                seized = true;
            } else if procfs::status(tid).is_ok_and(|status| !matches!(status.state, 'Z' | 'X')) {
                return Err(VisitError::Unsuitable { pid, why: "has a thread that cannot be traced" });
            }
        }
        if !seized {
            return Ok(());
        }
    }
    Err(VisitError::Unsuitable { pid, why: "keeps creating threads" })
}

/// The kernel forgets an interrupted sequence when it sees the thread at our instruction: it must be named again afterwards.
pub(crate) fn interrupted_sequence(tid: i32) -> Option<(u64, u64)> {
    let place = sys::rseq_area(tid).ok()??.address + RSEQ_CS;
    let mut value = [0u8; 8];
    let whole = sys::read_memory(tid, place, &mut value).ok()? == value.len();
    let value = u64::from_le_bytes(value);
    (whole && value != 0).then_some((place, value))
}

/// Keeps all threads of `pid` stopped while `meanwhile` runs. If this process is killed in that time, the other one continues unharmed.
pub(crate) fn pause(pid: i32, limit: Duration, meanwhile: impl FnOnce() + Send) -> Result<(), VisitError> {
    let _loan = borrow(pid, Threads::All, limit, || ())?;
    as_tracer(pid, || leave_after(arrive(pid, Threads::All, limit, || ())?, meanwhile))
}

fn arrive(pid: i32, threads: Threads, limit: Duration, unblock: impl FnOnce()) -> Result<Stopped, VisitError> {
    // found before the stop: reading memory needs none
    let at = find_syscall(pid)?;
    waits::watch(
        || if threads == Threads::One { first_alive(pid).into_iter().collect() } else { procfs::threads(pid).unwrap_or_default() },
    );
    stop(pid, at, threads, Instant::now() + limit, unblock).inspect_err(|_| repeat_in_stopped(pid))
}

fn find_syscall(pid: i32) -> Result<u64, VisitError> {
    let at = tracee::find_syscall(pid).map_err(os(pid, "reading its memory"))?;
    at.ok_or(VisitError::Unsuitable { pid, why: "has no syscall instruction that could be used" })
}

/// Puts everything back, runs `meanwhile`, and lets go.
fn leave_after(mut stopped: Stopped, meanwhile: impl FnOnce()) -> Result<(), VisitError> {
    let (pid, first) = (stopped.pid, stopped.injector.pid);
    stopped.injector.come_to_rest().map_err(|failure| failed(pid, failure))?;
    if partial::make_room_if_needed(&mut stopped.injector).is_err() {
        stopped.injector.come_to_rest().map_err(|failure| failed(pid, failure))?;
    }
    let put_back = || -> io::Result<()> {
        if let Some((place, value)) = stopped.rseq {
            sys::write_memory(first, place, &value.to_le_bytes())?;
        }
        if let Some(dispatch) = stopped.dispatch {
            sys::set_syscall_dispatch(first, dispatch)?;
        }
        sys::set_blocked(first, stopped.mask)?;
        sys::set_registers(first, waits::continued(first, stopped.injector.base, None))
    };
    let mut done = put_back();
    if let Some(frame) = stopped.frame.take().filter(|_| done.is_ok()) {
        frame.pop();
    }
    // This writes to the place of the frame.
    if done.is_ok() && stopped.time_left.is_some() {
        done = sys::set_registers(first, waits::continued(first, stopped.injector.base, stopped.time_left));
    }
    let done = done.or_else(ignore_gone).map_err(os(pid, "restoring its state"));
    for info in stopped.injector.kept.drain(..) {
        // the kernel holds it until the thread runs again; if that is gone, so is the need
        let _ = sys::kill(pid, info.signo);
    }
    for tid in stopped.threads.iter().filter(|tid| **tid != first) {
        waits::repeat(*tid).or_else(ignore_gone).map_err(os(pid, "restarting its blocking system call"))?;
    }
    meanwhile();
    for tid in stopped.threads {
        sys::detach(tid, 0).or_else(ignore_gone).map_err(os(pid, "PTRACE_DETACH"))?;
    }
    done
}

pub(crate) fn os(pid: i32, doing: &'static str) -> impl FnOnce(io::Error) -> VisitError {
    move |source| VisitError::Os { pid, doing, source }
}

pub(crate) fn failed(pid: i32, failure: Failure) -> VisitError {
    match failure {
        Failure::Died(end) => VisitError::Died { pid, end },
        Failure::Timeout(doing) => VisitError::Timeout { pid, doing },
        Failure::Os(doing, source) => VisitError::Os { pid, doing, source },
    }
}
