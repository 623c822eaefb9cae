//! A model of a home and two holders, with the real [`Gate`]s. The kernels, threads and streams are modelled, and take their steps in random order.
//!
//! Each effect remembers all that its sender had caused or seen. A process that sees it must then find each of these that is meant for it. Files
//! are rows of a table, so a lock is a file that is changed without write-behind, and an exit is output. `order_model.rs` in `mosix-files` has the
//! details of names and attributes.

use std::collections::{BTreeSet, VecDeque};

use mosix_protocol::order::Gate;
use proptest::prelude::*;
use proptest::test_runner::{TestError, TestRunner};

const FILES: usize = 3;
const GUESTS: usize = 2;

/// An index into [`Model::effects`].
type Id = usize;

/// The steps of the rule. The tests leave each out in turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    ChangeCollectsOutput,
    ChangeAwaitsOutput,
    ChangeAwaitsWrites,
    OutputAwaitsWrites,
    SignalAwaitsChanges,
    AnswerAwaitsChanges,
    AnswerCollectsSignals,
    AnswerAwaitsSignals,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    /// A write to this file, or a rename onto it.
    Change(usize),
    /// Output or the exit of a guest.
    Output,
    /// A signal or input for this guest.
    Signal(usize),
}

struct Effect {
    kind: Kind,
    past: BTreeSet<Id>,
}

/// A system call of a guest.
#[derive(Debug, Clone, Copy)]
enum Call {
    Read(usize),
    /// Returns before home has done it.
    Write(usize),
    /// Renames the first file onto the second one.
    Rename(usize, usize),
    Lock(usize),
    Print,
    TakeSignal,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    HomeChanges(usize),
    HomeReads(usize),
    HomeSignals,
    HomeTakesOutput,
    Call(Call),
    /// All further steps are those of the shims, init and the file server.
    InitReads,
    InitSends,
    InitReceives,
    DeputyReceives,
    DeputyCollects,
    HomeServes,
    ServerReceives,
    KernelDrops,
}

const SYSTEM: [Step; 8] = [
    Step::InitReads,
    Step::InitSends,
    Step::InitReceives,
    Step::DeputyReceives,
    Step::DeputyCollects,
    Step::HomeServes,
    Step::ServerReceives,
    Step::KernelDrops,
];

/// On the group stream.
enum Message {
    Effect(Id),
    Echo(u64),
    Mark(u64),
}

enum Question {
    Read(usize),
    Store(Id),
    Change(Vec<Id>),
    Check(u64),
}

enum Answer {
    Changed(usize),
    Mark(u64),
    Read(usize, Vec<Id>),
    Stored,
    Done,
    Checked(u64),
}

/// What waits until the kernel has dropped stale files.
enum Waiter {
    Read(usize, Vec<Id>),
    Refresh(u64),
}

#[derive(Default)]
struct Process {
    past: BTreeSet<Id>,
    /// Output or signals that its kernel has for it, and that it has taken.
    pending: VecDeque<Id>,
    taken: BTreeSet<Id>,
}

#[derive(Default)]
struct Guest {
    process: Process,
    is_in_call: bool,
    cache: [Option<Vec<Id>>; FILES],
    /// Effects in the kernels that have no position yet.
    pipe: VecDeque<Id>,
    stub: VecDeque<Id>,
    events: VecDeque<usize>,
    /// The streams.
    to_deputy: VecDeque<Message>,
    to_init: VecDeque<Message>,
    questions: VecDeque<Question>,
    answers: VecDeque<Answer>,
    /// The last positions of the lanes.
    outputs: u64,
    writes: u64,
    stored: u64,
    refreshes: u64,
    marks: u64,
    needed_mark: u64,
    stale: VecDeque<usize>,
    dropped: u64,
    after_output: Gate<Call>,
    after_writes: Gate<Vec<Id>>,
    output_after_writes: Gate<Message>,
    after_refresh: Gate<Message>,
    after_drops: Gate<(u64, Waiter)>,
    after_signals: Gate<(usize, Vec<Id>)>,
}

#[derive(Default)]
struct Model {
    missing: Option<Part>,
    effects: Vec<Effect>,
    files: [Vec<Id>; FILES],
    home: Process,
    guests: [Guest; GUESTS],
}

type Checked = Result<(), TestCaseError>;

