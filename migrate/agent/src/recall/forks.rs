//! Gives each new process and thread of the guest the ID that its stub has got from home's kernel.
//!
//! 1. The thread waits in its call, and home is asked through [init](crate::processes::family).
//! 2. The [cursor](Cursor) of the guest's namespace is set, and the call runs. Only one runs at a time.
//! 3. The ID is checked before the child runs. If a helper of the agent has taken it meanwhile, the fork is undone, and home is asked again.
//!
//! A signal or a hold can interrupt the call at any step. The thread keeps its ID for the next attempt, until it is lent or exits.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use mosix_eligibility::calls::CLONE3_RECALLS;
use mosix_eligibility::calls::filter::FAMILY_CALLS;
use mosix_protocol::agent::{Fork, ForkResult, HeldCall};
use mosix_sys::guest_tracer::{HOLD, HOLD_32_BIT};
use mosix_sys::sys;
use mosix_tracer::{Answer, Call, Event, Restart, Tracer};
use nix::unistd::{Pid, getpgid, getsid};

use super::births::Births;
use super::examine::process_of;
use super::register;
use crate::processes::family::{Report, Reporter};
use crate::processes::pid_cursor::Cursor;

/// Maximum number of questions to home for one call. The agent's helpers have some dozens of IDs in a row.
const MAX_ATTEMPTS: u32 = 256;

/// A thread that has begun a fork.
struct Attempt {
    fork: Fork,
    /// Where the call stores a pidfd.
    pidfd: Option<u64>,
    /// Home's answer: the ID and its start time.
    created: Option<(i32, u64)>,
    /// Its last held call is this one.
    is_in_call: bool,
    count: u32,
}

pub(super) struct Forks {
    init: Reporter,
    cursor: Cursor,
    is_home: bool,
    /// By thread.
    attempts: BTreeMap<i32, Attempt>,
    /// The thread whose call runs.
    running: Option<i32>,
    /// The children that have reached their first stop meanwhile.
    unchecked: Vec<i32>,
    /// The threads in setpgid(2) or setsid(2), each with the process that it changes.
    regrouping: BTreeMap<i32, i32>,
    pub(super) births: Births,
}

impl AsFd for Forks {
    /// Readable when [`Self::take_answers`] has work.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.init.as_fd()
    }
}

impl Forks {
    pub(super) fn new(init: Reporter, is_home: bool) -> io::Result<Self> {
        let (attempts, running, unchecked, regrouping, births) = Default::default();
        Ok(Self { init, cursor: Cursor::open()?, is_home, attempts, running, unchecked, regrouping, births })
    }

    /// Must see each event first. Returns whether it has answered the event, or is going to.
    pub(super) fn on_event(&mut self, tracer: &mut Tracer, tid: i32, event: Event) -> io::Result<bool> {
        let runs = self.running == Some(tid);
        let answer = match event {
            Event::Call(call, data) => {
                self.attempts.entry(tid).and_modify(|attempt| attempt.is_in_call = false);
                let Some(answer) = self.on_call(tid, call, data)? else { return Ok(false) };
                answer
            }
            Event::Born if self.running.is_some() => {
                self.unchecked.push(tid);
                return Ok(true);
            }
            Event::Forked(child) if runs && self.id_for(tid) != Some(child) => {
                self.unchecked.retain(|other| *other != child);
                tracer.undo_fork(tid, child, self.attempts.get(&tid).and_then(|attempt| attempt.pidfd))?;
                return self.end_run(tracer).and_then(|()| self.ask_again(tracer, tid)).map(|()| true);
            }
            // A child with `CLONE_UNTRACED` has no event.
            Event::Forked(_) | Event::Returned(1..) if runs => self.conclude(tracer, tid, true).map(|()| Answer::Continue)?,
            Event::Returned(_) if runs => self.conclude(tracer, tid, false).map(|()| Answer::Continue)?,
            Event::Interrupted if runs => self.end_run(tracer).map(|()| Answer::Continue)?,
            Event::Returned(_) if let Some(pid) = self.regrouping.remove(&tid) => self.report_group(pid).map(|()| Answer::Continue)?,
            Event::Executed(former) => {
                self.abandon(tracer, tid)?;
                return if former == tid { Ok(false) } else { self.on_exit(tracer, former).map(|()| false) };
            }
            Event::Ended(_) => return self.on_exit(tracer, tid).map(|()| false),
            _ => return Ok(false),
        };
        tracer.answer(tid, answer).map(|()| true)
    }

