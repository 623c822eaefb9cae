//! All threads of a guest.

use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use libc::user_regs_struct;
use mosix_sys::procfs;
use mosix_sys::sys::{self, Stop};
use mosix_sys::tracee::{SYSCALL, ignore_gone};

use crate::park::{Parked, Saved};
use crate::thread::{Calls, call_in, is_restart};
use crate::{Answer, Event, NOTE_DEADLINE};

/// Without `EXITKILL`, the calls that the filter stops would fail after a crash of the tracer.
const OPTIONS: i32 = libc::PTRACE_O_TRACESECCOMP
    | libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACEVFORKDONE
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC
    | libc::PTRACE_O_TRACEEXIT
    | libc::PTRACE_O_EXITKILL;
const STOP_POLL: Duration = Duration::from_micros(100);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    /// Its first stop is still to come.
    #[default]
    Unborn,
    /// It is in no stop of the tracer.
    Running,
    /// It waits for the answer to an event.
    Asks(Question),
    /// It stays between two instructions.
    Held { is_group_stopped: bool },
    /// It is past its last stop.
    Exiting,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Question {
    Call,
    Result,
    Signal(i32),
    Birth { is_group_stopped: bool },
    Other,
}

#[derive(Debug, Default)]
struct Thread {
    state: State,
    calls: Calls,
    must_hold: bool,
    /// It must pass `PTRACE_EVENT_STOP` once, because an ignored signal may have ended its call.
    owes_stop: bool,
    /// The result of its current call is to be reported.
    is_watched: bool,
    /// It is still at its parking place.
    parked: Option<Saved>,
    /// The caller of vfork(2) that cannot stop until this child has executed a program or exited.
    blocks: Option<i32>,
}

impl Thread {
    fn is_to_stop(&self) -> bool {
        self.must_hold && self.blocks.is_none()
    }

    fn needs_interrupt(&self) -> bool {
        self.is_to_stop() || self.owes_stop || self.parked.is_some()
    }

    /// Every stop uses up a `PTRACE_INTERRUPT`, so that is renewed. The thread then stops again before its next instruction.
    fn resume(&mut self, tid: i32, signal: i32) -> io::Result<()> {
        self.state = State::Running;
        if self.needs_interrupt() {
            sys::interrupt(tid)?;
        }
        let needs_stop = self.parked.is_none() && (self.is_watched || self.calls.needs_stop());
        if needs_stop { sys::deliver_and_resume_to_syscall(tid, signal) } else { sys::resume(tid, signal) }
    }

    /// In `PTRACE_EVENT_STOP`.
    fn hold_or_resume(&mut self, tid: i32, is_group_stopped: bool) -> io::Result<()> {
        self.owes_stop = false;
        if self.is_to_stop() {
            self.state = State::Held { is_group_stopped };
            Ok(())
        } else if is_group_stopped {
            self.state = State::Running;
            sys::listen(tid)
        } else {
            self.resume(tid, 0)
        }
    }

    fn ask(&mut self, question: Question, event: Event) -> io::Result<Option<Event>> {
        self.state = State::Asks(question);
        Ok(Some(event))
    }

    fn answer(&mut self, tid: i32, question: Question, answer: Answer) -> io::Result<()> {
        let change = |change: &dyn Fn(user_regs_struct) -> user_regs_struct| sys::set_registers(tid, change(sys::registers(tid)?));
        match (question, answer) {
            (Question::Birth { is_group_stopped }, Answer::Continue) => return self.hold_or_resume(tid, is_group_stopped),
            (Question::Signal(signal), Answer::Continue) => return self.deliver(tid, signal),
            (Question::Signal(_), Answer::Deliver(info)) => {
                sys::set_signal_info(tid, info)?;
                return self.deliver(tid, info.signo);
            }
            (_, Answer::Continue) => {}
            (Question::Call, Answer::Watch) => self.is_watched = true,
            (Question::Call | Question::Result, Answer::Return(value)) => {
                change(&|now| user_regs_struct { orig_rax: u64::MAX, rax: value.cast_unsigned(), ..now })?
            }
            (Question::Call, Answer::Repeat) => {
                change(&|now| user_regs_struct { orig_rax: u64::MAX, rax: now.orig_rax, rip: now.rip - SYSCALL.len() as u64, ..now })?
            }
            _ => return Err(io::Error::other(format!("{answer:?} is no answer to the {question:?} of thread {tid}"))),
        }
        self.resume(tid, 0)
    }

