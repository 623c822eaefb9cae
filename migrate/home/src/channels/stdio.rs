//! Home's ends of a group's pipes, files, sockets and terminal: opens and closes them, and watches them for input.
//!
//! Pipes and terminals are reopened through `/proc/PID/fd`: with a separate file description, non-blocking mode does not affect the
//! process. A file whose offset is shared must be written through the process's own file description, which `pidfd_getfd` duplicates; so
//! must a socket ([`super::socket`]).

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow};
use mosix_api::stored::layout::Descriptor;
use mosix_eligibility::eligible::{Channel, ChannelKind, Plan};
use mosix_protocol::agent::name_services::NameService;
use mosix_protocol::agent::{CHUNK_BYTES, ChannelSpec, DatagramSpec, Direction, Modes, Window};
use mosix_runtime::sys;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::ChannelEvent;
use super::data_path::{DataPath, Direct};
use super::descriptors::{Flow, Pauses};
use super::flow_control::FlowControl;
use super::input::{Input, Source, forward_input, read_pipe, read_socket};
use super::output::Output;
use super::planned::{changed, checked};
use super::socket::{Listener, Socket};
use super::terminal::Terminal;
use super::unix_datagrams::others;
use super::writers::Writers;
use crate::Event;
use crate::order::{Downlink, Stubs};

/// Channel number of the terminal; pipes are numbered from 0.
pub const TERMINAL: u16 = u16::MAX;
/// First channel number for sockets that are addressed by path.
pub(crate) const FIRST_PLACE: u16 = 0xff00;

/// All channels of a group.
pub(crate) struct Stdio {
    pub(crate) writers: Writers,
    inputs: BTreeMap<u16, Rc<AsyncFd<File>>>,
    /// Sockets that the guest has not closed.
    sockets: BTreeMap<u16, Rc<Socket>>,
    /// Types of all sockets, including closed ones.
    kinds: BTreeMap<u16, mosix_protocol::agent::Socket>,
    listeners: BTreeMap<u16, Rc<Listener>>,
    places: BTreeMap<u16, PathBuf>,
    /// PID, user and group of the first process.
    owner: Option<(i32, u32, u32)>,
    pub(super) flow_control: Rc<FlowControl>,
    pub(super) pauses: Pauses,
    terminal: Option<Rc<Terminal>>,
    events: mpsc::Sender<Event>,
    shortcut: Rc<DataPath>,
    /// Tasks that wait for input, by channel. Each holds its file open, and must be aborted when the channel closes.
    watchers: BTreeMap<u16, JoinHandle<()>>,
}

impl Stdio {
    pub(super) fn new(events: mpsc::Sender<Event>, shortcut: Rc<DataPath>) -> Self {
        Self {
            writers: Writers::new(events.clone()),
            inputs: BTreeMap::new(),
            sockets: BTreeMap::new(),
            kinds: BTreeMap::new(),
            listeners: BTreeMap::new(),
            places: BTreeMap::new(),
            owner: None,
            flow_control: Rc::default(),
            pauses: Pauses::default(),
            terminal: None,
            events,
            shortcut,
            watchers: BTreeMap::new(),
        }
    }

    /// Opens all channels, while the descriptors of the process are still available.
    ///
    /// The guest's datagrams to the socket paths `places` are also delivered at home.
    pub(crate) fn open(plan: &Plan, places: &[PathBuf], events: mpsc::Sender<Event>, shortcut: Rc<DataPath>) -> Result<Self> {
        let mut stdio = Self::new(events, shortcut);
        let owner = (plan.root.pid, plan.root.uid, plan.root.gid);
        stdio.owner = Some(owner);
        plan.channels.iter().try_for_each(|channel| stdio.connect(channel, owner))?;
        for (id, place) in (FIRST_PLACE..TERMINAL).zip(places) {
            // Some paths may not exist on this node.
            if let Ok(socket) = Socket::to_place(place, owner) {
                stdio.add_socket(id, socket);
                stdio.places.insert(id, place.clone());
            }
        }
        if let Some(tty) = &plan.tty {
            let file = any_of(&tty.fds, |end| reopen(end, OpenOptions::new().read(true).write(true)))?;
            anyhow::ensure!(std::io::IsTerminal::is_terminal(&file), changed());
            let terminal = Rc::new(Terminal::new(file, plan.root.pid)?);
            stdio.writers.add(TERMINAL, Output::Terminal(terminal.clone()));
            stdio.inputs.insert(TERMINAL, terminal.file.clone());
            stdio.terminal = Some(terminal);
        }
        Ok(stdio)
    }