fn cause(effects: &mut Vec<Effect>, process: &mut Process, kind: Kind) -> Id {
    effects.push(Effect { kind, past: process.past.clone() });
    process.past.insert(effects.len() - 1);
    effects.len() - 1
}

impl Model {
    fn has(&self, part: Part) -> bool {
        self.missing != Some(part)
    }

    /// The process of a guest, or else of home, sees these effects, which are all of `file` if it has read one.
    fn see(&mut self, guest: Option<usize>, file: Option<usize>, seen: &[Id]) -> Checked {
        let process = guest.map_or(&mut self.home, |guest| &mut self.guests[guest].process);
        for id in &process.past {
            prop_assert!(!matches!(self.effects[*id].kind, Kind::Change(own) if Some(own) == file) || seen.contains(id), "stale read");
        }
        process.past.extend(seen.iter().flat_map(|id| self.effects[*id].past.iter().chain([id])));
        for id in &process.past {
            let is_its = match self.effects[*id].kind {
                Kind::Change(_) => false,
                Kind::Output => guest.is_none(),
                Kind::Signal(receiver) => guest == Some(receiver),
            };
            prop_assert!(!is_its || process.pending.contains(id) || process.taken.contains(id), "a message was overtaken");
        }
        Ok(())
    }

    fn take(&mut self, guest: Option<usize>) -> Checked {
        let process = guest.map_or(&mut self.home, |guest| &mut self.guests[guest].process);
        let Some(id) = process.pending.pop_front() else { return Ok(()) };
        process.taken.insert(id);
        self.see(guest, None, &[id])
    }

    fn apply(&mut self, id: Id, by: Option<usize>) {
        let Kind::Change(file) = self.effects[id].kind else { return };
        self.files[file].push(id);
        (0..GUESTS).filter(|other| Some(*other) != by).for_each(|other| self.guests[other].events.push_back(file));
    }

    fn step(&mut self, number: usize, step: Step) -> Checked {
        let (changes_await_output, output_awaits_writes) = (self.has(Part::ChangeAwaitsOutput), self.has(Part::OutputAwaitsWrites));
        let guest = &mut self.guests[number];
        match step {
            Step::HomeChanges(file) => {
                let id = cause(&mut self.effects, &mut self.home, Kind::Change(file));
                self.apply(id, None);
            }
            Step::HomeReads(file) => self.see(None, Some(file), &self.files[file].clone())?,
            Step::HomeSignals => guest.stub.push_back(cause(&mut self.effects, &mut self.home, Kind::Signal(number))),
            Step::HomeTakesOutput => self.take(None)?,
            Step::Call(_) if guest.is_in_call => {}
            Step::Call(Call::Print) => guest.pipe.push_back(cause(&mut self.effects, &mut guest.process, Kind::Output)),
            Step::Call(Call::TakeSignal) => self.take(Some(number))?,
            Step::Call(Call::Read(file)) => match guest.cache[file].clone() {
                Some(contents) => self.see(Some(number), Some(file), &contents)?,
                None => guest.ask(Question::Read(file)),
            },
            Step::Call(change) => {
                guest.is_in_call = true;
                if self.missing != Some(Part::ChangeCollectsOutput) {
                    guest.read_pipe(output_awaits_writes);
                }
                guest.after_output.hold(if changes_await_output { guest.outputs } else { 0 }, change);
                guest.after_output.request().into_iter().for_each(|count| guest.output_after_writes.hold_last(0, Message::Echo(count)));
            }
            Step::InitReads => guest.read_pipe(output_awaits_writes),
            Step::InitSends => guest.to_deputy.extend(guest.output_after_writes.release()),
            Step::InitReceives => self.init_receives(number),
            Step::DeputyReceives => match guest.to_deputy.pop_front() {
                Some(Message::Effect(id)) => self.home.pending.push_back(id),
                echo => guest.to_init.extend(echo),
            },
            Step::DeputyCollects => guest.collect_signals(),
            Step::HomeServes => self.serve(number),
            Step::ServerReceives => self.server_receives(number),
            Step::KernelDrops => {
                if let Some(file) = guest.stale.pop_front() {
                    (guest.cache[file], guest.dropped) = (None, guest.dropped + 1);
                    guest.after_drops.reach(guest.dropped);
                }
            }
        }
        self.release(number)
    }

