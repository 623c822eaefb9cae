//! A model test of the order of changes: whoever has seen a change, or a message sent after it, also sees all that were complete before it.
//!
//! Home and two guests write and rename the files of one directory. The guests use the real [`Names`](super::names::Names),
//! [`Barrier`](crate::holder::order::barrier::Barrier) and [`Behind`](super::behind::Behind), and home the real change log. The kernels, home's threads and the
//! streams are modelled, and their steps are interleaved at random. Leases and the contents of files are left out: a file's size is its version.

mod guest;
mod home;

use proptest::prelude::*;

use self::guest::{Guest, Operation};
use self::home::Home;

const DIRECTORY: u64 = 10;
const NAMES: [&[u8]; 3] = [b"a", b"b", b"c"];
const GUESTS: usize = 2;

/// Indices are taken modulo the number of choices.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// A process at home changes the file with this name.
    Write(usize),
    Create(usize),
    Rename(usize, usize),
    /// For this guest.
    EndWatch(usize),
    Overflow(usize),
    Begin(usize, Operation),
    /// One of home's threads takes the next step of a call of the guest.
    Serve(usize, usize),
    Receive(usize),
    Invalidate(usize),
    Store(usize),
}

struct Model {
    home: Home,
    guests: [Guest; GUESTS],
}

impl Model {
    fn step(&mut self, event: Event) {
        let Self { home, guests } = self;
        match event {
            Event::Write(name) => home.write_by_name(name),
            Event::Create(name) => home.create(name),
            Event::Rename(from, to) => _ = home.rename(None, from, to),
            Event::EndWatch(guest) => home.end_watch(guest),
            Event::Overflow(guest) => home.overflow(guest),
            Event::Begin(guest, operation) => guests[guest].begin(home, operation),
            Event::Serve(guest, call) => home.serve(guest, call),
            Event::Receive(guest) => guests[guest].receive(home),
            Event::Invalidate(guest) => guests[guest].invalidate(home),
            Event::Store(guest) => guests[guest].store(home),
        }
    }

    /// Completes all that has begun.
    fn settle(&mut self) {
        for _ in 0..1000 {
            if self.home.is_idle() && self.guests.iter().all(Guest::is_idle) {
                return;
            }
            for guest in 0..GUESTS {
                [Event::Store(guest), Event::Serve(guest, 0), Event::Receive(guest), Event::Invalidate(guest)]
                    .into_iter()
                    .for_each(|event| self.step(event));
            }
        }
        panic!("deadlock");
    }

    /// Each guest gets a message from home, and then looks at everything twice.
    fn look_at_all(&mut self) {
        let names = || (0..NAMES.len()).map(Operation::Lookup);
        let operations = [Operation::Hear].into_iter().chain(names()).chain((0..8).map(Operation::Stat)).chain(names());
        for operation in operations {
            self.settle();
            (0..GUESTS).for_each(|guest| self.step(Event::Begin(guest, operation)));
        }
        self.settle();
    }
}

impl Event {
    /// Chooses by the bytes of a random number. Generating an event with proptest's combinators takes ten times as long as running it.
    fn from_random(random: u32) -> Self {
        let [kind, guest, first, second] = random.to_le_bytes().map(usize::from);
        let (guest, name, other) = (guest % GUESTS, first % NAMES.len(), second % NAMES.len());
        match kind {
            0..6 => Self::Write(name),
            6..12 => Self::Create(name),
            12..18 => Self::Rename(name, other),
            18 => Self::EndWatch(guest),
            19 => Self::Overflow(guest),
            20..38 => Self::Begin(guest, Operation::Lookup(name)),
            38..50 => Self::Begin(guest, Operation::Stat(first)),
            50..53 => Self::Begin(guest, Operation::StatDirectory),
            53..59 => Self::Begin(guest, Operation::Write(first)),
            59..65 => Self::Begin(guest, Operation::Rename(name, other)),
            65..68 => Self::Begin(guest, Operation::Hear),
            68..71 => Self::Begin(guest, Operation::Tell),
            71..79 => Self::Store(guest),
            79..109 => Self::Invalidate(guest),
            109..159 => Self::Receive(guest),
            _ => Self::Serve(guest, first),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 5000, ..ProptestConfig::with_cases(2000) })]

    #[test]
    fn no_guest_sees_a_change_before_an_earlier_one(
        is_warm: bool,
        events in proptest::collection::vec(any::<u32>().prop_map(Event::from_random), 0..200),
    ) {
        let mut model = Model { home: Home::new(), guests: std::array::from_fn(Guest::new) };
        if is_warm {
            model.look_at_all();
        }
        events.into_iter().for_each(|event| model.step(event));
        model.look_at_all();
    }
}
