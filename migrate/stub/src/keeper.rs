//! All stubs, as the watcher thread keeps them: what it does with each ptrace stop, and the orders.
//!
//! Everything here runs on the watcher thread, because the kernel takes ptrace calls only from the thread
//! that seized. Nothing is decided here: a signal is suppressed and reported, an order is carried out.
//!
//! An order that needs a signal *delivered* (stop by it, die by it) sends a *carrier*: a queued real-time
//! signal with a random value only we know. Unlike a standard signal it never merges with one of the same
//! number that somebody else sent, and at its delivery the tracer may replace it by any other signal.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::create::{self, Made, is_stop_signal};
use crate::error::{AdoptError, StubError};
use crate::killed::Killed;
use crate::memory::KeptMemory;
use crate::procfs;
use crate::strip::reset_action;
use crate::{stub_image, threads};
use mosix_sys::cgroup::Cgroup;
use mosix_sys::sys::{self, End, SigInfo, Stop};
use mosix_sys::time_slice;
use mosix_sys::tracee::{self, Failure, Injector};

/// Time in which one order for one stub must be done; it normally takes some 100 us.
pub(crate) const ORDER_LIMIT: Duration = Duration::from_secs(5);

/// Time in which a whole group must have become stubs; normally some ms for a process.
pub(crate) const ADOPT_LIMIT: Duration = Duration::from_secs(15);

/// A stop without effect is tried again: a SIGCONT may have undone it and be cancelled itself by another stop signal.
const STOP_ATTEMPTS: u32 = 100;

/// Maximum number of signals in one flush: a flood of them never ends.
const MAX_FLUSHED: u32 = 8;
/// Pause while a stub with a pending signal waits for a CPU.
const FLUSH_PAUSE: Duration = Duration::from_micros(50);

/// The highest real-time signal.
const CARRIER: i32 = 64;

/// What happened to a stub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StubEvent {
    /// Somebody sent it a signal. The stub did not act on it (but for SIGCONT, which continued it): the guest must get it.
    Signal {
        /// Number of the signal.
        signo: i32,
        /// `si_code`.
        code: i32,
        /// Sender in the stub's pid namespace; 0 if it was the kernel.
        sender_pid: i32,
        /// Real user id of the sender; 0 if it was the kernel.
        sender_uid: u32,
        /// What `sigqueue` sent along; meaningful if `code` is `SI_QUEUE` (-1).
        value: u64,
    },
    /// It ended without having been told to: SIGKILL, which nobody can intercept. The pid is no longer watched.
    Gone {
        /// How; its parent sees the same.
        status: End,
    },
}

/// Is called on the watcher thread: must be quick, and must not call the watcher.
pub(crate) type Handler = Box<dyn Fn(StubEvent) + Send>;

/// One process of a group that is to be adopted.
pub struct Member {
    /// Its pid.
    pub pid: i32,
    /// Signals that the image contains as pending: those of them that are also pending in the body are dropped
    /// once. A signal may be given several times (queued real-time signals).
    pub swallow: Vec<i32>,
    /// The image has it stopped by job control. If the body has been continued since, that is reported as a SIGCONT even if the kernel has dropped it, as it
    /// does when there is no handler and no tracer.
    pub was_stopped: bool,
    /// The image has an alarm set (`ITIMER_REAL`): if it goes off in the body, too, nobody is told.
    pub has_alarm: bool,
    /// The stub keeps the IDs of its process in use: its further threads are parked, and its exited children stay zombies until
    /// [`Watcher::reap`](crate::Watcher::reap). Otherwise it has one thread, and reaps its children at once.
    pub keeps_ids: bool,
    /// Called for each event, on the watcher's thread: must be quick (send to a channel) and must not call the [`Watcher`](crate::Watcher).
    pub on_event: Box<dyn Fn(StubEvent) + Send>,
}

pub(crate) struct Stub {
    on_event: Handler,
    /// The [parked](crate::threads) ones.
    pub(crate) threads: Vec<i32>,
    /// See [`Member::keeps_ids`].
    pub(crate) keeps_ids: bool,
    /// Signals still to be dropped once.
    swallow: Vec<i32>,
    /// Its body had an alarm that the guest has now. A stub sets none.
    has_alarm: bool,
    /// In a group stop, by this signal.
    pub(crate) stopped_by: Option<i32>,
    /// A SIGCONT continued it, but was not delivered yet: a stop signal may still cancel it.
    owes_cont: bool,
    /// It was told to end, so its exit is not delayed.
    is_ending: bool,
}

