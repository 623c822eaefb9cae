//! The barrier against a model of a kernel that cannot drop a file while one of its reads is unanswered.

use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone, Copy)]
enum Event {
    /// Of this file, or else of a name.
    Change(Option<u64>),
    /// To a read of this file, or else to another request.
    Answer(Option<u64>),
    /// Home announces a mark.
    Mark,
    /// Init reaches the oldest one, if the changes before it have been dropped.
    Deliver,
    Start,
    /// The time is up for the lanes that reads block.
    Stall,
    Finish,
}

struct Model {
    barrier: Barrier<usize>,
    /// By the time of the change. True: a running task will drop it.
    stale: BTreeMap<usize, (Lane, bool)>,
    /// By the time of their arrival.
    answers: BTreeMap<usize, Option<Lane>>,
    /// The times of the marks that init has not reached.
    marks: BTreeSet<usize>,
}

impl Model {
    fn is_locked(&self, lane: Lane) -> bool {
        self.answers.values().any(|locked| *locked == Some(lane))
    }

    fn step(&mut self, time: usize, event: Event) {
        match event {
            Event::Change(file) => {
                let task = file.map_or(Task::Name(1, Vec::new()), Task::Contents);
                self.stale.insert(time, (Lane::of(&task), false));
                self.barrier.add([task].into());
            }
            Event::Answer(read) => {
                self.answers.insert(time, read.map(Lane::File));
                self.barrier.reveal(read.map(Lane::File), time);
            }
            Event::Mark => {
                self.marks.insert(time);
                self.barrier.expect_mark(time as u64 + 1);
            }
            Event::Deliver => {
                if let Some(mark) = self.marks.first().copied().filter(|mark| self.stale.range(..mark).next().is_none()) {
                    self.marks.remove(&mark);
                    self.barrier.reach_mark(Some(mark as u64 + 1));
                }
            }
            Event::Start => {
                let started = self.barrier.start().map(|(lane, _)| lane);
                for (_, runs) in self.stale.values_mut().filter(|(lane, _)| Some(*lane) == started) {
                    assert!(!std::mem::replace(runs, true), "a lane runs twice");
                }
            }
            Event::Stall => {
                let blocked: Vec<_> = self.stale.values().filter(|(lane, runs)| *runs && self.is_locked(*lane)).collect();
                blocked.into_iter().for_each(|(lane, _)| self.barrier.stall(*lane));
            }
            Event::Finish => {
                if let Some(&(lane, _)) = self.stale.values().find(|(lane, runs)| *runs && !self.is_locked(*lane)) {
                    self.stale.retain(|_, entry| *entry != (lane, true));
                    self.barrier.finish(lane);
                }
            }
        }
        for arrival in self.barrier.take_ready() {
            let read = self.answers[&arrival];
            let is_needed = self.stale.values().any(|(lane, _)| Some(*lane) == read);
            assert!(self.stale.range(..arrival).all(|(_, (lane, _))| is_needed && self.is_locked(*lane)), "an answer overtakes a change");
            assert!(is_needed || self.marks.range(..arrival).next().is_none(), "an answer overtakes a signal");
            self.answers.remove(&arrival);
        }
    }
}

fn event() -> impl Strategy<Value = Event> {
    let file = || proptest::option::weighted(0.8, 0..4_u64);
    let others = proptest::sample::select(vec![Event::Start, Event::Stall, Event::Finish, Event::Mark, Event::Deliver]);
    prop_oneof![3 => file().prop_map(Event::Change), 3 => file().prop_map(Event::Answer), 4 => others]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn each_answer_is_delivered_after_the_changes_that_no_read_blocks(events in proptest::collection::vec(event(), 0..30)) {
        let mut model = Model { barrier: Barrier::new(), stale: BTreeMap::new(), answers: BTreeMap::new(), marks: BTreeSet::new() };
        for (time, event) in events.into_iter().chain([Event::Start, Event::Stall, Event::Finish, Event::Deliver].repeat(40)).enumerate() {
            model.step(time, event);
        }
        prop_assert!(model.answers.is_empty() && model.stale.is_empty(), "deadlock");
    }
}
