//! Random schedules of broken connections, stopped guests and delayed messages: each part must be read exactly once and in order.

use proptest::prelude::*;

use super::*;

const PART_BYTES: usize = 4;

/// Messages to, from and between home's deputies.
enum Message {
    Join(u32),
    Joined(u32),
    Returned(u32, u64, VecDeque<Vec<u8>>),
    Written(Vec<u8>),
    Follow(u32),
    Open(u32, usize),
    Read(Vec<u8>),
    Parted(u32, usize, u64),
    Wants(usize),
    Given(u32, u64),
}

#[derive(Clone, Copy)]
enum Queue {
    ToWriter,
    FromWriter,
    ToReader,
    FromReader,
    /// Between the two deputies at home.
    ToReadersDeputy,
    ToWritersDeputy,
}

/// Both holders, their connection, and home with its pipe.
#[derive(Default)]
struct World {
    queues: [VecDeque<Message>; 6],
    written: u32,
    read: Vec<u32>,
    writer: Option<(u32, Writer)>,
    reader: Option<(u32, Reader)>,
    /// Parts and acknowledgements in transit; `None` if the connection is broken.
    connection: Option<(VecDeque<Vec<u8>>, VecDeque<u64>)>,
    outlet: Outlet,
    backlog: VecDeque<Vec<u8>>,
    is_held: bool,
    pipe: VecDeque<Vec<u8>>,
    following: Option<u32>,
    open: Option<u32>,
    room: usize,
}

impl World {
    fn send(&mut self, queue: Queue, message: Message) {
        self.queues[queue as usize].push_back(message);
    }

    fn write(&mut self) {
        let part = self.written.to_le_bytes().to_vec();
        self.written += 1;
        match &mut self.writer {
            Some((_, writer)) => assert!(writer.put(part)),
            None => self.send(Queue::FromWriter, Message::Written(part)),
        }
    }

    fn read(&mut self, part: &[u8]) {
        self.read.push(u32::from_le_bytes(part.try_into().unwrap()));
        // The guest requests more at once.
        let cost = message_cost(PART_BYTES);
        match &mut self.reader {
            Some((_, reader)) if reader.is_open() => reader.open(cost),
            _ => self.send(Queue::FromReader, Message::Wants(cost)),
        }
    }

    fn end_writer(&mut self) {
        let Some((number, mut writer)) = self.writer.take() else { return };
        let (given, rest) = writer.end();
        self.send(Queue::FromWriter, Message::Returned(number, given, rest));
    }

    fn end_reader(&mut self) {
        let Some((number, mut reader)) = self.reader.take() else { return };
        let (room, given) = reader.end();
        self.send(Queue::FromReader, Message::Parted(number, room, given));
    }

    /// One step of the transfer between the holders. False if there was nothing to do.
    fn transfer(&mut self) -> bool {
        let Some((there, back)) = &mut self.connection else { return false };
        let mut moved = false;
        if let Some((_, writer)) = &mut self.writer {
            let part = writer.send();
            moved |= part.is_some();
            there.extend(part);
            if let Some(total) = back.pop_front() {
                assert!(writer.were_given(total).is_some());
                moved = true;
            }
        }
        let Some((_, reader)) = &mut self.reader else { return moved };
        if let Some(part) = there.pop_front() {
            assert!(reader.receive(part));
            moved = true;
        }
        back.extend(reader.tell());
        let given = reader.give();
        moved |= given.is_some();
        given.iter().for_each(|part| self.read(part));
        moved
    }

    /// One step of home's relay through the pipe. False if there was nothing to do.
    fn pump(&mut self) -> bool {
        let mut moved = false;
        if !self.is_held
            && let Some(part) = self.backlog.pop_front()
        {
            self.pipe.push_back(part);
            moved = true;
        }
        if self.backlog.is_empty()
            && let Some(number) = self.outlet.follow()
        {
            self.send(Queue::ToReadersDeputy, Message::Follow(number));
            moved = true;
        }
        if self.room > 0
            && let Some(part) = self.pipe.pop_front()
        {
            self.room = self.room.saturating_sub(message_cost(PART_BYTES));
            self.send(Queue::ToReader, Message::Read(part));
            moved = true;
        }
        if self.pipe.is_empty()
            && let Some(number) = self.following.take()
        {
            self.open = Some(number);
            let room = std::mem::take(&mut self.room);
            self.send(Queue::ToReader, Message::Open(number, room));
            moved = true;
        }
        moved
    }

