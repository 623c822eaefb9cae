//! A guest in the model: its threads, its kernel's caches, and the server that answers them. Each result is checked against home's history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::home::{Call, Home, Message, Outcome, State, directory};
use super::{DIRECTORY, NAMES};
use crate::holder::directories::behind::Behind;
use crate::holder::directories::guest::NOBODY;
use crate::holder::directories::names::{Known, Moment, Names, ROOT, Shown, Task};
use crate::holder::order::barrier::{Barrier, Lane};
use crate::trees::protocol::{self, Step};

const MAX_THREADS: usize = 3;

/// Files are chosen among those that the kernel knows.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Lookup(usize),
    Stat(usize),
    StatDirectory,
    Write(usize),
    Rename(usize, usize),
    /// Gets a message from a process at home.
    Hear,
    /// Sends one to the other guest.
    Tell,
}

#[derive(Debug, Clone)]
struct Request {
    call: Call,
    /// [`Guest::seen`] at its start. For a message, the time at which that was sent.
    seen: usize,
    /// The guest's own last write to the file.
    written: Option<u64>,
    asked: u64,
    /// The nodes that it changes.
    nodes: Vec<u64>,
    /// The lookup that waits for this listing.
    name: usize,
    /// The node for whose writes a lookup has waited.
    awaited: Option<u64>,
}

pub(super) struct Guest {
    number: usize,
    names: Names,
    barrier: Barrier<(u64, Outcome)>,
    behind: Behind,
    running: Option<(Lane, BTreeSet<Task>)>,
    /// The kernel's caches. It keeps each inode, though not its attributes.
    entries: BTreeMap<usize, Option<u64>>,
    inodes: BTreeMap<u64, Option<u64>>,
    requests: BTreeMap<u64, Request>,
    /// Requests that wait for home to have a step of `behind`.
    held: Vec<(u64, u64)>,
    /// The guest knows that home's history has reached this state.
    seen: usize,
    /// All versions that it has written, with their inodes.
    written: BTreeMap<u64, u64>,
}