    /// Opens home's end of a channel; `owner` is its process (pid, user, group).
    pub(crate) fn connect(&mut self, channel: &Channel, owner: (i32, u32, u32)) -> Result<()> {
        // The id may have been that of a socket.
        self.kinds.remove(&channel.id);
        let planned = |socket: Socket| checked(channel, socket.as_fd()).map(drop).map(|()| socket);
        match channel.kind {
            ChannelKind::PipeIn => {
                let file = sys::watch(any_of(&channel.fds, |end| checked(channel, reopen(end, OpenOptions::new().read(true))?))?)?;
                self.inputs.insert(channel.id, Rc::new(file));
            }
            ChannelKind::PipeOut { .. } => {
                let file = any_of(&channel.fds, |end| checked(channel, reopen(end, OpenOptions::new().write(true))?))?;
                self.writers.add_pipe(channel.id, sys::watch(file)?);
            }
            ChannelKind::FileOut => anyhow::bail!("a file cannot be relayed through a pipe"),
            ChannelKind::Served { .. } => {}
            ChannelKind::Socket(socket_type) => {
                self.add_socket(channel.id, any_of(&channel.fds, |end| planned(Socket::take(end, socket_type, owner)?))?);
            }
            ChannelKind::Datagrams => {
                self.add_socket(channel.id, any_of(&channel.fds, |end| planned(Socket::take_datagrams(end, owner)?))?)
            }
            ChannelKind::Listener(socket_type) => {
                let listener = any_of(&channel.fds, |end| Listener::take(end, socket_type, owner))?;
                self.listeners.insert(channel.id, Rc::new(listener));
            }
        }
        Ok(())
    }

    fn add_socket(&mut self, id: u16, socket: Socket) {
        let socket = Rc::new(socket);
        self.kinds.insert(id, socket.kind());
        self.sockets.insert(id, socket.clone());
        self.writers.add(id, Output::Socket(socket));
    }

    /// Returns the handles with which data to and from `holder` bypasses the deputy.
    pub(crate) fn data_path(&self, holder: Rc<Downlink>, stubs: Stubs) -> Direct {
        Direct { holder, stubs, files: None, outputs: self.writers.outputs.clone(), flow_control: self.flow_control.clone() }
    }

    /// Starts to forward or report input ([`ChannelEvent::InputReady`]), and to report clients ([`ChannelEvent::ClientWaiting`]).
    pub(crate) fn watch_inputs(&mut self) {
        let ids: Vec<u16> = self.inputs.keys().chain(self.sockets.keys()).copied().collect();
        ids.into_iter().for_each(|id| self.watch_input(id));
        let ids: Vec<u16> = self.listeners.keys().copied().collect();
        ids.into_iter().for_each(|id| self.watch_listener(id));
    }

    /// Reports the next client once ([`ChannelEvent::ClientWaiting`]).
    pub(crate) fn watch_listener(&mut self, id: u16) {
        let Some(listener) = self.listeners.get(&id).filter(|listener| listener.listens()).cloned() else { return };
        let events = self.events.clone();
        self.add_watcher(id, async move {
            if listener.readable().await.is_ok() {
                let _ = events.send(Event::Channel(ChannelEvent::ClientWaiting(id))).await;
            }
        });
    }

    /// The guest listens on this socket from now on.
    pub(crate) fn listen(&mut self, id: u16) {
        if let Some(listener) = self.listeners.get(&id).filter(|listener| !listener.listens()) {
            listener.listen();
            self.watch_listener(id);
        }
    }

    /// Accepts a connection, or makes one to a name service, as the new channel `id`.
    pub(crate) fn accept(&mut self, listener: u16, id: u16) -> Option<mosix_protocol::agent::Socket> {
        let socket = match NameService::of_listener(listener) {
            Some(service) => Socket::to_name_service(service, self.owner?).ok()?,
            None => self.listeners.get(&listener)?.accept()?,
        };
        let kind = socket.kind();
        self.add_socket(id, socket);
        Some(kind)
    }

    /// Duplicates home's end of a pipe or socket, unless that is closed.
    pub(crate) fn copy_of(&self, id: u16) -> Option<OwnedFd> {
        let own = self.input_file(id).or_else(|| Some(self.listeners.get(&id)?.as_fd()));
        own.map_or_else(|| self.writers.copy_of(id), |file| file.try_clone_to_owned().ok())
    }

    /// Duplicates the descriptor of the terminal.
    pub(crate) fn copy_of_terminal(&self) -> Option<OwnedFd> {
        self.terminal.as_ref()?.duplicate()
    }

