//! Turns the frozen processes of a group into stubs.
//!
//! The order is what makes it safe: *seize all threads of all members, wait for their ptrace stops, thaw,
//! prepare every member, [strip](crate::strip) every member*. Nothing of a program runs between the freeze and its end.
//! "Prepare" finds out whether it can be done, and changes nothing but the signal mask, which is put back on an error before the group is
//! frozen and let go again.

use std::time::{Duration, Instant};

use crate::error::{AdoptError, AdoptReason};
use crate::memory::KeptMemory;
use crate::strip::strip;
use mosix_sys::cgroup::Cgroup;
use mosix_sys::procfs::Stat;
use mosix_sys::sys::{self, SigInfo, Stop};
use mosix_sys::tracee::{self, Failure, Injector};

/// How long the freezer may take to come to rest.
const FREEZE_LIMIT: Duration = Duration::from_secs(1);

/// `user_regs_struct::cs` of 64-bit user code.
const CS_64: u64 = 0x33;

const STOP_SIGNALS: [i32; 4] = [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];

pub(crate) fn is_stop_signal(signal: i32) -> bool {
    STOP_SIGNALS.contains(&signal)
}

/// A process that has become a stub: in its ptrace stop, about to run for the first time.
#[derive(Debug)]
pub(crate) struct Made {
    pub(crate) pid: i32,
    /// Its parked threads.
    pub(crate) threads: Vec<i32>,
    /// Signal by which it was stopped (job control) when it was frozen.
    pub(crate) stopped_by: Option<i32>,
    /// Signals that arrived while it was worked on.
    pub(crate) kept: Vec<SigInfo>,
    /// Signals that were pending in the body, bit 0 is signal 1.
    pub(crate) pending: u64,
}

/// Makes stubs of all `pids`. `known` are stubs that may share the cgroup. What was made is in `made`, also on error.
pub(crate) fn make_stubs(
    pids: &[i32],
    freezer: &Cgroup,
    kept: &KeptMemory,
    (known, keeps_ids): (&dyn Fn(i32) -> bool, &dyn Fn(i32) -> bool),
    deadline: Instant,
    made: &mut Vec<Made>,
) -> Result<(), AdoptError> {
    let at = |pid: i32| move |reason: AdoptReason| AdoptError { pid, reason };
    let first = pids.first().copied().unwrap_or(0);
    check_group(pids, freezer, known).map_err(|(pid, reason)| AdoptError { pid, reason })?;
    let mut bodies: Vec<Body> = Vec::new();
    let result = (|| {
        for pid in pids {
            bodies.push(Body::new(*pid));
            bodies.last_mut().map_or(Ok(()), Body::seize).map_err(at(*pid))?;
        }
        for body in &mut bodies {
            body.wait_stops(deadline).map_err(at(body.pid))?;
        }
        freezer.thaw().map_err(|e| at(first)(AdoptReason::os("thawing")(e)))?;
        for body in &mut bodies {
            body.prepare(deadline).map_err(at(body.pid))?;
        }
        while let Some(body) = bodies.first_mut() {
            made.push(body.become_stub(kept, keeps_ids(body.pid)).map_err(at(body.pid))?);
            bodies.remove(0);
        }
        Ok(())
    })();
    if result.is_err() {
        release(&mut bodies, freezer);
    }
    result
}

fn check_group(pids: &[i32], freezer: &Cgroup, known: &dyn Fn(i32) -> bool) -> Result<(), (i32, AdoptReason)> {
    let first = pids.first().copied().unwrap_or(0);
    let at = |pid: i32| move |reason: AdoptReason| (pid, reason);
    let io = |doing| move |e| (first, AdoptReason::os(doing)(e));
    for pid in pids {
        check_process(*pid).map_err(at(*pid))?;
    }
    if freezer.has_children().map_err(io("reading cgroup.stat"))? {
        return Err((first, AdoptReason::ChildCgroups));
    }
    if !freezer.wait_frozen(FREEZE_LIMIT).map_err(io("reading cgroup.events"))? {
        return Err((first, AdoptReason::NotFrozen));
    }
    let inside = freezer.processes().map_err(io("reading cgroup.procs"))?;
    if let Some(pid) = pids.iter().find(|pid| !inside.contains(pid)) {
        return Err((*pid, AdoptReason::NotInCgroup { cgroup: freezer.dir().display().to_string() }));
    }
    match inside.into_iter().find(|pid| !pids.contains(pid) && !known(*pid)) {
        Some(other) => Err((first, AdoptReason::NotAlone { other })),
        None => Ok(()),
    }
}