impl Guest {
    pub(super) fn new(number: usize) -> Self {
        let (mut names, behind, entries, inodes, requests, written): (Names, _, _, _, _, _) = Default::default();
        names.learn(ROOT, b"/home", Moment { as_of: 0, asked: 0 }, directory(1));
        names.hold(DIRECTORY);
        Self {
            number,
            names,
            barrier: Barrier::new(),
            behind,
            running: None,
            entries,
            inodes,
            requests,
            held: Vec::new(),
            seen: 0,
            written,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty() && !self.behind.is_behind()
    }

    /// The rule: a result must come from a state that is not older than what the guest had seen when it asked.
    fn observe(&mut self, home: &Home, seen: usize, what: std::fmt::Arguments<'_>, is_true: impl Fn(&State) -> bool) -> usize {
        let age = home.history[seen..].iter().position(is_true);
        seen + age.unwrap_or_else(|| panic!("guest {} finds {what}, but has seen {:?}", self.number, home.history[seen]))
    }

    fn observe_name(&mut self, home: &Home, seen: usize, name: usize, inode: Option<u64>) {
        let time = self.observe(home, seen, format_args!("{inode:?} at name {name}"), |state| state.names[name] == inode);
        self.seen = self.seen.max(time);
    }

    fn observe_version(&mut self, home: &Home, request: &Request, inode: u64, version: u64) {
        let first_with = |version| home.history.iter().position(|state| state.versions.get(&inode) == Some(&version));
        let own = request.written.map(|written| first_with(written).expect("a read has overtaken a write of the same guest"));
        let seen = request.seen.max(own.unwrap_or(0));
        let time =
            self.observe(home, seen, format_args!("version {version} of {inode}"), |state| state.versions.get(&inode) == Some(&version));
        // Its own write tells it nothing.
        if !self.written.contains_key(&version) {
            self.seen = self.seen.max(time);
        }
    }

    fn request(&self, call: Call) -> Request {
        let is_meant = |inode| matches!(call, Call::Stat(meant) if meant == inode);
        let written = self.written.iter().rfind(|(_, inode)| is_meant(**inode)).map(|(version, _)| *version);
        Request { call, seen: self.seen, written, asked: 0, nodes: Vec::new(), name: 0, awaited: None }
    }

    pub(super) fn begin(&mut self, home: &mut Home, operation: Operation) {
        let file = |choice: usize| self.inodes.keys().rev().nth(choice.checked_rem(self.inodes.len())?).copied();
        let renamed =
            self.requests.values().find_map(|request| if let Call::Rename(from, to) = request.call { Some([from, to]) } else { None });
        match operation {
            _ if self.requests.len() >= MAX_THREADS => {}
            // The kernel keeps the old names until rename(2) returns, and the rule covers only complete changes.
            Operation::Lookup(name) if renamed.is_some_and(|names| names.contains(&name)) => {}
            Operation::Lookup(name) => match self.entries.get(&name) {
                Some(&inode) => self.observe_name(home, self.seen, name, inode),
                None => self.look_up(home, Request { name, ..self.request(Call::List) }, true),
            },
            Operation::Stat(choice) => file(choice).into_iter().for_each(|inode| self.stat(home, inode)),
            Operation::StatDirectory => self.send(home, self.request(Call::Stat(DIRECTORY))),
            Operation::Write(choice) => file(choice).into_iter().for_each(|inode| self.write(home, inode)),
            // The kernel locks the directory.
            Operation::Rename(from, to) if renamed.is_some() || from == to => {}
            Operation::Rename(from, to) => {
                let nodes = [from, to].into_iter().filter_map(|name| self.names.named(DIRECTORY, NAMES[name])).chain([DIRECTORY]).collect();
                let request = Request { nodes, ..self.request(Call::Rename(from, to)) };
                self.names.touch_names(&request.nodes);
                self.send(home, request);
            }
            Operation::Hear => self.send(home, Request { seen: home.time(), ..self.request(Call::Check) }),
            Operation::Tell => self.send(home, self.request(Call::Tell)),
        }
    }

    fn look_up(&mut self, home: &mut Home, request: Request, may_list: bool) {
        match self.names.find(DIRECTORY, NAMES[request.name]) {
            Known::Node(shown) => self.enter(home, &request, Some(shown.node), shown.keeps_name),
            Known::Absent => {
                let is_kept = self.names.keep_absent(DIRECTORY, NAMES[request.name]);
                self.enter(home, &request, None, is_kept);
            }
            Known::AskFolder if may_list => self.send(home, request),
            Known::AskFolder | Known::AskName => {
                let awaited = self.names.named(DIRECTORY, NAMES[request.name]);
                self.send(home, Request { call: Call::Look(request.name), awaited, ..request });
            }
        }
    }

    /// The kernel gets the answer to a lookup.
    fn enter(&mut self, home: &Home, request: &Request, inode: Option<u64>, is_kept: bool) {
        self.observe_name(home, request.seen, request.name, inode);
        self.entries.extend(is_kept.then_some((request.name, inode)));
        if let Some(inode) = inode {
            self.names.hold(inode);
            self.inodes.entry(inode).or_default();
        }
    }

    fn stat(&mut self, home: &mut Home, inode: u64) {
        let request = self.request(Call::Stat(inode));
        match (self.inodes[&inode], self.names.shown(inode)) {
            (Some(version), _) => self.observe_version(home, &request, inode, version),
            (None, Some(shown)) => self.show(home, &request, shown),
            (None, None) => self.send(home, request),
        }
    }

    fn show(&mut self, home: &Home, request: &Request, shown: Shown) {
        self.observe_version(home, request, shown.node, shown.attributes.size);
        self.inodes.insert(shown.node, shown.keeps_attributes.then_some(shown.attributes.size));
    }

    /// The file stays open, with its inode as the handle.
    fn write(&mut self, home: &mut Home, inode: u64) {
        if !self.written.values().any(|written| *written == inode) {
            home.open(self.number, inode);
            self.names.open(inode, inode, true);
            self.behind.add((inode, inode), NOBODY, None);
        }
        let version = home.new_number();
        self.behind.write(inode, Some(0), &version.to_le_bytes());
        self.names.touch(&[inode]);
        self.written.insert(version, inode);
        self.inodes.insert(inode, None);
    }

    pub(super) fn store(&mut self, home: &mut Home) {
        let Some((_, nodes, protocol::Call::StoreAll(steps))) = self.behind.next() else { return };
        let write = |(inode, step)| match step {
            Step::Write { bytes, .. } => (inode, u64::from_le_bytes(bytes.try_into().unwrap())),
            other => panic!("{other:?}"),
        };
        self.names.touch(&nodes);
        self.send(home, Request { nodes, ..self.request(Call::Store(steps.into_iter().map(write).collect())) });
    }

    /// Makes a call when home has the writes on which it depends.
    fn send(&mut self, home: &mut Home, request: Request) {
        let last = match request.call {
            Call::Rename(..) | Call::Tell => self.behind.last(),
            Call::Look(name) => self.behind.last_of(|node| self.names.may_lead_to(DIRECTORY, NAMES[name], node)),
            Call::List => self.behind.last_of(|node| self.names.parent(node) == DIRECTORY),
            Call::Stat(inode) => self.behind.last_of(|node| node == inode),
            Call::Store(_) | Call::Check => 0,
        };
        let id = home.new_number();
        self.requests.insert(id, Request { asked: self.names.now(), ..request });
        self.held.push((id, last));
        self.release(home);
    }

    fn release(&mut self, home: &mut Home) {
        for (id, _) in self.held.extract_if(.., |(_, last)| self.behind.when_stored(*last, Box::new(|| ())).is_some()) {
            home.call(self.number, id, self.requests[&id].call.clone());
        }
    }

    pub(super) fn receive(&mut self, home: &mut Home) {
        match home.next_message(self.number) {
            None => {}
            Some(Message::Push(news)) => self.barrier.add(self.names.apply(news)),
            Some(Message::Told(seen)) => self.send(home, Request { seen, ..self.request(Call::Check) }),
            Some(Message::Answer(id, outcome)) if matches!(self.requests[&id].call, Call::Store(_)) => self.deliver(home, id, outcome),
            Some(Message::Answer(id, outcome)) => self.barrier.reveal(None, (id, outcome)),
        }
        self.deliver_ready(home);
    }

    /// Starts the next tasks, or completes the running ones.
    pub(super) fn invalidate(&mut self, home: &mut Home) {
        let Some((lane, tasks)) = self.running.take() else { return self.running = self.barrier.start() };
        for task in tasks {
            match task {
                Task::Name(_, changed) => self.entries.retain(|name, _| NAMES[*name] != changed),
                Task::Attributes(node) | Task::Contents(node) | Task::Size(node) => self.drop_attributes(node),
                Task::Description(..) | Task::Trees => {}
            }
        }
        self.barrier.finish(lane);
        self.deliver_ready(home);
    }

    fn drop_attributes(&mut self, node: u64) {
        self.inodes.entry(node).and_modify(|attributes| *attributes = None);
    }

    fn deliver_ready(&mut self, home: &mut Home) {
        self.barrier.take_ready().into_iter().for_each(|(id, outcome)| self.deliver(home, id, outcome));
    }

    fn deliver(&mut self, home: &mut Home, id: u64, outcome: Outcome) {
        let request = self.requests.remove(&id).unwrap();
        let moment = Moment { as_of: outcome.as_of, asked: request.asked };
        match (request.call.clone(), outcome.attributes.first().copied()) {
            (Call::Look(name), Some(attributes)) => {
                let awaited = self.names.missed_writes((DIRECTORY, NAMES[name]), request.awaited, moment, attributes, &self.behind);
                if awaited.is_some() {
                    return self.send(home, Request { awaited, ..request });
                }
                let shown = self.names.learn(DIRECTORY, NAMES[name], moment, attributes);
                self.enter(home, &request, Some(shown.node), shown.keeps_name);
            }
            (Call::Look(name), None) => {
                let is_kept = self.names.miss(DIRECTORY, NAMES[name], moment);
                self.enter(home, &request, None, is_kept);
            }
            (Call::List, attributes) => {
                self.names.list(DIRECTORY, moment, attributes.unwrap(), &outcome.names);
                self.names.doubt_written(DIRECTORY, &self.behind);
                self.names.complete(DIRECTORY, moment, &Arc::new(outcome.names));
                self.look_up(home, request, false);
            }
            (Call::Stat(inode), attributes) => {
                let shown = self.names.refresh(inode, moment, attributes.unwrap());
                shown.filter(|_| inode != DIRECTORY).into_iter().for_each(|shown| self.show(home, &request, shown));
            }
            (Call::Rename(from, to), moved) => {
                let moment = self.names.end_change(&request.nodes, true, moment);
                if moved.is_some() {
                    self.names.rename((DIRECTORY, NAMES[from]), (DIRECTORY, NAMES[to]), moment, false);
                    self.entries.retain(|name, _| ![from, to].contains(name));
                    self.seen = self.seen.max(outcome.time);
                }
                request.nodes.iter().for_each(|node| self.drop_attributes(*node));
            }
            (Call::Store(_), _) => {
                let moment = self.names.end_change(&request.nodes, false, moment);
                self.behind.stored(Ok(Vec::new()));
                for attributes in outcome.attributes {
                    if self.behind.last_of(|node| node == attributes.inode.number) == 0 {
                        self.names.refresh(attributes.inode.number, moment, attributes);
                    }
                }
                self.release(home);
            }
            (Call::Check, _) => self.seen = self.seen.max(request.seen),
            (Call::Tell, _) => {}
        }
    }
}