impl Stub {
    /// One that runs and owes nothing.
    pub(crate) fn new(on_event: Handler) -> Self {
        Self {
            on_event,
            threads: Vec::new(),
            keeps_ids: true,
            swallow: Vec::new(),
            has_alarm: false,
            stopped_by: None,
            owes_cont: false,
            is_ending: false,
        }
    }

    fn report(&self, pid: i32, event: StubEvent) {
        // A panic would end this thread, and the kernel would then kill every stub.
        if catch_unwind(AssertUnwindSafe(|| (self.on_event)(event))).is_err() {
            tracing::error!(pid, ?event, "the handler of a stub's events panicked");
        }
    }

    /// Handles a signal that is not ours: reports it, unless the image has it.
    pub(crate) fn foreign_signal(&mut self, pid: i32, info: &SigInfo) {
        if info.signo == libc::SIGCONT {
            self.stopped_by = None;
            self.owes_cont = false;
        } else if is_stop_signal(info.signo) && std::mem::take(&mut self.owes_cont) {
            // The kernel dropped the SIGCONT for this, but it did continue the stub: so the guest must continue, too.
            self.report(pid, event_of(&info.with_signal(libc::SIGCONT)));
        }
        if let Some(place) = self.swallow.iter().position(|signal| *signal == info.signo) {
            self.swallow.swap_remove(place);
            return;
        }
        if info.signo == libc::SIGCHLD && (libc::CLD_EXITED..=libc::CLD_CONTINUED).contains(&info.code) {
            return;
        }
        // A stub has no timers: what still comes is of its body's, and the guest has these.
        if info.code == libc::SI_TIMER || (self.has_alarm && (info.signo, info.code) == (libc::SIGALRM, libc::SI_KERNEL)) {
            return;
        }
        self.report(pid, event_of(info));
    }
}

fn event_of(info: &SigInfo) -> StubEvent {
    // sent by a process, and not the expiry of a timer, which has other things in the same place
    let sent = info.code <= 0 && info.code != libc::SI_TIMER;
    let (sender_pid, sender_uid, value) = if sent { (info.pid, info.uid, info.value) } else { (0, 0, 0) };
    StubEvent::Signal { signo: info.signo, code: info.code, sender_pid, sender_uid, value }
}

/// Everything the watcher thread has.
pub(crate) struct Keeper {
    pub(crate) stubs: HashMap<i32, Stub>,
    pub(crate) killed: Killed,
    mark: u64,
    pub(crate) ending: bool,
}

impl Keeper {
    pub(crate) fn new(mark: u64, killed: Killed) -> Keeper {
        Keeper { stubs: HashMap::new(), killed, mark, ending: false }
    }

    pub(crate) fn pids(&self) -> Vec<i32> {
        self.stubs.keys().copied().collect()
    }

    pub(crate) fn adopt(&mut self, members: Vec<Member>, freezer_dir: &Path, kept: &KeptMemory) -> Result<(), AdoptError> {
        let pids: Vec<i32> = members.iter().map(|member| member.pid).collect();
        let mut made = Vec::new();
        let deadline = Instant::now() + ADOPT_LIMIT;
        let known = |pid: i32| self.stubs.contains_key(&pid);
        pids.iter().copied().for_each(time_slice::shorten);
        let mut members: HashMap<i32, Member> = members.into_iter().map(|member| (member.pid, member)).collect();
        let keeps_ids = |pid: i32| members.get(&pid).is_some_and(|member| member.keeps_ids);
        let result = create::make_stubs(&pids, &Cgroup::new(freezer_dir), kept, (&known, &keeps_ids), deadline, &mut made);
        for new in made {
            if let Some(member) = members.remove(&new.pid) {
                self.add(member, new);
            }
        }
        members.into_keys().for_each(time_slice::restore);
        result
    }