    /// `None`: it is another call, or one that needs home.
    fn on_call(&mut self, tid: i32, call: Call, data: u16) -> io::Result<Option<Answer>> {
        let is_it = |(native, compat): &(i64, i64)| [(HOLD, *native), (HOLD_32_BIT, *compat)].contains(&(data, call.number));
        let Some((number, _)) = FAMILY_CALLS.into_iter().find(is_it) else { return Ok(None) };
        let first = if data == HOLD { call.arguments[0] } else { sys::registers(tid).map_or(0, |it| u64::from(it.rbx as u32)) };
        let (flags, pidfd) = match number {
            libc::SYS_setpgid | libc::SYS_setsid => {
                let named = Some(first as i32).filter(|pid| number == libc::SYS_setpgid && *pid != 0);
                self.regrouping.insert(tid, named.or_else(|| process_of(tid)).unwrap_or(tid));
                return Ok(Some(Answer::Watch));
            }
            // The lowest byte is the exit signal.
            libc::SYS_clone => (first & 0xffff_ff00, call.arguments[2]),
            libc::SYS_clone3 => {
                // With a bad address the call fails.
                let mut fields = [[0; 8]; 2];
                let _ = sys::read_memory(tid, first, fields.as_flattened_mut());
                fields.map(u64::from_ne_bytes).into()
            }
            _ => (0, 0),
        };
        if flags & CLONE3_RECALLS != 0 && data == HOLD && !self.is_home {
            return Ok(None);
        }
        let has = |flag: i32| flags & u64::from(flag.cast_unsigned()) != 0;
        let fork = Fork { tid, pid: process_of(tid).unwrap_or(tid), is_thread: has(libc::CLONE_THREAD) };
        if self.attempts.get(&tid).is_none_or(|attempt| attempt.fork != fork) {
            self.give_up(tid)?;
            self.init.send(Report::Fork(fork))?;
        }
        let attempt = self.attempts.entry(tid).or_insert(Attempt { fork, pidfd: None, created: None, is_in_call: true, count: 1 });
        (attempt.pidfd, attempt.is_in_call) = (has(libc::CLONE_PIDFD).then_some(pidfd), true);
        Ok(Some(Answer::Later(Restart::Always)))
    }

    fn report_group(&self, pid: i32) -> io::Result<()> {
        let process = Some(Pid::from_raw(pid));
        let (Ok(pgid), Ok(sid)) = (getpgid(process), getsid(process)) else { return Ok(()) };
        self.init.send(Report::Regrouped { pid, pgid: pgid.as_raw(), sid: sid.as_raw() })
    }

    fn on_exit(&mut self, tracer: &mut Tracer, tid: i32) -> io::Result<()> {
        self.births.note_exit(tid);
        self.abandon(tracer, tid).and_then(|()| self.init.send(Report::Exited(tid)))
    }

    /// The thread has been killed, perhaps just after it has created its child.
    fn abandon(&mut self, tracer: &mut Tracer, tid: i32) -> io::Result<()> {
        self.regrouping.remove(&tid);
        if self.running != Some(tid) {
            return self.give_up(tid);
        }
        let is_created = self.id_for(tid).is_some_and(|id| tracer.has_child(id));
        self.conclude(tracer, tid, is_created)
    }

    pub(super) fn take_answers(&mut self, tracer: &mut Tracer) -> io::Result<()> {
        while let Some((fork, result)) = self.init.take() {
            let attempt = self.attempts.get_mut(&fork.tid).filter(|attempt| attempt.fork == fork && attempt.created.is_none());
            match (attempt, result) {
                (Some(attempt), ForkResult::Created { id, start_ticks }) => attempt.created = Some((id, start_ticks)),
                (Some(_), ForkResult::Failed(errno)) => self.end_call(tracer, fork.tid, |_| Answer::Return(-i64::from(errno)))?,
                (Some(_), ForkResult::Again) => self.ask_again(tracer, fork.tid)?,
                (None, ForkResult::Created { id, .. }) => self.init.send(Report::Unused(fork, id))?,
                (None, _) => {}
            }
        }
        Ok(())
    }