    /// Sets the owner (user, group) of a socket's other end, for sockets that this shim has created.
    pub(crate) fn set_peer(&mut self, id: u16, peer: (u32, u32)) {
        if let Some(socket) = self.kinds.get_mut(&id) {
            socket.peer = peer;
        }
    }

    /// Sockets that are addressed by path.
    pub(crate) fn places(&self) -> Vec<ChannelSpec> {
        let spec = |(id, place): (&u16, &PathBuf)| {
            let (direction, place) = (Direction::Both(self.socket(*id)?), Some(place.to_str()?.to_owned()));
            Some(ChannelSpec { id: *id, direction, key: String::new(), place })
        };
        self.places.iter().filter_map(spec).collect()
    }

    /// Sockets for incoming connections.
    pub(crate) fn listeners(&self) -> Vec<mosix_protocol::agent::ListenerSpec> {
        self.listeners.iter().map(|(id, listener)| listener.spec(*id)).collect()
    }

    /// Datagram sockets that address others by name, and the names available at home.
    pub(crate) fn datagrams(&self) -> DatagramSpec {
        let ours: Vec<_> = self.sockets.iter().filter(|(_, socket)| socket.is_for_datagrams()).collect();
        let Some((_, first)) = ours.first() else { return DatagramSpec::default() };
        DatagramSpec { sockets: ours.iter().map(|(id, socket)| (**id, socket.name())).collect(), user: first.user(), others: others() }
    }

    pub(crate) fn is_for_datagrams(&self, id: u16) -> bool {
        self.sockets.get(&id).is_some_and(|socket| socket.is_for_datagrams())
    }

    /// Forwards the input of this channel while the holder's receive window is open; reports it when the deputy has to handle it.
    pub(crate) fn watch_input(&mut self, id: u16) {
        let is_watched = self.watchers.get(&id).is_some_and(|watcher| !watcher.is_finished());
        if is_watched || self.pauses.has(id, Flow::Input) || id != TERMINAL && self.flow_control.room(id) == 0 {
            return;
        }
        let events = self.events.clone();
        let source = match (self.sockets.get(&id), self.inputs.get(&id)) {
            (Some(socket), _) => Source::Socket(socket.clone()),
            (None, Some(file)) if id != TERMINAL => Source::Pipe(file.clone()),
            (None, Some(_)) => {
                let Some(terminal) = self.terminal.clone() else { return };
                return self.add_watcher(id, async move {
                    if terminal.wait_for_input().await.is_ok() {
                        let _ = events.send(Event::Channel(ChannelEvent::InputReady(id))).await;
                    }
                });
            }
            (None, None) => return,
        };
        let shortcut = self.shortcut.clone();
        self.add_watcher(id, async move {
            if let Some(event) = forward_input(id, &source, &shortcut).await {
                let _ = events.send(event).await;
            }
        });
    }

    fn add_watcher(&mut self, id: u16, watcher: impl Future<Output = ()> + 'static) {
        if let Some(old) = self.watchers.insert(id, tokio::task::spawn_local(watcher)) {
            old.abort();
        }
    }

    /// A socket that the guest has not closed.
    pub(super) fn real_socket(&self, id: u16) -> Option<Rc<Socket>> {
        self.sockets.get(&id).cloned()
    }

    /// Type of a socket; `None` for other channels.
    pub(crate) fn socket(&self, id: u16) -> Option<mosix_protocol::agent::Socket> {
        self.kinds.get(&id).copied()
    }

    /// Whether the other end of a socket is closed, and not just shut down for writing.
    pub(crate) fn has_hung_up(&self, id: u16) -> bool {
        self.sockets.get(&id).is_some_and(|socket| socket.has_hung_up())
    }

    /// Whether this pipe is an input that has not reached end-of-file.
    pub(crate) fn has_input(&self, id: u16) -> bool {
        self.inputs.contains_key(&id)
    }

    /// Reads at most `most` bytes of an input; from a pipe possibly more.
    pub(crate) fn read(&mut self, id: u16, most: usize) -> Input {
        if let Some(socket) = self.sockets.get(&id) {
            return if self.pauses.has(id, Flow::Input) { Input::Nothing } else { read_socket(socket, most) };
        }
        let Some(file) = self.inputs.get(&id) else { return Input::End };
        let Some(terminal) = self.terminal.as_ref().filter(|_| id == TERMINAL) else { return read_pipe(file) };
        terminal.read(most).unwrap_or_else(|| {
            self.inputs.remove(&id);
            Input::End
        })
    }

