//! The stops of one traced thread.

use std::io;

use libc::user_regs_struct;
use mosix_sys::guest_tracer::{Catch, HOLD_32_BIT, MAY_BE_CPUID, NOTE_DEADLINE};
use mosix_sys::procfs;
use mosix_sys::sys::{self, Stop};
use mosix_sys::visit::CS_64;

use crate::calls::{Calls, EINTR, is_restart};
use crate::park::Saved;
use crate::{Answer, Call, Cpuid, Event, Restart};

/// The signals that an instruction causes before it has an effect.
const FAULTS: [i32; 4] = [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE];
const OPENING_CALLS: [i64; 4] = [libc::SYS_open, libc::SYS_openat, libc::SYS_openat2, libc::SYS_creat];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum State {
    /// Its first stop is still to come.
    #[default]
    Unborn,
    /// It is in no stop of the tracer, or only in that of job control.
    Running,
    /// It waits for the answer to an event.
    Asks(Question),
    /// It stays between two instructions.
    Held,
    /// It is parked, and has another tracer or none.
    Lent,
    /// It is past its last stop.
    Exiting,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    /// With the way in which a hold may interrupt it.
    Call(Option<Restart>),
    Result,
    Signal(i32),
    Birth,
    Other,
}

/// A change of its call that needs `PTRACE_EVENT_STOP`: only after that stop does the kernel choose between a restart and `EINTR`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The call with this number was skipped.
    Interrupted(u64, Restart),
    Caught(Catch),
    Result(i64),
}

#[derive(Debug, Default)]
pub(crate) struct Thread {
    pub(crate) state: State,
    pub(crate) calls: Calls,
    pub(crate) ending: Option<Ending>,
    /// A hold needs it.
    pub(crate) is_wanted: bool,
    /// See [`Answer::Suspend`].
    pub(crate) is_suspended: bool,
    /// It is suspended for a signal, and not for a call.
    pub(crate) awaits_signal: bool,
    /// Its mask, while that signal is blocked on the way to the next stop.
    pub(crate) own_mask: Option<u64>,
    /// Its process has a pending `SIGSTOP`, which the main thread is to take before this one runs.
    pub(crate) awaits_leader: bool,
    /// By job control, at its last `PTRACE_EVENT_STOP`.
    pub(crate) is_group_stopped: bool,
    /// It must pass `PTRACE_EVENT_STOP` once, because an ignored signal may have ended its call.
    pub(crate) owes_stop: bool,
    /// The result of its current call is to be reported.
    pub(crate) is_watched: bool,
    /// Its process has had other threads.
    pub(crate) has_siblings: bool,
    /// It waits in a call that would fail with `EINTR`, and without a stop, if a sibling took the ignored signal that has woken it. Or
    /// its call stores the sender of a signal.
    pub(crate) is_exposed: bool,
    /// It was seized without a record, and has not stopped since.
    pub(crate) is_new: bool,
    /// The state that it lacks.
    pub(crate) parked: Option<Saved>,
    /// The caller of vfork(2) that cannot stop until this child has executed a program or exited.
    pub(crate) blocks: Option<i32>,
}

impl Thread {
    fn is_to_stop(&self) -> bool {
        self.is_wanted || self.is_suspended || self.awaits_leader
    }

    fn needs_interrupt(&self) -> bool {
        self.is_to_stop() || self.owes_stop || self.ending.is_some() || self.parked.is_some() || self.own_mask.is_some()
    }

    /// Every stop uses up a `PTRACE_INTERRUPT`, so that is renewed. The thread then stops again before its next instruction.
    pub(crate) fn resume(&mut self, tid: i32, signal: i32) -> io::Result<()> {
        self.state = State::Running;
        if self.needs_interrupt() {
            sys::interrupt(tid)?;
        }
        let needs_stop = self.parked.is_none() && (self.is_watched || self.is_exposed || self.calls.needs_stop());
        if needs_stop { sys::deliver_and_resume_to_syscall(tid, signal) } else { sys::resume(tid, signal) }
    }

    /// Stops or resumes it after a change of its fields.
    pub(crate) fn update(&mut self, tid: i32) -> io::Result<()> {
        match self.state {
            State::Running if self.needs_interrupt() => sys::interrupt(tid),
            State::Asks(question @ Question::Call(Some(restart))) if self.is_wanted => {
                self.answer(tid, question, Answer::Interrupt(restart))
            }
            State::Held => self.end_call(tid).and_then(|()| self.hold_or_resume(tid)),
            _ => Ok(()),
        }
    }

