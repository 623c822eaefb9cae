//! Home in the model: its files with all their past states, and the threads that make the guests' calls.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{DIRECTORY, GUESTS, NAMES};
use crate::home::directories::change_log::Log;
use crate::trees::protocol::{Attributes, Inode, Named, News};

#[derive(Debug, Clone, Default)]
pub(super) struct State {
    pub(super) names: [Option<u64>; NAMES.len()],
    /// By inode. No two writes give the same one.
    pub(super) versions: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone)]
pub(super) enum Call {
    Look(usize),
    List,
    Stat(u64),
    Rename(usize, usize),
    /// Inodes with their new versions.
    Store(Vec<(u64, u64)>),
    Check,
    /// A message to the other guest.
    Tell,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) as_of: u64,
    /// The index of home's state after the call.
    pub(super) time: usize,
    /// Empty if the call has failed.
    pub(super) attributes: Vec<Attributes>,
    pub(super) names: Vec<Named>,
}

pub(super) enum Message {
    Push(News),
    Answer(u64, Outcome),
    /// From the other guest, at this time.
    Told(usize),
}

enum Progress {
    Received,
    Begun { as_of: u64 },
    Done(Outcome),
}

#[derive(Default)]
struct Connection {
    log: Log,
    /// Of the directory; 0: none.
    watch: u32,
    watches: u32,
    /// The files whose link counts are watched, and those whose contents are.
    linked: BTreeSet<u64>,
    open: BTreeSet<u64>,
    calls: Vec<(u64, Call, Progress)>,
    stream: VecDeque<Message>,
}

pub(super) struct Home {
    /// The present state is the last.
    pub(super) history: Vec<State>,
    connections: [Connection; GUESTS],
    last_number: u64,
}

impl Home {
    pub(super) fn new() -> Self {
        let connections = std::array::from_fn(|_| Connection { watch: 1, watches: 1, ..Connection::default() });
        let state = State { names: [Some(1001), Some(1002), None], versions: [(1001, 0), (1002, 0)].into() };
        Self { history: vec![state], connections, last_number: 1002 }
    }

    pub(super) fn time(&self) -> usize {
        self.history.len() - 1
    }

    fn state(&self) -> &State {
        &self.history[self.time()]
    }

    pub(super) fn new_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Logs the events for all guests but the one that makes the change.
    fn change(&mut self, by: Option<usize>, change: impl FnOnce(&mut State), report: impl Fn(&mut Connection)) {
        let mut state = self.state().clone();
        change(&mut state);
        self.history.push(state);
        self.connections.iter_mut().enumerate().filter(|(guest, _)| Some(*guest) != by).for_each(|(_, connection)| report(connection));
    }

    pub(super) fn write_by_name(&mut self, name: usize) {
        let version = self.new_number();
        self.state().names[name].into_iter().for_each(|inode| self.write(None, inode, version));
    }

    fn write(&mut self, by: Option<usize>, inode: u64, version: u64) {
        let name = self.state().names.iter().position(|named| *named == Some(inode));
        let report = |connection: &mut Connection| {
            name.into_iter().for_each(|name| connection.report_name(name, false));
            if connection.open.contains(&inode) {
                connection.log.add(inode as u32, b"", false, true);
            }
        };
        self.change(by, |state| state.versions.extend([(inode, version)]), report);
    }

    /// Puts a new file in the place of the old one.
    pub(super) fn create(&mut self, name: usize) {
        let (inode, replaced) = (self.new_number(), self.state().names[name]);
        let change = |state: &mut State| {
            state.names[name] = Some(inode);
            state.versions.insert(inode, 0);
        };
        self.change(None, change, |connection| connection.report_replacement(name, replaced));
    }

    pub(super) fn rename(&mut self, by: Option<usize>, from: usize, to: usize) -> Option<u64> {
        let (inode, replaced) = (self.state().names[from].filter(|_| from != to)?, self.state().names[to]);
        let report = |connection: &mut Connection| {
            connection.report_name(from, true);
            connection.report_replacement(to, replaced);
        };
        self.change(by, |state| state.names[to] = state.names[from].take(), report);
        Some(inode)
    }

