//! All threads of a guest.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::marker::PhantomData;

use mosix_sys::guest_tracer::{Catch, Scope};
use mosix_sys::procfs;
use mosix_sys::sys::{self, SigInfo, Stop};
use mosix_sys::tracee::ignore_gone;
use mosix_sys::waits::Library;

use crate::park::{Parked, Places, Saved};
use crate::thread::{Ending, Question, State, Thread, is_caught, place_of_info, status};
use crate::{Answer, Call, Cpuid, Event, undo};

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

/// Names a hold, from [`Tracer::hold`] to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HoldId(u64);

/// By signal: the PID and the user in whose name init has last sent it.
type Senders = BTreeMap<i32, (i32, u32)>;

/// Threads that somebody wants to have stopped. Holds can overlap, but only one at a time is granted a thread.
#[derive(Debug)]
struct Hold {
    threads: BTreeSet<i32>,
    /// The threads and processes that they create join it.
    grows: bool,
    is_granted: bool,
}

/// The tracer of a guest. The kernel ties it to the thread that uses it, which must have no other children or tracees.
///
/// That thread must be in the guest's PID and time namespaces, because a [`Parked`] has thread IDs and deadlines. It gets `SIGCHLD` when
/// [`Tracer::poll`] may have a new event.
#[derive(Debug, Default)]
pub struct Tracer {
    threads: BTreeMap<i32, Thread>,
    holds: BTreeMap<HoldId, Hold>,
    next_hold: u64,
    /// Threads whose loan has ended, and from which the borrower has yet to detach.
    overdue: BTreeSet<i32>,
    /// Processes with threads that wait for the main thread to take a `SIGSTOP`.
    stopping: BTreeSet<i32>,
    senders: Senders,
    cpuid: Option<Cpuid>,
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl Tracer {
    /// One for which `int 0x80` in 64-bit code stands for CPUID.
    pub fn answering(cpuid: Cpuid) -> Self {
        Self { cpuid: Some(cpuid), ..Self::default() }
    }

    /// Traces all threads of these processes, and their future children. The processes must be frozen or parked. The threads in `parked` get the
    /// state that is recorded there.
    pub fn seize(&mut self, processes: &[i32], parked: &Parked) -> io::Result<()> {
        for pid in processes {
            let awaits_stop = self.note_stop(*pid);
            let tids = procfs::threads(*pid).unwrap_or_default();
            let has_siblings = tids.len() > 1;
            for tid in tids {
                let parked = parked.0.get(&tid).copied();
                let calls = parked.map(|saved| saved.calls).unwrap_or_default();
                self.threads.insert(
                    tid,
                    Thread {
                        calls,
                        parked,
                        has_siblings,
                        is_new: parked.is_none(),
                        awaits_leader: awaits_stop && tid != *pid,
                        ..Thread::default()
                    },
                );
                self.attach(tid).map_err(|error| io::Error::new(error.kind(), format!("cannot trace thread {tid}: {error}")))?;
            }
        }
        Ok(())
    }

    /// CRIU leaves a stopped process with a pending `SIGSTOP`. Under a tracer, its threads would run until one has taken that.
    fn note_stop(&mut self, pid: i32) -> bool {
        let awaits_stop = procfs::status(pid).is_ok_and(|status| has_pending_stop(&status) && "RSD".contains(status.state));
        self.stopping.extend(awaits_stop.then_some(pid));
        awaits_stop
    }

    /// Forgets a thread that has ended.
    fn attach(&mut self, tid: i32) -> io::Result<()> {
        match sys::seize(tid, OPTIONS) {
            Ok(()) => self.update(tid, |thread| (thread.state, thread.owes_stop) = (State::Running, true)),
            Err(_) if procfs::status(tid).map_or(true, |status| "ZX".contains(status.state)) => self.remove(tid),
            Err(error) => Err(error),
        }
    }

    /// Whether [`Self::poll`] must be called again soon, even without a `SIGCHLD`.
    pub fn awaits_borrower(&self) -> bool {
        !self.overdue.is_empty()
    }

    /// Whether it traces this thread now.
    pub fn traces(&self, tid: i32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| thread.state != State::Lent)
    }