    fn init_receives(&mut self, number: usize) {
        let (awaits_changes, guest) = (self.has(Part::SignalAwaitsChanges), &mut self.guests[number]);
        match guest.to_init.pop_front() {
            Some(Message::Echo(count)) => guest.after_output.reach(count),
            Some(signal @ Message::Effect(_)) if awaits_changes => guest.after_refresh.hold_last(guest.refreshes + 1, signal),
            Some(message) => guest.after_refresh.hold_last(0, message),
            None => {}
        }
        if let Some(refresh) = guest.after_refresh.request() {
            guest.refreshes = refresh;
            guest.questions.push_back(Question::Check(refresh));
        }
    }

    fn serve(&mut self, number: usize) {
        let answer = match self.guests[number].questions.pop_front() {
            Some(Question::Read(file)) => Answer::Read(file, self.files[file].clone()),
            Some(Question::Store(id)) => {
                self.apply(id, Some(number));
                Answer::Stored
            }
            Some(Question::Change(ids)) => {
                ids.into_iter().for_each(|id| self.apply(id, Some(number)));
                Answer::Done
            }
            Some(Question::Check(refresh)) => Answer::Checked(refresh),
            None => return,
        };
        let (collects_signals, guest) = (self.has(Part::AnswerCollectsSignals), &mut self.guests[number]);
        if collects_signals {
            guest.collect_signals();
        }
        guest.marks += 1;
        guest.to_init.push_back(Message::Mark(guest.marks));
        guest.answers.extend(guest.events.drain(..).map(Answer::Changed).chain([Answer::Mark(guest.marks), answer]));
    }

    fn server_receives(&mut self, number: usize) {
        let (awaits_changes, guest) = (self.has(Part::AnswerAwaitsChanges), &mut self.guests[number]);
        let drops = guest.dropped + guest.stale.len() as u64;
        match guest.answers.pop_front() {
            Some(Answer::Changed(file)) => guest.stale.push_back(file),
            Some(Answer::Mark(mark)) if self.missing != Some(Part::AnswerAwaitsSignals) => guest.needed_mark = mark,
            Some(Answer::Read(file, contents)) => {
                guest.after_drops.hold(if awaits_changes { drops } else { 0 }, (guest.needed_mark, Waiter::Read(file, contents)));
            }
            // The signals before the mark may be waiting for this refresh.
            Some(Answer::Checked(refresh)) => guest.after_drops.hold(drops, (0, Waiter::Refresh(refresh))),
            Some(Answer::Stored) => {
                guest.stored += 1;
                guest.after_writes.reach(guest.stored);
                guest.output_after_writes.reach(guest.stored);
            }
            Some(Answer::Done) => guest.is_in_call = false,
            Some(Answer::Mark(_)) | None => {}
        }
    }

    /// Lets pass all that the gates of a holder allow.
    fn release(&mut self, number: usize) -> Checked {
        let (awaits_writes, guest) = (self.has(Part::ChangeAwaitsWrites), &mut self.guests[number]);
        while let Some(call) = guest.after_output.release() {
            let files = match call {
                Call::Rename(from, to) => vec![from, to],
                Call::Write(file) | Call::Lock(file) => vec![file],
                Call::Read(_) | Call::Print | Call::TakeSignal => Vec::new(),
            };
            files.iter().for_each(|file| guest.cache[*file] = None);
            let ids: Vec<Id> = files.into_iter().map(|file| cause(&mut self.effects, &mut guest.process, Kind::Change(file))).collect();
            if matches!(call, Call::Write(_)) {
                (guest.writes, guest.is_in_call) = (guest.writes + 1, false);
                guest.questions.extend(ids.into_iter().map(Question::Store));
            } else {
                guest.after_writes.hold(if awaits_writes { guest.writes } else { 0 }, ids);
            }
        }
        while let Some(ids) = guest.after_writes.release() {
            // Home's threads may take a call before earlier ones.
            guest.questions.push_front(Question::Change(ids));
        }
        while let Some((mark, waiter)) = guest.after_drops.release() {
            match waiter {
                Waiter::Read(file, contents) => guest.after_signals.hold(mark, (file, contents)),
                Waiter::Refresh(refresh) => guest.after_refresh.reach(refresh),
            }
        }
        while let Some(message) = guest.after_refresh.release() {
            match message {
                Message::Effect(id) => guest.process.pending.push_back(id),
                Message::Mark(mark) => guest.after_signals.reach(mark),
                Message::Echo(_) => {}
            }
        }
        let Some((file, contents)) = guest.after_signals.release() else { return Ok(()) };
        // The real cache compares positions to find out whether a change has overtaken the answer.
        (guest.cache[file], guest.is_in_call) = (Some(contents.clone()).filter(|contents| *contents == self.files[file]), false);
        self.see(Some(number), Some(file), &contents)
    }