    /// In `PTRACE_EVENT_STOP`.
    fn hold_or_resume(&mut self, tid: i32) -> io::Result<()> {
        self.owes_stop = false;
        if self.is_to_stop() {
            self.state = State::Held;
            Ok(())
        } else if self.is_group_stopped {
            self.state = State::Running;
            sys::listen(tid)
        } else {
            self.resume(tid, 0)
        }
    }

    /// In `PTRACE_EVENT_STOP`.
    fn end_call(&mut self, tid: i32) -> io::Result<()> {
        let Some(ending) = self.ending.take() else { return Ok(()) };
        self.calls.before_handler(tid)?;
        let now = sys::registers(tid)?;
        let is_opening = now.rax.cast_signed() == Restart::IfWanted as i64 && OPENING_CALLS.contains(&now.orig_rax.cast_signed());
        let has_failed = now.rax.cast_signed() == EINTR && now.orig_rax.cast_signed() >= 0;
        let (orig_rax, result) = match ending {
            Ending::Interrupted(number, restart) => (number, restart as i64),
            Ending::Result(value) => (u64::MAX, value),
            Ending::Caught(Catch::Restart) if has_failed => (now.orig_rax, Restart::IfWanted as i64),
            Ending::Caught(Catch::Suspend) if has_failed || is_opening => {
                self.is_suspended = true;
                (now.orig_rax, Restart::Always as i64)
            }
            Ending::Caught(_) => return Ok(()),
        };
        sys::set_registers(tid, user_regs_struct { orig_rax, rax: result.cast_unsigned(), ..now })
    }

    pub(crate) fn ask(&mut self, question: Question, event: Event) -> io::Result<Option<Event>> {
        self.state = State::Asks(question);
        Ok(Some(event))
    }

    pub(crate) fn answer(&mut self, tid: i32, question: Question, answer: Answer) -> io::Result<()> {
        match (question, answer) {
            (Question::Birth, Answer::Continue) => return self.hold_or_resume(tid),
            (Question::Signal(signal), Answer::Continue) => return self.deliver(tid, signal),
            (Question::Signal(signal), Answer::Suspend) => {
                (self.is_suspended, self.awaits_signal) = (true, true);
                return self.put_back(tid, signal);
            }
            (_, Answer::Continue) => {}
            (Question::Call(_), Answer::Watch) => self.is_watched = true,
            (Question::Call(_) | Question::Result, Answer::Return(value)) => drop(self.skip(tid, value)?),
            (Question::Call(_), Answer::Interrupt(restart)) => self.ending = Some(Ending::Interrupted(self.skip(tid, EINTR)?, restart)),
            (Question::Call(_), Answer::Suspend) => {
                self.is_suspended = true;
                return self.answer(tid, question, Answer::Interrupt(Restart::Always));
            }
            (Question::Result | Question::Other, Answer::Suspend) => self.is_suspended = true,
            (Question::Call(_), Answer::Later(restart)) => {
                self.state = State::Asks(Question::Call(Some(restart)));
                return self.update(tid);
            }
            _ => return Err(io::Error::other(format!("{answer:?} is no answer to the {question:?} of thread {tid}"))),
        }
        self.resume(tid, 0)
    }

    /// The kernel queues a signal again if it has become blocked during the stop. One that an instruction has caused must not be pending as
    /// such, because the next trap would deliver it whatever the mask, and CRIU uses traps.
    fn put_back(&mut self, tid: i32, signal: i32) -> io::Result<()> {
        let mut info = sys::signal_info(tid)?;
        if FAULTS.contains(&signal) && (1..libc::SI_KERNEL).contains(&info.code) {
            // The instruction faults again.
            return self.resume(tid, 0);
        }
        if info.code > 0 && (FAULTS.contains(&signal) || signal == libc::SIGSYS) {
            info.code = libc::SI_TKILL;
            sys::set_signal_info(tid, info)?;
        }
        let own = *self.own_mask.insert(sys::blocked(tid)?);
        sys::set_blocked(tid, own | 1 << (signal - 1))?;
        self.resume(tid, signal)
    }

    /// Returns the number of the call.
    fn skip(&mut self, tid: i32, result: i64) -> io::Result<u64> {
        self.calls.cancel(tid)?;
        let now = sys::registers(tid)?;
        sys::set_registers(tid, user_regs_struct { orig_rax: u64::MAX, rax: result.cast_unsigned(), ..now }).map(|()| now.orig_rax)
    }