    /// Lets a new stub run, or stay stopped if the body was and has not been continued since.
    fn add(&mut self, member: Member, made: Made) {
        let pid = made.pid;
        let is_pending = |signal: i32| made.pending >> (signal - 1) & 1 == 1;
        let mut swallow = member.swallow;
        swallow.retain(|signal| (1..=64).contains(signal) && is_pending(*signal));
        if member.was_stopped {
            // To stop a copy as it was drops its SIGCONT.
            swallow.retain(|signal| *signal != libc::SIGCONT);
            // Who dumps a stopped process stops it once more.
            swallow.extend((made.stopped_by.is_some() && is_pending(libc::SIGSTOP)).then_some(libc::SIGSTOP));
        }
        let mut stub = Stub {
            swallow,
            threads: made.threads,
            keeps_ids: member.keeps_ids,
            has_alarm: member.has_alarm,
            stopped_by: made.stopped_by,
            ..Stub::new(member.on_event)
        };
        if member.was_stopped && made.stopped_by.is_none() && !is_pending(libc::SIGCONT) {
            stub.report(pid, StubEvent::Signal { signo: libc::SIGCONT, code: libc::SI_USER, sender_pid: 0, sender_uid: 0, value: 0 });
        }
        made.kept.iter().for_each(|info| stub.foreign_signal(pid, info));
        self.stubs.insert(pid, stub);
        self.killed.trace_exit(pid);
        if made.stopped_by.is_none() {
            return go_on(pid, sys::resume(pid, 0));
        }
        if let Err(error) = self.stay_stopped(pid) {
            tracing::warn!(pid, %error, "the stub of a stopped process could not be stopped again");
        }
    }

    /// The kernel still knows whether a process is stopped that its tracer has let run: its next stop tells.
    pub(crate) fn stay_stopped(&mut self, pid: i32) -> Result<(), StubError> {
        let deadline = Instant::now() + ORDER_LIMIT;
        sys::interrupt(pid).or_else(tracee::ignore_gone).map_err(os(pid, "PTRACE_INTERRUPT"))?;
        loop {
            resume(pid, 0)?;
            if let Some(Stop::Event { event: libc::PTRACE_EVENT_STOP, signal }) = self.next(pid, deadline)? {
                self.stub(pid)?.group_stop(pid, signal);
                return Ok(());
            }
        }
    }

    /// Handles what waitpid reported when no order was under way.
    pub(crate) fn handle(&mut self, pid: i32, stop: Stop) {
        if !self.stubs.contains_key(&pid) && self.handle_thread(pid, stop) {
            return;
        }
        if let Stop::Event { event: libc::PTRACE_EVENT_EXIT, .. } = stop {
            if !self.delay_exit(pid) {
                go_on(pid, sys::resume(pid, 0));
            }
            return;
        }
        if let Stop::Ended(status) = stop {
            self.killed.release(pid);
            if let Some(stub) = self.stubs.remove(&pid) {
                stub.report(pid, StubEvent::Gone { status });
            }
            return;
        }
        match (self.stubs.get_mut(&pid), stop) {
            (Some(stub), Stop::Signal(_)) => {
                match sys::signal_info(pid) {
                    Ok(info) if info.value != self.mark => stub.foreign_signal(pid, &info),
                    _ => {} // ours, of an order that was given up; or killed
                }
                go_on(pid, sys::resume(pid, 0));
            }
            (Some(stub), Stop::Event { event: libc::PTRACE_EVENT_STOP, signal }) => {
                stub.group_stop(pid, signal);
            }
            // Otherwise it is a body whose adoption failed half-way and that could not be frozen again: it must not run.
            (None, _) => Self::dismiss_stray(pid),
            (Some(_), _) => go_on(pid, sys::resume(pid, 0)),
        }
    }

    /// Handles the signals that a stub has got so far.
    pub(crate) fn flush_signals(&mut self, pid: i32, deadline: Instant) {
        let mut stops = 0;
        while stops < MAX_FLUSHED && self.stubs.contains_key(&pid) && !self.killed.contains(pid) && Instant::now() < deadline {
            // In this order: the kernel takes a signal and stops the stub under one lock.
            let has_pending = mosix_sys::procfs::status(pid).is_ok_and(|status| status.pending != 0 && status.state != 'S');
            match sys::wait(pid, false) {
                Ok(Some((_, stop))) => {
                    stops += 1;
                    self.handle(pid, stop);
                }
                Ok(None) if has_pending && self.stubs[&pid].stopped_by.is_none() => std::thread::sleep(FLUSH_PAUSE),
                _ => return,
            }
        }
    }