    /// Completes all that has begun, and reads everything.
    fn finish(&mut self) -> Checked {
        for file in 0..=FILES {
            while self.guests.iter().any(|guest| !guest.is_idle()) {
                let before = self.guests.each_ref().map(Guest::backlog);
                (0..GUESTS).flat_map(|guest| SYSTEM.map(|step| (guest, step))).try_for_each(|(guest, step)| self.step(guest, step))?;
                prop_assert!(before != [0; GUESTS] || self.guests.iter().all(Guest::is_idle), "deadlock");
            }
            (0..GUESTS).filter(|_| file < FILES).try_for_each(|guest| self.step(guest, Step::Call(Call::Read(file))))?;
        }
        Ok(())
    }
}

impl Guest {
    fn ask(&mut self, question: Question) {
        self.is_in_call = true;
        self.questions.push_back(question);
    }

    fn read_pipe(&mut self, awaits_writes: bool) {
        for id in self.pipe.drain(..) {
            self.outputs += 1;
            self.output_after_writes.hold_last(if awaits_writes { self.writes } else { 0 }, Message::Effect(id));
        }
    }

    fn collect_signals(&mut self) {
        self.to_init.extend(self.stub.drain(..).map(Message::Effect));
    }

    /// The number of things for which a step of the system is possible.
    fn backlog(&self) -> usize {
        let streams = self.to_deputy.len() + self.to_init.len() + self.questions.len() + self.answers.len();
        let sendable = if self.stored == self.writes { self.output_after_writes.len() } else { 0 };
        self.pipe.len() + self.stub.len() + self.stale.len() + streams + sendable
    }

    fn is_idle(&self) -> bool {
        self.backlog() == 0 && !self.is_in_call && self.after_refresh.is_empty()
    }
}

/// Chooses by the bytes of a random number. Generating a step with proptest's combinators takes longer than running it.
fn step_from(random: u32) -> (usize, Step) {
    let [kind, guest, first, second] = random.to_le_bytes().map(usize::from);
    let (file, other) = (first % FILES, second % FILES);
    let step = match kind % 64 {
        0..2 => Step::HomeChanges(file),
        2..5 => Step::HomeReads(file),
        5 => Step::HomeSignals,
        6 => Step::HomeTakesOutput,
        7..13 => Step::Call(Call::Read(file)),
        13 => Step::Call(Call::Write(file)),
        14 if file != other => Step::Call(Call::Rename(file, other)),
        14 => Step::Call(Call::Lock(file)),
        15 => Step::Call(Call::Print),
        16..18 => Step::Call(Call::TakeSignal),
        18..26 => Step::ServerReceives,
        _ => SYSTEM[first % SYSTEM.len()],
    };
    (guest % GUESTS, step)
}

fn run(missing: Option<Part>, cases: u32) -> Result<(), TestError<Vec<(usize, Step)>>> {
    let max_shrink_iters = if missing.is_some() { 0 } else { 20_000 };
    let config = ProptestConfig { cases, max_shrink_iters, failure_persistence: None, ..ProptestConfig::default() };
    TestRunner::new(config).run(&proptest::collection::vec(any::<u32>().prop_map(step_from), 0..400), |steps| {
        let mut model = Model { missing, ..Model::default() };
        steps.into_iter().try_for_each(|(guest, step)| model.step(guest, step))?;
        model.finish()
    })
}

#[test]
fn no_effect_overtakes_an_earlier_one() {
    run(None, 3000).unwrap();
}

#[test]
fn each_part_of_the_rule_is_needed() {
    use Part::*;
    let outbound = [ChangeCollectsOutput, ChangeAwaitsOutput, ChangeAwaitsWrites, OutputAwaitsWrites];
    for part in outbound.into_iter().chain([SignalAwaitsChanges, AnswerAwaitsChanges, AnswerCollectsSignals, AnswerAwaitsSignals]) {
        assert!(run(Some(part), 100_000).is_err(), "{part:?}");
    }
}