    fn deliver(&mut self, tid: i32, signal: i32) -> io::Result<()> {
        let may_be_in_call = self.calls.interrupted().is_some() || sys::registers(tid)?.orig_rax.cast_signed() >= 0;
        if may_be_in_call && self.parked.is_none() {
            if is_caught(&status(tid)?, signal) { self.calls.before_handler(tid) } else { self.calls.hide_stop(tid) }?;
        }
        self.resume(tid, signal)
    }

    /// Handles a stop that concerns no other thread.
    pub(crate) fn on_stop(&mut self, tid: i32, stop: Stop, cpuid: Option<Cpuid>) -> io::Result<Option<Event>> {
        match stop {
            Stop::Event { event: libc::PTRACE_EVENT_STOP, signal } => {
                self.is_group_stopped = signal != libc::SIGTRAP;
                if self.state == State::Unborn {
                    return self.ask(Question::Birth, Event::Born);
                }
                self.own_mask.take().map_or(Ok(()), |mask| sys::set_blocked(tid, mask))?;
                self.parked.take().map_or(Ok(()), |saved| saved.put_back(tid))?;
                if std::mem::take(&mut self.is_new) {
                    self.calls.adopt(tid)?;
                }
                self.end_call(tid)?;
                self.calls.hide_stop(tid)?;
                self.hold_or_resume(tid)?;
            }
            Stop::Event { event: libc::PTRACE_EVENT_SECCOMP, .. } => {
                let (now, data) = (sys::registers(tid)?, sys::event_message(tid)? as u16);
                let cpuid = cpuid.filter(|_| [HOLD_32_BIT, MAY_BE_CPUID].contains(&data) && now.cs == CS_64);
                if let Some(values) = cpuid.and_then(|cpuid| cpuid(now.orig_rax as u32, now.rcx as u32)) {
                    let [rax, rbx, rcx, rdx] = values.map(u64::from);
                    sys::set_registers(tid, user_regs_struct { orig_rax: u64::MAX, rax, rbx, rcx, rdx, ..now })?;
                    return self.resume(tid, 0).map(|()| None);
                }
                let call = Call::of(&now);
                self.calls.note(tid, call)?;
                self.is_exposed = self.has_siblings && is_never_restarted(&call) || place_of_info(&call).is_some();
                match data {
                    NOTE_DEADLINE | MAY_BE_CPUID => self.resume(tid, 0)?,
                    _ if self.is_wanted => self.answer(tid, Question::Call(None), Answer::Interrupt(Restart::Always))?,
                    _ => return self.ask(Question::Call(None), Event::Call(call, data)),
                }
            }
            Stop::Event { event: libc::PTRACE_EVENT_EXIT, .. } => {
                self.state = State::Exiting;
                sys::resume(tid, 0)?;
            }
            Stop::Syscall => {
                let is_exit = self.calls.at_call(tid)?;
                self.owes_stop |= std::mem::take(&mut self.is_exposed) && sys::registers(tid)?.rax.cast_signed() == EINTR;
                if is_exit && std::mem::take(&mut self.is_watched) {
                    let result = sys::registers(tid)?.rax.cast_signed();
                    return if is_restart(result) {
                        self.ask(Question::Other, Event::Interrupted)
                    } else {
                        self.ask(Question::Result, Event::Returned(result))
                    };
                }
                self.resume(tid, 0)?;
            }
            Stop::Event { .. } | Stop::Signal(_) | Stop::Ended(_) => self.resume(tid, 0)?,
        }
        Ok(None)
    }
}

/// A wait with a mask of its own is left out: at each repetition it would find the signal that only this mask lets through.
fn is_never_restarted(call: &Call) -> bool {
    match call.number {
        libc::SYS_epoll_wait | libc::SYS_rt_sigtimedwait | libc::SYS_io_getevents => true,
        libc::SYS_epoll_pwait | libc::SYS_epoll_pwait2 => call.arguments[4] == 0,
        _ => false,
    }
}

/// The address at which sigwaitinfo(2) is to describe a signal.
pub(crate) fn place_of_info(call: &Call) -> Option<u64> {
    Some(call.arguments[1]).filter(|address| call.number == libc::SYS_rt_sigtimedwait && *address != 0)
}

pub(crate) fn status(tid: i32) -> io::Result<String> {
    procfs::leader_text(tid, "status")
}

pub(crate) fn is_caught(status: &str, signal: i32) -> bool {
    procfs::hex(status, "SigCgt").is_some_and(|caught| caught >> (signal - 1) & 1 != 0)
}