    fn make_room(&mut self, room: usize) {
        match self.open {
            Some(number) => self.send(Queue::ToReader, Message::Open(number, room)),
            None => self.room += room,
        }
    }

    fn drop_overlap(&mut self) {
        if let Some(overlap) = self.outlet.overlap() {
            self.backlog.drain(..overlap);
            self.is_held = false;
        }
    }

    fn deliver(&mut self, queue: usize) -> bool {
        let Some(message) = self.queues[queue].pop_front() else { return false };
        match message {
            Message::Join(number) => {
                self.end_writer();
                if self.reader.is_none() {
                    self.connection = Some(Default::default());
                    self.writer = Some((number, Writer::default()));
                    self.reader = Some((number, Reader::default()));
                    self.send(Queue::FromWriter, Message::Joined(number));
                }
            }
            Message::Joined(number) => self.outlet.joined(number),
            Message::Returned(number, given, rest) => {
                self.is_held |= self.outlet.returned(number, given);
                self.backlog.extend(rest);
                self.drop_overlap();
            }
            Message::Written(part) => self.backlog.push_back(part),
            Message::Follow(number) => self.following = Some(number),
            Message::Open(number, room) => match &mut self.reader {
                Some((known, reader)) if *known == number => reader.open(room),
                _ => self.send(Queue::FromReader, Message::Parted(number, room, 0)),
            },
            Message::Read(part) => self.read(&part),
            Message::Parted(number, room, given) => {
                if self.open == Some(number) {
                    self.open = None;
                    self.send(Queue::ToWritersDeputy, Message::Given(number, given));
                }
                self.make_room(room);
            }
            Message::Wants(room) => self.make_room(room),
            Message::Given(number, given) => {
                self.outlet.given(number, given);
                self.drop_overlap();
            }
        }
        true
    }

    fn act(&mut self, action: u8) {
        match action {
            0..=29 => self.write(),
            30..=79 => drop(self.transfer()),
            80..=109 => drop(self.pump()),
            110..=114 => self.connection = None,
            115..=119 => self.end_writer(),
            120..=124 => self.end_reader(),
            125..=134 => {
                let number = self.outlet.begin();
                self.send(Queue::ToWriter, Message::Join(number));
            }
            _ => drop(self.deliver(action as usize % self.queues.len())),
        }
    }

    /// Runs until no more progress is possible. Holders notice a broken connection.
    fn settle(&mut self) {
        loop {
            // A holder that ends the transfer alone closes the connection.
            if self.connection.is_none() || self.writer.is_none() || self.reader.is_none() {
                self.connection = None;
                self.end_writer();
                self.end_reader();
            }
            let has_news = (0..self.queues.len()).any(|queue| self.deliver(queue));
            if !has_news && !self.pump() && !self.transfer() {
                return;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn each_part_is_read_once_and_in_order(room in 1_usize..2000, actions in prop::collection::vec(any::<u8>(), 0..600)) {
        let mut world = World { room, ..World::default() };
        actions.into_iter().for_each(|action| world.act(action));
        world.settle();
        prop_assert_eq!(world.read, (0..world.written).collect::<Vec<_>>());
    }
}

#[test]
fn data_in_flight_on_a_broken_peer_channel_goes_through_home() {
    let mut world = World { room: 1000, ..World::default() };
    world.write();
    let number = world.outlet.begin();
    world.send(Queue::ToWriter, Message::Join(number));
    world.settle();
    (0..5).for_each(|_| world.write());
    world.settle();
    assert_eq!((world.read.len(), world.pipe.len(), world.writer.is_some()), (6, 0, true));
    world.write();
    world.connection = None;
    world.write();
    world.settle();
    assert_eq!((world.read, world.writer.is_some()), ((0..8).collect(), false));
}

#[test]
fn excess_data_and_acknowledgements_are_rejected() {
    let (mut writer, mut reader) = (Writer::default(), Reader::default());
    assert!(writer.put(vec![1; 10]));
    assert_eq!(writer.were_given(1), None, "it was not sent");
    assert_eq!(writer.send(), Some(vec![1; 10]));
    assert_eq!((writer.were_given(1), writer.were_given(0)), (Some(message_cost(10)), None));
    assert!(reader.receive(vec![0; MAX_WAITING_BYTES]));
    assert!(!reader.receive(vec![0]));
    let mut reader = Reader::default();
    assert!((0..MAX_PARTS).all(|_| reader.receive(Vec::new())) && !reader.receive(Vec::new()));
}