    pub(super) fn end_watch(&mut self, guest: usize) {
        let connection = &mut self.connections[guest];
        if connection.watch != 0 {
            connection.log.end(std::mem::take(&mut connection.watch));
        }
    }

    pub(super) fn overflow(&mut self, guest: usize) {
        self.connections[guest].log.lose();
    }

    pub(super) fn open(&mut self, guest: usize, inode: u64) {
        self.connections[guest].open.insert(inode);
    }

    pub(super) fn call(&mut self, guest: usize, id: u64, call: Call) {
        self.connections[guest].calls.push((id, call, Progress::Received));
    }

    pub(super) fn next_message(&mut self, guest: usize) -> Option<Message> {
        self.connections[guest].stream.pop_front()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.connections.iter().all(|connection| connection.calls.is_empty() && connection.stream.is_empty())
    }

    /// Takes the next step of a call. Without one, pushes the changes.
    pub(super) fn serve(&mut self, guest: usize, choice: usize) {
        let connection = &mut self.connections[guest];
        let Some(index) = choice.checked_rem(connection.calls.len()) else { return connection.push() };
        let (id, call, progress) = connection.calls.remove(index);
        let next = match progress {
            Progress::Received => Progress::Begun { as_of: connection.log.newest },
            Progress::Begun { as_of } => Progress::Done(Outcome { as_of, ..self.execute(guest, &call) }),
            Progress::Done(outcome) => {
                connection.push();
                return connection.stream.push_back(Message::Answer(id, outcome));
            }
        };
        self.connections[guest].calls.insert(index, (id, call, next));
    }

    fn execute(&mut self, guest: usize, call: &Call) -> Outcome {
        let mut names = Vec::new();
        let inodes = match *call {
            Call::Look(name) => Vec::from_iter(self.state().names[name]),
            Call::Stat(inode) => vec![inode],
            Call::List => {
                for (name, inode) in NAMES.into_iter().zip(self.state().names) {
                    names.extend(inode.map(|inode| Named { name: name.to_vec(), next: 0, attributes: self.attributes(guest, inode) }));
                }
                vec![DIRECTORY]
            }
            Call::Rename(from, to) => Vec::from_iter(self.rename(Some(guest), from, to)),
            Call::Store(ref writes) => {
                writes.iter().for_each(|(inode, version)| self.write(Some(guest), *inode, *version));
                writes.iter().map(|(inode, _)| *inode).collect()
            }
            Call::Check => Vec::new(),
            Call::Tell => {
                let told = Message::Told(self.time());
                self.connections[1 - guest].stream.push_back(told);
                Vec::new()
            }
        };
        let attributes = inodes.into_iter().map(|inode| self.attributes(guest, inode)).collect();
        Outcome { as_of: 0, time: self.time(), attributes, names }
    }

    /// Watches the object, and looks at it.
    fn attributes(&mut self, guest: usize, inode: u64) -> Attributes {
        let connection = &mut self.connections[guest];
        if inode == DIRECTORY {
            if connection.watch == 0 {
                connection.watches += 1;
                connection.watch = connection.watches;
            }
            return directory(connection.watch);
        }
        connection.linked.insert(inode);
        let (size, links) = (self.state().versions[&inode], self.state().names.contains(&Some(inode)).into());
        Attributes { inode: Inode { number: inode, ..Inode::default() }, mode: libc::S_IFREG, size, links, ..directory(inode as u32) }
    }
}

impl Connection {
    fn report_name(&mut self, name: usize, is_renamed: bool) {
        if self.watch != 0 {
            self.log.add(self.watch, NAMES[name], is_renamed, !is_renamed);
        }
    }

    fn report_replacement(&mut self, name: usize, replaced: Option<u64>) {
        self.report_name(name, true);
        if let Some(inode) = replaced.filter(|inode| self.linked.contains(inode)) {
            self.log.add(inode as u32, b"", false, false);
        }
    }

    fn push(&mut self) {
        self.stream.extend(self.log.take_unpushed().map(Message::Push));
    }
}

pub(super) fn directory(watch: u32) -> Attributes {
    Attributes { inode: Inode { number: DIRECTORY, ..Inode::default() }, mode: libc::S_IFDIR, links: 2, watch, ..Attributes::default() }
}