    fn deliver(&mut self, tid: i32, signal: i32) -> io::Result<()> {
        let may_be_in_call = self.calls.interrupted().is_some() || sys::registers(tid)?.orig_rax.cast_signed() >= 0;
        if may_be_in_call && self.parked.is_none() {
            if is_caught(&status(tid)?, signal) { self.calls.before_handler(tid) } else { self.calls.hide_stop(tid) }?;
        }
        self.resume(tid, signal)
    }

    /// Handles a stop that concerns no other thread.
    fn on_stop(&mut self, tid: i32, stop: Stop) -> io::Result<Option<Event>> {
        match stop {
            Stop::Event { event: libc::PTRACE_EVENT_STOP, signal } => {
                let is_group_stopped = signal != libc::SIGTRAP;
                if self.state == State::Unborn {
                    return self.ask(Question::Birth { is_group_stopped }, Event::Born);
                }
                self.parked.take().map_or(Ok(()), |saved| saved.put_back(tid))?;
                self.calls.hide_stop(tid)?;
                self.hold_or_resume(tid, is_group_stopped)?;
            }
            Stop::Event { event: libc::PTRACE_EVENT_SECCOMP, .. } => {
                let (call, data) = (call_in(&sys::registers(tid)?), sys::event_message(tid)? as u16);
                self.calls.note(tid, call)?;
                match data {
                    NOTE_DEADLINE => self.resume(tid, 0)?,
                    _ if self.is_to_stop() => self.answer(tid, Question::Call, Answer::Repeat)?,
                    _ => return self.ask(Question::Call, Event::Call(call, data)),
                }
            }
            Stop::Event { event: libc::PTRACE_EVENT_EXIT, .. } => {
                self.state = State::Exiting;
                sys::resume(tid, 0)?;
            }
            Stop::Syscall => {
                if self.calls.at_call(tid)? && std::mem::take(&mut self.is_watched) {
                    let result = sys::registers(tid)?.rax.cast_signed();
                    // Otherwise the filter stops the call again.
                    if !is_restart(result) {
                        return self.ask(Question::Result, Event::Returned(result));
                    }
                }
                self.resume(tid, 0)?;
            }
            Stop::Signal(signal) => return self.ask(Question::Signal(signal), Event::Signal(sys::signal_info(tid)?)),
            Stop::Event { .. } | Stop::Ended(_) => self.resume(tid, 0)?,
        }
        Ok(None)
    }
}