fn check_process(pid: i32) -> Result<(), AdoptReason> {
    let status = mosix_sys::procfs::status(pid).map_err(AdoptReason::os("reading /proc/PID/status"))?;
    if status.tracer != 0
        && let Ok(tracer @ 1..) = mosix_sys::visit::lasting_tracer(pid)
    {
        return Err(AdoptReason::Traced { tracer });
    }
    if status.ppid == std::process::id() as i32 {
        return Err(AdoptReason::OwnChild);
    }
    if matches!(status.state, 'Z' | 'X') {
        return Err(AdoptReason::LeaderGone { state: status.state });
    }
    Ok(())
}

/// Freezes the group again and lets go of it. Failures here only concern processes that have died.
fn release(bodies: &mut [Body], freezer: &Cgroup) {
    bodies.iter_mut().for_each(Body::undo);
    if let Err(error) = freezer.freeze() {
        // Detaching now would let the program run a second time. So it stays in its ptrace stop: the
        // watcher's EXITKILL ends it with the daemon, and the parent sees the truth, a death.
        tracing::error!(%error, "cannot freeze again, so the processes stay stopped by ptrace");
        return;
    }
    bodies.iter_mut().for_each(Body::detach);
}

/// A home body on its way.
pub(crate) struct Body {
    pid: i32,
    /// All threads seized so far, the leader first.
    threads: Vec<i32>,
    stopped_by: Option<i32>,
    work: Option<Work>,
}

/// A body that is prepared.
struct Work {
    injector: Injector,
    mask: u64,
    pending: u64,
}

impl Body {
    pub(crate) fn new(pid: i32) -> Body {
        Body { pid, threads: Vec::new(), stopped_by: None, work: None }
    }

    pub(crate) fn threads(&self) -> impl Iterator<Item = i32> {
        self.threads.iter().copied()
    }

    fn seize(&mut self) -> Result<(), AdoptReason> {
        let suspend = mosix_sys::procfs::status(self.pid).map_err(AdoptReason::os("reading /proc/PID/status"))?.seccomp;
        self.seize_with(sys::STUB_OPTIONS | if suspend { sys::SUSPEND_SECCOMP } else { 0 })
    }

    /// Seizes every thread and asks it to stop; until no new one is found, since one may have been about to be born.
    pub(crate) fn seize_with(&mut self, options: i32) -> Result<(), AdoptReason> {
        self.seize_thread(self.pid, options)?;
        loop {
            let found = mosix_sys::procfs::threads(self.pid).map_err(AdoptReason::os("reading /proc/PID/task"))?;
            // That of an io_uring runs no calls, and exits with its ring.
            let polls = |tid: i32| Stat::of_thread(self.pid, tid).is_ok_and(|stat| stat.is_polling_thread());
            let new: Vec<i32> = found.into_iter().filter(|tid| !self.threads.contains(tid) && !polls(*tid)).collect();
            if new.is_empty() {
                return Ok(());
            }
            for tid in new {
                self.seize_thread(tid, options)?;
            }
        }
    }

    fn seize_thread(&mut self, tid: i32, options: i32) -> Result<(), AdoptReason> {
        match sys::seize(tid, options) {
            Ok(()) => self.threads.push(tid),
            // a thread that died while the group was being frozen
            Err(_) if tid != self.pid && !std::path::Path::new(&format!("/proc/{}/task/{tid}", self.pid)).exists() => return Ok(()),
            Err(source) if options & sys::SUSPEND_SECCOMP != 0 => return Err(AdoptReason::Seccomp { source }),
            Err(source) => return Err(AdoptReason::os("PTRACE_SEIZE")(source)),
        }
        sys::interrupt(tid).or_else(tracee::ignore_gone).map_err(AdoptReason::os("PTRACE_INTERRUPT"))
    }