    /// A tracee has stopped at its exit. Returns whether it stays there.
    fn delay_exit(&mut self, pid: i32) -> bool {
        let Some(stub) = self.stubs.get(&pid).filter(|stub| !stub.is_ending && self.killed.delay(pid)) else { return false };
        stub.report(pid, StubEvent::Signal { signo: libc::SIGKILL, code: libc::SI_USER, sender_pid: 0, sender_uid: 0, value: 0 });
        true
    }

    /// A stub that can take orders.
    pub(crate) fn stub(&mut self, pid: i32) -> Result<&mut Stub, StubError> {
        if self.killed.contains(pid) {
            return Err(killed(pid));
        }
        self.stubs.get_mut(&pid).ok_or(StubError::Unknown { pid })
    }

    /// Waits for the stub's next stop. Signals that are not ours are handled, and `None` returned: it then still is stopped.
    fn next(&mut self, pid: i32, deadline: Instant) -> Result<Option<Stop>, StubError> {
        let mut none = Vec::new();
        let threads = self.stubs.get_mut(&pid).map_or(&mut none, |stub| &mut stub.threads);
        let stop = tracee::wait_stop(pid, deadline, threads, "").map_err(|f| failed(pid, f))?;
        match stop {
            Stop::Ended(end) => {
                self.stubs.remove(&pid);
                Err(StubError::Gone { pid, end })
            }
            Stop::Signal(_) => match sys::signal_info(pid) {
                Ok(info) if info.value == self.mark => Ok(Some(stop)),
                Ok(info) => {
                    self.stub(pid)?.foreign_signal(pid, &info);
                    Ok(None)
                }
                Err(_) => Ok(None), // killed: the next wait says so
            },
            Stop::Event { event: libc::PTRACE_EVENT_EXIT, .. } if self.delay_exit(pid) => Err(killed(pid)),
            stop => Ok(Some(stop)),
        }
    }

    fn send_mark(&self, pid: i32, signal: i32) -> Result<(), StubError> {
        let sent = sys::queue_signal(pid, &SigInfo::queued(signal, self.mark));
        sent.or_else(tracee::ignore_gone).map_err(os(pid, "sending a signal"))
    }

    /// Sends the carrier and waits until it is about to be delivered.
    fn carry(&mut self, pid: i32, deadline: Instant) -> Result<(), StubError> {
        self.send_mark(pid, CARRIER)?;
        loop {
            match self.next(pid, deadline)? {
                Some(Stop::Signal(CARRIER)) => return Ok(()),
                // also a group stop is left here: the order is to end or to stop in another way
                _ => resume(pid, 0)?,
            }
        }
    }

    pub(crate) fn stop(&mut self, pid: i32, signal: i32) -> Result<(), StubError> {
        if !is_stop_signal(signal) {
            return Err(StubError::WrongSignal { signal, what: "stop" });
        }
        if self.stub(pid)?.stopped_by.is_some() {
            return Ok(()); // to the kernel, too, it is already stopped, and the parent hears nothing new
        }
        let deadline = Instant::now() + ORDER_LIMIT;
        for _ in 0..STOP_ATTEMPTS {
            if self.try_stop(pid, signal, deadline)? {
                return Ok(());
            }
            if signal != libc::SIGSTOP && procfs::in_orphaned_group(pid) {
                return Err(StubError::Orphaned { pid, signal });
            }
        }
        Err(StubError::Timeout { pid })
    }