    /// Whether this thread still waits in a call that has got [`Answer::Later`].
    pub fn is_waiting(&self, tid: i32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| matches!(thread.state, State::Asks(Question::Call(Some(_)))))
    }

    /// Whether this new thread or process is traced, even if no event has named it.
    pub fn has_child(&self, tid: i32) -> bool {
        sys::peek(tid).is_ok()
    }

    /// Answers [`Event::Forked`]: removes the child, which must not have run, and has the thread make its call again. `pidfd` is the address at
    /// which the call has stored one. If this fails, the process is killed.
    pub fn undo_fork(&mut self, tid: i32, child: i32, pidfd: Option<u64>) -> io::Result<()> {
        let others: Vec<i32> = procfs::threads(tid).unwrap_or_default().into_iter().filter(|other| ![tid, child].contains(other)).collect();
        others.iter().chain([&tid]).try_for_each(|other| self.update(*other, |thread| thread.owes_stop = true))?;
        if undo::fork(tid, child, pidfd, &others).is_err() {
            let _ = sys::kill(tid, libc::SIGKILL);
        }
        self.remove(child)?;
        if self.has_child(tid) { self.answer(tid, Answer::Continue) } else { self.remove(tid) }
    }

    /// From now on this signal comes from that PID and user whenever PID 1 sends it by kill(2). That does not hold for
    /// signalfd(2), which causes no stop.
    pub fn name_sender(&mut self, signal: i32, sender: (i32, u32)) {
        self.senders.insert(signal, sender);
    }

    /// Whether job control has stopped this thread.
    pub fn is_stopped(&self, tid: i32) -> bool {
        self.stopping.contains(&tid) || self.threads.get(&tid).is_some_and(|thread| thread.is_group_stopped)
    }

    /// The next event, with its thread. `None` if there is none now.
    pub fn poll(&mut self) -> io::Result<Option<(i32, Event)>> {
        self.take_back();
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

    /// For a thread that waits in a call which a file server is about to end. Returns false if it does not.
    pub fn catch(&mut self, tid: i32, catch: Catch) -> io::Result<bool> {
        if self.threads.get(&tid).is_none_or(|thread| thread.state != State::Running) {
            return Ok(false);
        }
        self.update(tid, |thread| thread.ending = Some(Ending::Caught(catch))).map(|()| true)
    }

    /// Lets the call of a suspended thread fail with `errno`, or lets it take the signal for which it was suspended. Any other thread is left alone.
    pub fn fail(&mut self, tid: i32, errno: i32) -> io::Result<()> {
        match self.threads.get(&tid) {
            Some(thread) if thread.awaits_signal => self.repeat(tid),
            Some(thread) if thread.is_suspended || thread.ending == Some(Ending::Caught(Catch::Suspend)) => {
                self.complete(tid, -i64::from(errno))
            }
            _ => Ok(()),
        }
    }

    /// Lets an interrupted call return `result` instead of being made again. Its thread must not have run since.
    pub fn complete(&mut self, tid: i32, result: i64) -> io::Result<()> {
        self.update(tid, |thread| (thread.ending, thread.is_suspended) = (Some(Ending::Result(result)), false))
    }

    /// Lets a suspended thread make its call again.
    pub fn repeat(&mut self, tid: i32) -> io::Result<()> {
        self.update(tid, |thread| (thread.is_suspended, thread.awaits_signal) = (false, false))
    }

    /// Begins to stop threads. The caller must go on answering events until [`Self::grant`] returns the hold. Calls that have not been reported
    /// yet are made after it.
    pub fn hold(&mut self, scope: &Scope) -> io::Result<HoldId> {
        let (threads, grows) = match scope {
            Scope::Thread(tid) => (vec![*tid], false),
            Scope::Process(pid) => (procfs::threads(*pid).unwrap_or_default(), true),
            Scope::Trees(roots) => (threads_below(roots), true),
        };
        let id = HoldId(self.next_hold);
        self.next_hold += 1;
        self.holds.insert(id, Hold { threads: threads.iter().copied().collect(), grows, is_granted: false });
        threads.into_iter().try_for_each(|tid| self.update(tid, |_| ())).map(|()| id)
    }

    /// The next hold whose threads have all stopped or ended. The smallest comes first: it may have to finish a call that it has interrupted.
    pub fn grant(&mut self) -> Option<HoldId> {
        let is_taken = |tid: &i32| self.holds.values().any(|hold| hold.is_granted && hold.threads.contains(tid));
        let is_held = |tid: &i32| self.threads.get(tid).is_some_and(|thread| thread.state == State::Held);
        // The end of a main thread is reported only after that of the others.
        let has_survivors = |tid: i32| process_of(tid) == Some(tid) && procfs::threads(tid).is_ok_and(|all| all.iter().any(is_held));
        let is_ready = |tid: &i32| match self.threads.get(tid).map(|thread| thread.state) {
            Some(State::Held) => !is_taken(tid),
            Some(State::Exiting) => has_survivors(*tid),
            state => state.is_none(),
        };
        let complete = self.holds.iter().filter(|(_, hold)| !hold.is_granted && hold.threads.iter().all(is_ready));
        let id = *complete.min_by_key(|(_, hold)| hold.threads.len())?.0;
        self.holds.get_mut(&id)?.is_granted = true;
        Some(id)
    }

    /// Whether a hold can never be granted, because one of its threads waits for a suspended child of vfork(2).
    pub fn is_hopeless(&self, id: HoldId) -> bool {
        let blocks = |thread: &Thread| thread.is_suspended && thread.blocks.is_some_and(|parent| self.has(id, parent));
        self.threads.values().any(blocks)
    }

    /// Whether this thread belongs to a hold.
    pub fn has(&self, id: HoldId, tid: i32) -> bool {
        self.holds.get(&id).is_some_and(|hold| hold.threads.contains(&tid))
    }

    /// Before the threads of a granted hold are dumped: their images get the rest of each timeout.
    pub fn shorten_waits(&mut self, id: HoldId) -> io::Result<()> {
        let is_waiting = |(_, thread): &(i32, &Thread)| thread.state == State::Held && thread.calls.is_in_timed_wait();
        let mut libraries = BTreeMap::<_, Library>::new();
        for tid in self.members(id).filter(is_waiting).map(|(tid, _)| tid).collect::<Vec<_>>() {
            let Some(thread) = self.threads.get_mut(&tid) else { continue };
            thread.calls.shorten(tid, libraries.entry(process_of(tid)).or_default()).or_else(|error| unless_killed(tid, error))?;
        }
        Ok(())
    }

    /// Makes each thread of a process pass a stop, at which it repeats a call that has been ended without one.
    pub fn repeat_waits(&mut self, pid: i32) -> io::Result<()> {
        procfs::threads(pid).unwrap_or_default().into_iter().try_for_each(|tid| self.update(tid, |thread| thread.owes_stop = true))
    }

    /// Parks the threads of a granted hold, and detaches from them. If one of them cannot be parked, all stay held.
    pub fn park(&mut self, id: HoldId) -> io::Result<()> {
        let (mut all, mut places) = (Vec::new(), Places::default());
        for (tid, thread) in self.members(id).filter(|(_, thread)| thread.state == State::Held) {
            match Saved::of(tid, thread.calls, &mut places) {
                Ok(saved) => all.push((tid, saved)),
                Err(error) => unless_killed(tid, error)?,
            }
        }
        for (tid, saved) in all {
            let Some(thread) = self.threads.get_mut(&tid) else { continue };
            thread.parked = Some(saved);
            saved.park(tid).and_then(|()| sys::detach(tid, 0)).map(|()| thread.state = State::Lent).or_else(ignore_gone)?;
        }
        Ok(())
    }

    /// What the parked threads of a hold were doing.
    pub fn parked(&self, id: HoldId) -> Parked {
        Parked(self.members(id).filter_map(|(tid, thread)| Some((tid, thread.parked?))).collect())
    }

    /// Ends or cancels a hold. Its parked threads are traced again as soon as they have no other tracer.
    pub fn release(&mut self, id: HoldId) -> io::Result<()> {
        let Some(hold) = self.holds.remove(&id) else { return Ok(()) };
        for tid in &hold.threads {
            let is_lent = self.threads.get(tid).is_some_and(|thread| thread.state == State::Lent);
            self.overdue.extend((hold.is_granted && is_lent).then_some(*tid));
            self.update(*tid, |_| ())?;
        }
        self.take_back();
        Ok(())
    }

    /// Ends a hold whose parked threads never come back.
    pub fn abandon(&mut self, id: HoldId) -> io::Result<()> {
        let lent: Vec<i32> = self.members(id).filter(|(_, thread)| thread.state == State::Lent).map(|(tid, _)| tid).collect();
        lent.into_iter().try_for_each(|tid| self.remove(tid))?;
        self.release(id)
    }

    fn members(&self, id: HoldId) -> impl Iterator<Item = (i32, &Thread)> {
        self.holds.get(&id).into_iter().flat_map(|hold| &hold.threads).filter_map(|tid| Some((*tid, self.threads.get(tid)?)))
    }

    fn take_back(&mut self) {
        let overdue = std::mem::take(&mut self.overdue);
        let leaders: Vec<i32> = overdue.iter().copied().filter(|tid| process_of(*tid) == Some(*tid) && self.note_stop(*tid)).collect();
        for tid in leaders.iter().flat_map(|pid| procfs::threads(*pid).unwrap_or_default()).filter(|tid| !leaders.contains(tid)) {
            self.threads.entry(tid).and_modify(|thread| thread.awaits_leader |= overdue.contains(&tid));
        }
        self.overdue = overdue.into_iter().filter(|tid| self.attach(*tid).is_err()).collect();
    }

    /// Changes a thread, and stops or resumes it accordingly.
    fn update(&mut self, tid: i32, change: impl FnOnce(&mut Thread)) -> io::Result<()> {
        let Some(thread) = self.threads.get_mut(&tid) else { return Ok(()) };
        change(thread);
        let needs = |hold: &Hold| hold.threads.contains(&tid) && thread.blocks.is_none_or(|parent| !hold.threads.contains(&parent));
        thread.is_wanted = self.holds.values().any(needs);
        thread.update(tid).or_else(|error| unless_killed(tid, error))
    }

    fn remove(&mut self, tid: i32) -> io::Result<()> {
        self.threads.remove(&tid);
        self.overdue.remove(&tid);
        self.holds.values_mut().for_each(|hold| _ = hold.threads.remove(&tid));
        self.end_stopping(tid)?;
        self.unblock(tid)
    }

    /// The main thread of this process has stopped or ended, or has lost its `SIGSTOP`.
    fn end_stopping(&mut self, pid: i32) -> io::Result<()> {
        let threads = self.stopping.remove(&pid).then(|| procfs::threads(pid).unwrap_or_default()).into_iter().flatten();
        threads.into_iter().try_for_each(|tid| self.update(tid, |thread| thread.awaits_leader = false))
    }

    fn on_stop(&mut self, tid: i32, stop: Stop) -> io::Result<Option<Event>> {
        let is_new = || Thread { is_wanted: self.holds.values().any(|hold| hold.threads.contains(&tid)), ..Thread::default() };
        let thread = self.threads.entry(tid).or_insert_with(is_new);
        // The thread has been killed during its loan, and a new one has its ID.
        if thread.state == State::Lent {
            *thread = Thread::default();
            self.overdue.remove(&tid);
        }
        match stop {
            Stop::Ended(end) => self.remove(tid).map(|()| Some(Event::Ended(end))),
            Stop::Event { event: event @ (libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE), .. } => {
                let child = sys::event_message(tid)? as i32;
                thread.is_watched = false;
                thread.has_siblings |= event == libc::PTRACE_EVENT_CLONE;
                let asked = thread.ask(Question::Other, Event::Forked(child));
                self.adopt(tid, child, event).and(asked)
            }
            Stop::Event { event: libc::PTRACE_EVENT_VFORK_DONE, .. } => {
                thread.resume(tid, 0)?;
                self.unblock(tid).map(|()| None)
            }
            Stop::Event { event: libc::PTRACE_EVENT_EXEC, .. } => {
                // Another thread than the main one takes over the ID of that.
                let former = sys::event_message(tid)? as i32;
                let Thread { is_watched, blocks, .. } = self.threads.remove(&former).unwrap_or_default();
                self.overdue.remove(&tid);
                self.threads.insert(tid, Thread { state: State::Asks(Question::Other), is_watched, blocks, ..Thread::default() });
                self.update(tid, |_| ()).map(|()| Some(Event::Executed(former)))
            }
            Stop::Event { event: libc::PTRACE_EVENT_STOP, signal } if self.stopping.contains(&tid) => {
                let is_over = signal != libc::SIGTRAP || !procfs::status(tid).is_ok_and(|status| has_pending_stop(&status));
                let event = thread.on_stop(tid, stop, self.cpuid)?;
                if is_over { self.end_stopping(tid).map(|()| event) } else { Ok(event) }
            }
            Stop::Signal(signal) => {
                let mut info = sys::signal_info(tid)?;
                if let Some(named) = with_sender(&self.senders, info) {
                    info = named;
                    sys::set_signal_info(tid, info)?;
                }
                thread.ask(Question::Signal(signal), Event::Signal(info))
            }
            Stop::Syscall if thread.is_exposed && !self.senders.is_empty() => {
                name_awaited_sender(&self.senders, tid)?;
                thread.on_stop(tid, stop, self.cpuid)
            }
            _ => thread.on_stop(tid, stop, self.cpuid),
        }
    }

    /// Adds a new thread or process to the holds of its creator. It may have run already, created others, or ended.
    fn adopt(&mut self, creator: i32, child: i32, event: i32) -> io::Result<()> {
        if sys::peek(child).is_ok() {
            let thread = self.threads.entry(child).or_default();
            thread.blocks = (event == libc::PTRACE_EVENT_VFORK).then_some(creator);
            thread.has_siblings |= event == libc::PTRACE_EVENT_CLONE;
        }
        let mut new = Vec::new();
        for hold in self.holds.values_mut().filter(|hold| hold.grows && hold.threads.contains(&creator)) {
            new = threads_below(&[child]);
            hold.threads.extend(&new);
        }
        new.into_iter().try_for_each(|tid| self.update(tid, |_| ()))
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
        self.repeat_waits(parent)
    }
}