    /// Waits for all stops. The freezer still holds the threads: ptrace stops are taken within its trap.
    pub(crate) fn wait_stops(&mut self, deadline: Instant) -> Result<(), AdoptReason> {
        // the leader last: should the process die, its end shows only after those of the other threads
        let mut stopped = Vec::new();
        for tid in self.threads.clone().into_iter().rev() {
            // killed meanwhile, those that have stopped already must be reaped, or the leader's end never shows
            let stop = tracee::wait_stop(tid, deadline, &mut stopped, "stopping its threads");
            stopped.push(tid);
            match stop.map_err(|failure| not_stopping(failure, tid))? {
                Stop::Ended(end) if tid == self.pid => return Err(AdoptReason::Died { end }),
                Stop::Ended(_) => self.threads.retain(|other| *other != tid),
                Stop::Event { signal, .. } if tid == self.pid && is_stop_signal(signal) => self.stopped_by = Some(signal),
                _ => {}
            }
        }
        Ok(())
    }

    /// Finds out whether it can be made to run calls, and blocks its signals.
    fn prepare(&mut self, deadline: Instant) -> Result<(), AdoptReason> {
        let at = tracee::find_syscall(self.pid).map_err(AdoptReason::os("reading its memory"))?;
        let at = at.ok_or(AdoptReason::NoSyscallInstruction)?;
        let others = self.threads.iter().copied().filter(|tid| *tid != self.pid).collect();
        let injector = Injector::new(self.pid, at, others, deadline)?;
        if injector.base.cs != CS_64 {
            return Err(AdoptReason::Not64Bit);
        }
        let pending = mosix_sys::procfs::status(self.pid).map_err(AdoptReason::os("reading /proc/PID/status"))?.pending;
        let mask = sys::blocked(self.pid).map_err(AdoptReason::os("reading the signal mask"))?;
        sys::set_blocked(self.pid, u64::MAX).map_err(AdoptReason::os("blocking signals"))?;
        self.work = Some(Work { injector, mask, pending });
        Ok(())
    }

    /// The point of no return.
    fn become_stub(&mut self, memory: &KeptMemory, keeps_ids: bool) -> Result<Made, AdoptReason> {
        let pid = self.pid;
        let Some(work) = &mut self.work else { return Err(AdoptReason::Timeout { doing: "preparing it" }) };
        let held = work.injector.others.clone();
        let result = strip(&mut work.injector, &held, memory.get(&pid).map_or(&[], Vec::as_slice), keeps_ids);
        self.threads = std::iter::once(pid).chain(work.injector.others.iter().copied()).collect();
        result?;
        let (kept, pending) = (std::mem::take(&mut work.injector.kept), work.pending);
        Ok(Made { pid, threads: work.injector.others.clone(), stopped_by: self.stopped_by, kept, pending })
    }

    /// Puts registers and signals back. An error means that it died, and then nothing is left to undo.
    fn undo(&mut self) {
        let Some(mut work) = self.work.take() else { return };
        if let Err(failure) = work.undo() {
            tracing::warn!(pid = self.pid, ?failure, "cannot restore the original state of the process");
        }
    }

    pub(crate) fn detach(&mut self) {
        for tid in self.threads.drain(..) {
            if let Err(error) = sys::detach(tid, 0).or_else(tracee::ignore_gone) {
                tracing::warn!(tid, %error, "detaching failed");
            }
        }
    }
}

impl Work {
    fn undo(&mut self) -> Result<(), Failure> {
        let pid = self.injector.pid;
        sys::set_registers(pid, self.injector.base).map_err(tracee::os("restoring registers"))?;
        sys::set_blocked(pid, self.mask).map_err(tracee::os("restoring the signal mask"))?;
        for info in self.injector.kept.drain(..) {
            sys::kill(pid, info.signo).map_err(tracee::os("sending a signal again"))?;
        }
        Ok(())
    }
}

fn not_stopping(failure: Failure, tid: i32) -> AdoptReason {
    match failure {
        Failure::Timeout(_) => AdoptReason::NotStopping { tid },
        other => other.into(),
    }
}