    /// False if the stop had no effect, and no SIGCONT that is still to be reported explains that.
    fn try_stop(&mut self, pid: i32, signal: i32, deadline: Instant) -> Result<bool, StubError> {
        self.carry(pid, deadline)?;
        resume(pid, signal)?;
        // The signal is acted on before this: so the next such stop tells whether it had an effect.
        sys::interrupt(pid).or_else(tracee::ignore_gone).map_err(os(pid, "PTRACE_INTERRUPT"))?;
        loop {
            match self.next(pid, deadline)? {
                Some(Stop::Event { event: libc::PTRACE_EVENT_STOP, signal: shown }) => {
                    let continued = !is_stop_signal(shown) && is_pending(pid, libc::SIGCONT);
                    let stub = self.stub(pid)?;
                    stub.owes_cont |= continued;
                    stub.group_stop(pid, shown);
                    return Ok(is_stop_signal(shown) || continued);
                }
                _ => resume(pid, 0)?,
            }
        }
    }

    pub(crate) fn cont(&mut self, pid: i32) -> Result<(), StubError> {
        if self.stub(pid)?.stopped_by.is_none() {
            return Ok(());
        }
        let deadline = Instant::now() + ORDER_LIMIT;
        self.send_mark(pid, libc::SIGCONT)?;
        loop {
            match self.next(pid, deadline)? {
                Some(Stop::Event { event: libc::PTRACE_EVENT_STOP, signal }) => self.stub(pid)?.group_stop(pid, signal),
                Some(Stop::Signal(libc::SIGCONT)) => {
                    self.stub(pid)?.stopped_by = None;
                    resume(pid, 0)?;
                }
                _ => resume(pid, 0)?,
            }
            // by our signal, or by one of somebody else that it merged with
            let stub = self.stub(pid)?;
            if stub.stopped_by.is_none() {
                stub.owes_cont = false; // the guest runs already
                return Ok(());
            }
        }
    }

    /// Brings a stub, running or stopped, to a ptrace stop.
    pub(crate) fn hold(&mut self, pid: i32, deadline: Instant) -> Result<(), StubError> {
        self.stub(pid)?;
        sys::interrupt(pid).or_else(tracee::ignore_gone).map_err(os(pid, "PTRACE_INTERRUPT"))?;
        loop {
            match self.next(pid, deadline)? {
                Some(Stop::Event { event: libc::PTRACE_EVENT_STOP, .. }) => return Ok(()),
                _ => resume(pid, 0)?,
            }
        }
    }

    pub(crate) fn hand_over(&mut self, pid: i32, on_event: Handler) -> Result<(), StubError> {
        self.stubs.get_mut(&pid).ok_or(StubError::Unknown { pid })?.on_event = on_event;
        Ok(())
    }

    pub(crate) fn lay_down(&mut self, pid: i32) -> Result<(), StubError> {
        let held = self.hold(pid, Instant::now() + ORDER_LIMIT);
        self.end_if_killed(pid).and(held)?;
        sys::set_blocked(pid, u64::MAX).map_err(os(pid, "blocking signals"))?;
        for tid in self.stubs.remove(&pid).into_iter().flat_map(|stub| stub.threads) {
            // Fails only if the stub is killed.
            let _ = threads::hold(tid, Instant::now() + ORDER_LIMIT).map(|_| sys::detach(tid, 0));
        }
        sys::detach(pid, 0).map_err(os(pid, "PTRACE_DETACH"))
    }

    /// Has a stub close descriptors; one that is closed already is no error.
    pub(crate) fn close(&mut self, pid: i32, fds: &[i32]) -> Result<(), StubError> {
        self.inject(pid, Instant::now() + ORDER_LIMIT, |injector| {
            for fd in fds {
                let _ = injector.call(libc::SYS_close, &[*fd as u64])?;
            }
            Ok(())
        })
    }

    /// Has a stub replace descriptors by mere paths of their files. One that cannot be replaced stays as it is.
    pub(crate) fn reduce_to_paths(&mut self, pid: i32, fds: &[i32]) -> Result<(), StubError> {
        self.inject(pid, Instant::now() + ORDER_LIMIT, |injector| {
            let empty_name = (injector.base.rsp - 512) & !63;
            sys::write_memory(pid, empty_name, &[0; 8]).map_err(tracee::os("writing to a stub"))?;
            for fd in fds.iter().map(|fd| *fd as u64) {
                // Without further flags this is an open(2) with O_PATH that needs no name.
                if let Ok(path) = injector.call(libc::SYS_open_tree, &[fd, empty_name, libc::AT_EMPTY_PATH as u64])? {
                    let _ = injector.call(libc::SYS_dup2, &[path, fd])?;
                    let _ = injector.call(libc::SYS_close, &[path])?;
                }
            }
            Ok(())
        })
    }