/// `None` unless init has sent this signal for another.
fn with_sender(senders: &Senders, info: SigInfo) -> Option<SigInfo> {
    let (pid, uid) = *senders.get(&info.signo).filter(|_| (info.code, info.pid) == (libc::SI_USER, 1))?;
    Some(info.from_sender(pid, uid))
}

/// Corrects what sigwaitinfo(2) has stored, if the thread is returning from that call with a signal.
fn name_awaited_sender(senders: &Senders, tid: i32) -> io::Result<()> {
    let registers = sys::registers(tid)?;
    if let Some(place) = place_of_info(&Call::of(&registers)).filter(|_| registers.rax.cast_signed() > 0)
        && let Some([signo, code, sender]) = sys::read_words(tid, place)
        && let Some(named) = with_sender(senders, SigInfo::sent(signo as i32, code as i32, sender as i32))
    {
        // Another thread may have unmapped it.
        let _ = sys::write_memory(tid, place, &named.to_bytes());
    }
    Ok(())
}

/// The threads of these processes and of their descendants.
fn threads_below(roots: &[i32]) -> Vec<i32> {
    let (mut pending, mut seen, mut threads) = (roots.to_vec(), BTreeSet::new(), Vec::new());
    while let Some(pid) = pending.pop() {
        for tid in seen.insert(pid).then(|| procfs::threads(pid).unwrap_or_default()).into_iter().flatten() {
            pending.extend(procfs::children(pid, tid).unwrap_or_default());
            threads.push(tid);
        }
    }
    threads
}

fn process_of(tid: i32) -> Option<i32> {
    procfs::number(&status(tid).ok()?, "Tgid")
}

fn has_pending_stop(status: &procfs::Status) -> bool {
    status.pending >> (libc::SIGSTOP - 1) & 1 != 0
}

/// A stopped thread leaves its stop only if it is killed. Each request for it can fail then.
fn unless_killed(tid: i32, error: io::Error) -> io::Result<()> {
    ignore_gone(error).or_else(|error| if sys::registers(tid).is_ok() { Err(error) } else { Ok(()) })
}
