//! The supervisor's thread that traces the guest. All stops of all threads pass here, so it waits for neither home nor init.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

use anyhow::Result;
use mosix_shm::guest::Registers;
use mosix_sys::guest_tracer::{HOLD, HOLD_32_BIT, Scope};
use mosix_tracer::{Answer, Event, HoldId, Requests, Tracer};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::{getpriority_process, setpriority_process};
use rustix::thread::gettid;

use super::births::Births;
use super::forks::Forks;
use super::notifier::{Held, Job, Notifier};

/// Interval at which the tracer tries to attach to a thread from which a borrower has yet to detach.
const RETRY_INTERVAL: Duration = Duration::from_micros(500);
/// Maximum number of events in a row. Answers and requests have their turn in between.
const MAX_EVENTS: usize = 16;

/// Decides about held calls. `None`: another thread answers.
pub(super) trait Judge {
    fn on_call(&mut self, call: &Held, births: &Births) -> Option<Answer>;
    /// A watched call has returned this value.
    fn on_success(&mut self, call: &Held, result: u64) -> Option<Answer>;
    /// An execve(2) has succeeded, and the program has not run.
    fn on_start(&mut self, call: &Held) -> Option<Answer>;
    /// A thread is about to get this signal.
    fn on_signal(&mut self, tid: i32, signal: i32) -> Answer;
}

/// A thread that is stopped for the emulation of an access.
struct Emulated {
    tid: i32,
    hold: HoldId,
    registers: SyncSender<Option<Registers>>,
}

#[derive(Default)]
struct Tracing {
    tracer: Tracer,
    /// The last held call of each thread.
    calls: HashMap<i32, Held>,
    last_id: u64,
    emulated: Option<Emulated>,
}

/// Returns only after an error. All threads of the process must block `SIGCHLD`.
pub(super) fn run(
    mut requests: Requests,
    notifier: &Notifier,
    jobs: &Receiver<Job>,
    mut forks: Forks,
    mut judge: impl Judge,
) -> Result<()> {
    let (usual_nice, mut is_urgent) = (getpriority_process(Some(gettid()))?, false);
    let stops = SignalFd::with_flags(&SigSet::from(Signal::SIGCHLD), SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let (mut tracing, mut has_more) = (Tracing { tracer: Tracer::answering(super::cpuid::answer), ..Tracing::default() }, false);
    loop {
        let all = [stops.as_fd(), notifier.bell(), forks.as_fd()].into_iter().chain(requests.interests());
        let mut fds: Vec<_> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let timeout = if has_more { Some(Duration::ZERO) } else { tracing.tracer.awaits_borrower().then_some(RETRY_INTERVAL) };
        match ppoll(&mut fds, timeout.map(Into::into), None) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let [has_stops, has_jobs, has_answers, has_requests] =
            [&fds[..1], &fds[1..2], &fds[2..3], &fds[3..]].map(|fds| fds.iter().any(|fd| fd.any() == Some(true)));
        if has_stops {
            stops.read_signal()?;
        }
        if has_jobs {
            notifier.silence();
        }
        jobs.try_iter().try_for_each(|job| tracing.on_job(job))?;
        if has_answers {
            forks.take_answers(&mut tracing.tracer)?;
        }
        if has_requests {
            requests.serve(&mut tracing.tracer)?;
        }
        // A loan is downtime. At other times a guest that calls in a loop would starve its neighbours through this thread.
        if std::mem::replace(&mut is_urgent, requests.has_loans()) != is_urgent {
            let _ = setpriority_process(Some(gettid()), if is_urgent { -20 } else { usual_nice });
        }
        has_more = tracing.serve_events(&mut forks, &mut judge)?;
        let granted = requests.lend(&mut tracing.tracer)?;
        forks.advance(&mut tracing.tracer)?;
        if let Some(Emulated { tid, registers, .. }) = tracing.emulated.as_ref().filter(|emulated| granted.contains(&emulated.hold)) {
            let _ = registers.try_send(Registers::read(*tid).filter(|_| !tracing.tracer.is_stopped(*tid)));
        }
    }
}

impl Tracing {
    fn on_job(&mut self, job: Job) -> Result<()> {
        match job {
            Job::Answer(call, answer) if self.calls.get(&call.tid).is_some_and(|last| last.id == call.id) => {
                self.tracer.answer(call.tid, answer)?
            }
            Job::Change(change, _done) => change(&mut self.tracer)?,
            Job::Stop(tid, registers) if self.tracer.traces(tid) => {
                self.emulated = Some(Emulated { tid, hold: self.tracer.hold(&Scope::Thread(tid))?, registers });
            }
            Job::Resume(registers) => {
                if let Some(Emulated { tid, hold, .. }) = self.emulated.take() {
                    // After an error the thread has been killed.
                    let _ = registers.map(|registers| registers.write(tid));
                    self.tracer.release(hold)?;
                }
            }
            Job::Answer(..) | Job::Stop(..) => {}
        }
        Ok(())
    }

    /// Returns whether there may be more.
    fn serve_events(&mut self, forks: &mut Forks, judge: &mut impl Judge) -> Result<bool> {
        for _ in 0..MAX_EVENTS {
            let Some((tid, event)) = self.tracer.poll()? else { return Ok(false) };
            if !forks.on_event(&mut self.tracer, tid, event)?
                && let Some(answer) = self.on_event(tid, event, &forks.births, judge)
            {
                self.tracer.answer(tid, answer)?;
            }
        }
        Ok(true)
    }

    fn hold(&mut self, tid: i32, number: i64, arguments: [u64; 6]) -> Held {
        self.last_id += 1;
        *self.calls.entry(tid).insert_entry(Held { id: self.last_id, tid, number: number as u32, arguments }).get()
    }

    fn on_event(&mut self, tid: i32, event: Event, births: &Births, judge: &mut impl Judge) -> Option<Answer> {
        const UNIMPLEMENTED: Answer = Answer::Return(-(libc::ENOSYS as i64));
        match event {
            Event::Call(call, HOLD) => judge.on_call(&self.hold(tid, call.number, call.arguments), births),
            Event::Executed(_) => judge.on_start(&self.hold(tid, libc::SYS_execve, [0; 6])),
            Event::Call(call, HOLD_32_BIT) => {
                eprintln!("mosix-agent: system call {} of a 32-bit program fails: it needs the guest's home, and cannot move", call.number);
                Some(UNIMPLEMENTED)
            }
            // A filter of the process asks for a tracer, and it has none of its own.
            Event::Call(..) => Some(UNIMPLEMENTED),
            Event::Returned(result @ 0..) => {
                self.calls.get(&tid).map_or(Some(Answer::Continue), |call| judge.on_success(call, result.cast_unsigned()))
            }
            Event::Signal(info) => Some(judge.on_signal(tid, info.signo)),
            Event::Ended(_) => self.calls.remove(&tid).and(None),
            _ => Some(Answer::Continue),
        }
    }
}