    /// Has a stub that is not stopped make system calls, and go on. A [`Failure::Died`] of `calls` must be the stub's own.
    pub(crate) fn inject<T>(
        &mut self,
        pid: i32,
        deadline: Instant,
        calls: impl FnOnce(&mut Injector) -> Result<T, Failure>,
    ) -> Result<T, StubError> {
        if self.stub(pid)?.stopped_by.is_some() {
            return Err(StubError::Stopped { pid });
        }
        self.inject_even_if_stopped(pid, deadline, calls)
    }

    /// The same for any stub. A stopped one stays so.
    pub(crate) fn inject_even_if_stopped<T>(
        &mut self,
        pid: i32,
        deadline: Instant,
        calls: impl FnOnce(&mut Injector) -> Result<T, Failure>,
    ) -> Result<T, StubError> {
        self.hold(pid, deadline)?;
        let threads = self.stub(pid)?.threads.clone();
        // What others send meanwhile is for its guest, also if the calls fail.
        let mut kept = Vec::new();
        let work = || {
            let mut injector = Injector::new(pid, stub_image::SYSCALL, threads, deadline)?;
            let result = calls(&mut injector);
            let paused = if matches!(result, Err(Failure::Died(_))) { Ok(()) } else { pause_again(&mut injector) };
            kept = injector.kept;
            paused.and(result)
        };
        let result = work();
        if matches!(result, Err(Failure::Died(_))) {
            self.stubs.remove(&pid);
        } else {
            let mark = self.mark;
            let stub = self.stub(pid)?;
            // The rest of an order that is done already is nobody's business.
            kept.iter().filter(|info| info.value != mark).for_each(|info| stub.foreign_signal(pid, info));
            if stub.stopped_by.is_some() { self.stay_stopped(pid) } else { resume(pid, 0) }?;
        }
        result.map_err(|failure| failed(pid, failure))
    }

    pub(crate) fn finish(&mut self, pid: i32, end: End) -> Result<(), StubError> {
        let was_killed = self.killed.release(pid);
        self.stub(pid)?.is_ending = true;
        let deadline = Instant::now() + ORDER_LIMIT;
        match end {
            _ if was_killed => {}
            End::Exited(code) => self.start_exit(pid, code, deadline)?,
            End::Signaled { signal, .. } => self.start_death(pid, signal, deadline)?,
        }
        loop {
            match self.next(pid, deadline) {
                Err(StubError::Gone { end: real, .. }) if same_end(real, end) => return Ok(()),
                Err(error) => return Err(error),
                Ok(_) => resume(pid, 0)?,
            }
        }
    }

    /// A killed stub cannot be detached: it exits now, which the error reports.
    fn end_if_killed(&mut self, pid: i32) -> Result<(), StubError> {
        let end = End::Signaled { signal: libc::SIGKILL, core: false };
        if self.killed.contains(pid) { self.finish(pid, end).and(Err(StubError::Gone { pid, end })) } else { Ok(()) }
    }

    fn start_exit(&mut self, pid: i32, code: u8, deadline: Instant) -> Result<(), StubError> {
        self.hold(pid, deadline)?;
        let mut regs = sys::registers(pid).map_err(os(pid, "reading registers"))?;
        regs.rip = stub_image::SYSCALL;
        regs.rax = libc::SYS_exit_group as u64;
        regs.orig_rax = u64::MAX;
        regs.rdi = u64::from(code);
        sys::set_registers(pid, regs).map_err(os(pid, "setting registers"))?;
        resume(pid, 0)
    }

    fn start_death(&mut self, pid: i32, signal: i32, deadline: Instant) -> Result<(), StubError> {
        if signal == libc::SIGKILL {
            return sys::kill(pid, signal).map_err(os(pid, "kill"));
        }
        if !ends_by_default(signal) {
            return Err(StubError::WrongSignal { signal, what: "end" });
        }
        self.hold(pid, deadline)?;
        self.prepare_death(pid, signal, deadline)?;
        resume(pid, 0)?;
        self.carry(pid, deadline)?;
        resume(pid, signal)
    }