/// The tracer of a guest. The kernel ties it to the thread that uses it, which must have no other children or tracees.
///
/// That thread must be in the guest's PID and time namespaces, because a [`Parked`] has thread IDs and deadlines. It gets `SIGCHLD` when
/// [`Tracer::poll`] may have a new event.
#[derive(Debug, Default)]
pub struct Tracer {
    threads: BTreeMap<i32, Thread>,
    has_hold: bool,
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl Tracer {
    /// Traces all threads of these processes, and their future children. Those that are `parked` go on with what they were doing.
    pub fn seize(&mut self, processes: &[i32], parked: &Parked) -> io::Result<()> {
        for pid in processes {
            // CRIU restores a stopped process with a pending SIGSTOP. Under a tracer, its threads would run until one has taken that.
            while parked.0.contains_key(pid) && awaits_stop(*pid) {
                std::thread::sleep(STOP_POLL);
            }
            // A thread that is not traced yet may create another.
            while self.seize_others(*pid, parked)? {}
        }
        Ok(())
    }

    /// Returns whether there were any.
    fn seize_others(&mut self, pid: i32, parked: &Parked) -> io::Result<bool> {
        let count = self.threads.len();
        for tid in procfs::threads(pid).unwrap_or_default() {
            match sys::seize(tid, OPTIONS) {
                Ok(()) => {}
                Err(_) if sys::peek(tid).is_ok() || procfs::status(tid).map_or(true, |it| "ZX".contains(it.state)) => continue,
                Err(error) => return Err(io::Error::new(error.kind(), format!("cannot trace thread {tid}: {error}"))),
            }
            let parked = parked.0.get(&tid).copied();
            let calls = parked.map(|saved| saved.calls).unwrap_or_default();
            self.threads.insert(tid, Thread { state: State::Running, calls, parked, ..Thread::default() });
            if parked.is_some() {
                sys::interrupt(tid).or_else(ignore_gone)?;
            }
        }
        Ok(self.threads.len() > count)
    }

    /// The next event, with its thread. `None` if there is none now.
    pub fn poll(&mut self) -> io::Result<Option<(i32, Event)>> {
        loop {
            let (tid, has_ended) = match sys::peek(-1) {
                Ok(Some(found)) => found,
                Err(error) if error.raw_os_error() != Some(libc::ECHILD) => return Err(error),
                _ => return Ok(None),
            };
            if has_ended {
                self.protect_parent(tid)?;
            }
            let Some((_, stop)) = sys::wait(tid, false)? else { continue };
            // A thread that is killed meanwhile reports that next.
            if let Some(event) = self.on_stop(tid, stop).or_else(|error| unless_killed(tid, error).map(|()| None))? {
                return Ok(Some((tid, event)));
            }
        }
    }

    /// Lets a thread go on after an event. It may have been killed meanwhile.
    pub fn answer(&mut self, tid: i32, answer: Answer) -> io::Result<()> {
        let Some(thread) = self.threads.get_mut(&tid) else { return Ok(()) };
        let State::Asks(question) = thread.state else { return Ok(()) };
        thread.answer(tid, question, answer).or_else(|error| unless_killed(tid, error))
    }

    /// Begins to stop the `chosen` threads, and all that they create. The caller must go on answering events until [`Self::is_holding`].
    /// Calls that have not been reported yet are made after the hold.
    pub fn hold(&mut self, chosen: impl Fn(i32) -> bool) -> io::Result<()> {
        self.has_hold = true;
        let all: Vec<i32> = self.threads.keys().copied().filter(|tid| chosen(*tid)).collect();
        all.into_iter().try_for_each(|tid| self.update(tid, |thread| thread.must_hold = true))
    }

    /// Whether all those threads have stopped or ended.
    pub fn is_holding(&self) -> bool {
        let is_held = |tid: &i32| self.threads.get(tid).is_some_and(|thread| matches!(thread.state, State::Held { .. }));
        // The end of a main thread is reported only after that of the others.
        let has_survivors = |tid: i32| process_of(tid) == Some(tid) && procfs::threads(tid).is_ok_and(|all| all.iter().any(is_held));
        let mut chosen = self.threads.iter().filter(|(_, thread)| thread.must_hold);
        chosen.all(|(tid, thread)| is_held(tid) || thread.state == State::Exiting && has_survivors(*tid))
    }

    /// Ends or cancels the hold.
    pub fn release(&mut self) -> io::Result<()> {
        self.has_hold = false;
        let all: Vec<i32> = self.threads.keys().copied().collect();
        all.into_iter().try_for_each(|tid| self.update(tid, |thread| thread.must_hold = false))
    }

    /// Parks the held threads, detaches from them, and ends the hold. If one of them cannot be parked, all stay held.
    pub fn park(&mut self) -> io::Result<Parked> {
        let mut parked = Parked::default();
        for (tid, thread) in self.threads.iter().filter(|(_, thread)| matches!(thread.state, State::Held { .. })) {
            parked.0.insert(*tid, Saved::of(*tid, thread.calls)?);
        }
        for (tid, saved) in &parked.0 {
            match saved.park(*tid).and_then(|()| sys::detach(*tid, 0)) {
                Ok(()) => drop(self.threads.remove(tid)),
                Err(error) => ignore_gone(error)?,
            }
        }
        self.release().map(|()| parked)
    }

    /// Changes whether a thread is to stop, and stops or resumes it accordingly.
    fn update(&mut self, tid: i32, change: impl FnOnce(&mut Thread)) -> io::Result<()> {
        let Some(thread) = self.threads.get_mut(&tid) else { return Ok(()) };
        change(thread);
        match thread.state {
            State::Running if thread.needs_interrupt() => sys::interrupt(tid),
            State::Held { is_group_stopped } => thread.hold_or_resume(tid, is_group_stopped),
            _ => Ok(()),
        }
        .or_else(ignore_gone)
    }

    fn on_stop(&mut self, tid: i32, stop: Stop) -> io::Result<Option<Event>> {
        if let Stop::Ended(end) = stop {
            self.threads.remove(&tid);
            self.unblock(tid)?;
            return Ok(Some(Event::Ended(end)));
        }
        // A new thread is held until the event of its creator decides. That never comes if the creator is killed first.
        let must_hold = self.has_hold;
        let thread = self.threads.entry(tid).or_insert_with(|| Thread { must_hold, ..Thread::default() });
        match stop {
            Stop::Event { event: event @ (libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE), .. } => {
                let (child, must_hold) = (sys::event_message(tid)? as i32, thread.must_hold);
                let asked = thread.ask(Question::Other, Event::Forked(child));
                // It may have run and ended already.
                if sys::peek(child).is_ok() {
                    self.threads.entry(child).or_default();
                }
                let blocks = (event == libc::PTRACE_EVENT_VFORK).then_some(tid);
                self.update(child, |child| (child.must_hold, child.blocks) = (must_hold, blocks))?;
                asked
            }
            Stop::Event { event: libc::PTRACE_EVENT_VFORK_DONE, .. } => {
                thread.resume(tid, 0)?;
                self.unblock(tid).map(|()| None)
            }
            Stop::Event { event: libc::PTRACE_EVENT_EXEC, .. } => {
                // Another thread than the main one takes over the ID of that.
                let Thread { must_hold, is_watched, blocks, .. } =
                    self.threads.remove(&(sys::event_message(tid)? as i32)).unwrap_or_default();
                let thread = self.threads.entry(tid).insert_entry(Thread { must_hold, is_watched, blocks, ..Thread::default() });
                thread.into_mut().ask(Question::Other, Event::Executed)
            }
            _ => thread.on_stop(tid, stop),
        }
    }

    /// This thread waits for no child of vfork(2) any more.
    fn unblock(&mut self, parent: i32) -> io::Result<()> {
        let child = self.threads.iter().find_map(|(tid, thread)| (thread.blocks == Some(parent)).then_some(*tid));
        child.map_or(Ok(()), |child| self.update(child, |child| child.blocks = None))
    }

    /// Before an ended process is passed on to its parent. The kernel sends even an ignored `SIGCHLD` to a traced process, and ends the call
    /// of one thread. If another thread took the signal, the first would return without a stop. So all are stopped.
    fn protect_parent(&mut self, tid: i32) -> io::Result<()> {
        let Ok(child) = status(tid) else { return Ok(()) };
        let parent = procfs::number(&child, "PPid").filter(|_| procfs::number(&child, "Tgid") == Some(tid));
        let ignores =
            |parent: &i32| status(*parent).is_ok_and(|it| procfs::number(&it, "Threads") > Some(1) && !is_caught(&it, libc::SIGCHLD));
        let Some(parent) = parent.filter(|parent| self.threads.contains_key(parent)).filter(ignores) else { return Ok(()) };
        procfs::threads(parent).unwrap_or_default().into_iter().try_for_each(|tid| self.update(tid, |thread| thread.owes_stop = true))
    }
}

fn status(tid: i32) -> io::Result<String> {
    procfs::text(tid, &format!("task/{tid}/status"))
}

fn process_of(tid: i32) -> Option<i32> {
    procfs::number(&status(tid).ok()?, "Tgid")
}

fn is_caught(status: &str, signal: i32) -> bool {
    procfs::hex(status, "SigCgt").is_some_and(|caught| caught >> (signal - 1) & 1 != 0)
}

fn awaits_stop(pid: i32) -> bool {
    procfs::status(pid).is_ok_and(|status| status.pending >> (libc::SIGSTOP - 1) & 1 != 0 && "RSD".contains(status.state))
}

/// A stopped thread leaves its stop only if it is killed. Each request for it can fail then.
fn unless_killed(tid: i32, error: io::Error) -> io::Result<()> {
    ignore_gone(error).or_else(|error| if sys::registers(tid).is_ok() { Err(error) } else { Ok(()) })
}