    /// Takes the data that a pipe or stream socket holds now: `all`, or as much as its window allows.
    pub(crate) fn take_queued(&mut self, id: u16, all: bool) -> Vec<Vec<u8>> {
        let file = self.input_file(id).filter(|_| !self.socket(id).is_some_and(|socket| socket.has_packets()));
        let (mut left, mut parts) = (file.and_then(|file| rustix::io::ioctl_fionread(file).ok()).unwrap_or(0), Vec::new());
        while left > 0
            && (all || self.flow_control.room(id) > 0)
            && let Input::Bytes(bytes) = self.read(id, CHUNK_BYTES)
        {
            left = left.saturating_sub(bytes.len() as u64);
            self.has_sent(id, bytes.len());
            parts.push(bytes);
        }
        parts
    }

    fn input_file(&self, id: u16) -> Option<BorrowedFd<'_>> {
        self.inputs.get(&id).map(|file| file.get_ref().as_fd()).or_else(|| Some(self.sockets.get(&id)?.as_fd()))
    }

    /// The input has reached end-of-file. On a terminal (^D) that is not permanent.
    pub(crate) fn end_input(&mut self, id: u16) {
        if id != TERMINAL {
            self.inputs.remove(&id);
        }
    }

    /// Accounts for `length` bytes of input sent to the guest's holder.
    pub(crate) fn has_sent(&mut self, id: u16, length: usize) {
        // The guest requests datagrams one by one.
        if self.is_for_datagrams(id) {
            self.flow_control.take_room(id);
        } else {
            self.flow_control.fill(id, length)
        }
    }

    /// Whether the guest can still read from this channel.
    pub(crate) fn reads(&self, id: u16) -> bool {
        self.inputs.contains_key(&id) || self.sockets.contains_key(&id)
    }

    /// Output that took `bytes` of the guest's credit has been written. Returns the credit to be sent to the guest's holder now.
    pub(crate) fn written(&mut self, id: u16, bytes: usize) -> Option<usize> {
        self.writers.written(id, bytes);
        self.flow_control.written(id, bytes)
    }

    /// Whether this input has neither data nor end-of-file at present.
    pub(crate) fn is_drained(&self, id: u16) -> bool {
        self.input_file(id).is_some_and(|file| !sys::has_input(file)) && !self.pauses.has(id, Flow::Input)
    }

    /// The guest has closed this channel. Queued output is still written; input is no longer read.
    pub(crate) fn end(&mut self, id: u16) {
        self.writers.end_output(id);
        self.inputs.remove(&id);
        self.sockets.remove(&id);
        self.listeners.remove(&id);
        self.flow_control.close(id);
        self.pauses.end(id, Flow::Input);
        self.pauses.end(id, Flow::Output);
        self.stop_watching(id);
    }

    pub(super) fn stop_watching(&mut self, id: u16) {
        if let Some(watcher) = self.watchers.remove(&id) {
            watcher.abort();
        }
    }

    /// The guest discards unread terminal input.
    pub(crate) fn flush_input(&self) {
        self.terminal.iter().for_each(|terminal| terminal.flush_input());
    }

    /// Size and foreground process group of the terminal.
    pub(crate) fn window(&self) -> Option<Window> {
        self.terminal.as_ref()?.window()
    }

    /// The group has a new root, which decides whether it is in the foreground.
    pub(crate) fn follow_root(&self, pid: i32) {
        self.terminal.iter().for_each(|terminal| terminal.follow(pid));
    }

    /// The guest has a new holder, which needs a new report.
    pub(crate) fn forget_window(&mut self) {
        self.terminal.iter().for_each(|terminal| terminal.forget_window());
    }

    /// Changes that other processes have made to the terminal since the last report to the guest.
    pub(crate) fn terminal_news(&mut self) -> Option<(Window, Option<Modes>)> {
        self.terminal.as_ref()?.changes(!self.writers.is_written(TERMINAL))
    }
}

impl Drop for Stdio {
    fn drop(&mut self) {
        // The tasks hold the files open.
        self.watchers.values().for_each(JoinHandle::abort);
    }
}

/// Result of `open` for the first usable descriptor: processes of a tree may have ended.
pub(crate) fn any_of<T>(ends: &[Descriptor], mut open: impl FnMut(Descriptor) -> Result<T>) -> Result<T> {
    let mut result = Err(anyhow!("a channel without a descriptor"));
    for end in ends {
        result = open(*end);
        if result.is_ok() {
            break;
        }
    }
    result
}

pub(crate) fn reopen(Descriptor { pid, fd }: Descriptor, options: &mut OpenOptions) -> Result<File> {
    let path = format!("/proc/{pid}/fd/{fd}");
    options.custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(&path).with_context(|| format!("cannot open {path}"))
}