    /// The signal has to end it, whatever its process did with it. A core of the stub would only mislead. Not by RLIMIT_CORE: the kernel ignores 0 there
    /// when cores go to a pipe.
    fn prepare_death(&mut self, pid: i32, signal: i32, deadline: Instant) -> Result<(), StubError> {
        let threads = self.stub(pid)?.threads.clone();
        let work = || {
            let mut injector = Injector::new(pid, stub_image::SYSCALL, threads, deadline)?;
            reset_action(&mut injector, signal)?;
            let done = injector.call(libc::SYS_prctl, &[libc::PR_SET_DUMPABLE as u64, 0])?;
            done.map_err(tracee::os("PR_SET_DUMPABLE"))?;
            // In case it is not ended after all.
            pause_again(&mut injector)
        };
        work().map_err(|failure| {
            if matches!(failure, Failure::Died(_)) {
                self.stubs.remove(&pid);
            }
            failed(pid, failure)
        })
    }
}

impl Stub {
    /// A stop by job control, or the end of one.
    fn group_stop(&mut self, pid: i32, signal: i32) {
        let stopped = is_stop_signal(signal);
        let before = std::mem::replace(&mut self.stopped_by, stopped.then_some(signal));
        self.owes_cont |= before.is_some() && !stopped;
        // LISTEN: stays stopped, and tells us of a SIGCONT; the parent sees an ordinary stopped child
        go_on(pid, if stopped { sys::listen(pid) } else { sys::resume(pid, 0) });
    }
}

/// Back into pause(), after calls.
pub(crate) fn pause_again(injector: &mut Injector) -> Result<(), Failure> {
    injector.base.rip = stub_image::ENTRY;
    injector.base.orig_rax = u64::MAX;
    sys::set_registers(injector.pid, injector.base).map_err(tracee::os("setting registers"))
}

/// Lets a tracee in its ptrace stop exit without a further stop. A killed thread that stopped there would hide the exit of its leader.
pub(crate) fn trace_without_exit(tid: i32) -> std::io::Result<()> {
    sys::set_options(tid, sys::STUB_OPTIONS | if mosix_sys::procfs::status(tid)?.seccomp { sys::SUSPEND_SECCOMP } else { 0 })
}

/// Resuming a stub that was just killed is no failure: wait reports the end.
pub(crate) fn go_on(pid: i32, result: std::io::Result<()>) {
    if let Err(error) = result.or_else(tracee::ignore_gone) {
        tracing::error!(pid, %error, "a stub could not be resumed");
    }
}

fn resume(pid: i32, signal: i32) -> Result<(), StubError> {
    sys::resume(pid, signal).or_else(tracee::ignore_gone).map_err(os(pid, "PTRACE_CONT"))
}

fn os(pid: i32, doing: &'static str) -> impl FnOnce(std::io::Error) -> StubError {
    move |source| StubError::Os { pid, doing, source }
}

fn killed(pid: i32) -> StubError {
    StubError::Os { pid, doing: "giving an order to a killed stub", source: std::io::Error::from_raw_os_error(libc::ESRCH) }
}

pub(crate) fn failed(pid: i32, failure: Failure) -> StubError {
    match failure {
        Failure::Died(end) => StubError::Gone { pid, end },
        Failure::Timeout(_) => StubError::Timeout { pid },
        Failure::Os(doing, source) => StubError::Os { pid, doing, source },
    }
}

/// Equal but for the core flag, which a stub never has.
fn same_end(a: End, b: End) -> bool {
    match (a, b) {
        (End::Signaled { signal: a, .. }, End::Signaled { signal: b, .. }) => a == b,
        (a, b) => a == b,
    }
}

fn ends_by_default(signal: i32) -> bool {
    let harmless = [libc::SIGCHLD, libc::SIGCONT, libc::SIGURG, libc::SIGWINCH];
    (1..=64).contains(&signal) && !is_stop_signal(signal) && !harmless.contains(&signal)
}

fn is_pending(pid: i32, signal: i32) -> bool {
    mosix_sys::procfs::status(pid).is_ok_and(|status| status.pending >> (signal - 1) & 1 == 1)
}