    /// Must follow all events, answers and loans. Frees the IDs of lent threads, and lets the next call run.
    pub(super) fn advance(&mut self, tracer: &mut Tracer) -> io::Result<()> {
        let lent: Vec<i32> = self.attempts.keys().copied().filter(|tid| !tracer.traces(*tid)).collect();
        lent.into_iter().try_for_each(|tid| self.abandon(tracer, tid))?;
        while self.running.is_none() {
            let ready = |tid: &i32| Some((*tid, self.id_for(*tid).filter(|_| self.waits(tracer, *tid))?));
            let Some((tid, id)) = self.attempts.keys().find_map(ready) else { break };
            if sys::kill(id, 0).is_ok() {
                self.ask_again(tracer, tid)?;
            } else if self.cursor.steer(id).is_ok() {
                self.running = Some(tid);
                tracer.answer(tid, Answer::Watch)?;
            } else {
                self.recall(tracer, tid)?;
            }
        }
        Ok(())
    }

    fn id_for(&self, tid: i32) -> Option<i32> {
        Some(self.attempts.get(&tid)?.created?.0)
    }

    fn waits(&self, tracer: &Tracer, tid: i32) -> bool {
        self.attempts.get(&tid).is_some_and(|attempt| attempt.is_in_call) && tracer.is_waiting(tid)
    }

    /// Ends the call that runs.
    fn conclude(&mut self, tracer: &mut Tracer, tid: i32, is_created: bool) -> io::Result<()> {
        if !is_created {
            self.give_up(tid)?;
        } else if let Some(Attempt { fork, created: Some((id, start_ticks)), .. }) = self.attempts.remove(&tid) {
            self.births.add(id, start_ticks);
            if !fork.is_thread {
                self.init.send(Report::Born(id))?;
            }
        }
        self.end_run(tracer)
    }

    fn end_run(&mut self, tracer: &mut Tracer) -> io::Result<()> {
        self.running = None;
        self.cursor.put_back();
        self.unchecked.drain(..).try_for_each(|child| tracer.answer(child, Answer::Continue))
    }

    fn ask_again(&mut self, tracer: &mut Tracer, tid: i32) -> io::Result<()> {
        let Some(attempt) = self.attempts.get_mut(&tid).filter(|attempt| attempt.count < MAX_ATTEMPTS) else {
            return self.recall(tracer, tid);
        };
        attempt.count += 1;
        let unused = attempt.created.take().map(|(id, _)| Report::Unused(attempt.fork, id));
        unused.into_iter().chain([Report::Fork(attempt.fork)]).try_for_each(|report| self.init.send(report))
    }

    /// This node cannot give the child any ID that home chooses.
    fn recall(&mut self, tracer: &mut Tracer, tid: i32) -> io::Result<()> {
        self.end_call(tracer, tid, |is_home| {
            let call = HeldCall::new("a fork with a PID that its holder cannot give", "", false);
            let is_recalled = !is_home && register::add(tid, call, libc::EAGAIN).is_ok();
            if is_recalled { Answer::Suspend } else { Answer::Return(-i64::from(libc::EAGAIN)) }
        })
    }

    /// If the thread has been interrupted, it asks again instead.
    fn end_call(&mut self, tracer: &mut Tracer, tid: i32, answer: impl FnOnce(bool) -> Answer) -> io::Result<()> {
        if self.waits(tracer, tid) {
            tracer.answer(tid, answer(self.is_home))?;
        }
        self.give_up(tid)
    }

    fn give_up(&mut self, tid: i32) -> io::Result<()> {
        match self.attempts.remove(&tid) {
            Some(Attempt { fork, created: Some((id, _)), .. }) => self.init.send(Report::Unused(fork, id)),
            _ => Ok(()),
        }
    }
}
