//! Home's ends of a group's pipes, files, sockets and terminal: writes the guest's output ([`super::output`]) and reads its input.
//!
//! Pipes and terminals are reopened through `/proc/PID/fd`: with a separate file description, non-blocking mode does not affect the
//! process. A file whose offset is shared must be written through the process's own file description, which `pidfd_getfd` duplicates; so
//! must a socket ([`super::socket`]).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use mosix_eligibility::eligible::{Channel, ChannelKind, Descriptor, Plan};
use mosix_protocol::agent::socket::Received;
use mosix_protocol::agent::{CHUNK_BYTES, ChannelSpec, DatagramSpec, Direction, Modes, Window, read_lines, read_with};
use mosix_protocol::peer::ToHolder;
use mosix_protocol::sender::Sender;
use mosix_runtime::sys;
use nix::sys::termios::{FlushArg, LocalFlags, tcflush, tcgetattr};
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::ChannelEvent;
use super::data_path::{DataPath, Direct};
use super::flow_control::FlowControl;
use super::output::{Outlet, Output, Outputs, groups, is_foreground, write_out};
use super::planned::{changed, checked};
use super::socket::{Listener, Socket};
use super::unix_datagrams::others;
use crate::Event;

/// Channel number of the terminal; pipes are numbered from 0.
pub const TERMINAL: u16 = u16::MAX;
/// First channel number for sockets that are addressed by path.
pub(crate) const FIRST_PLACE: u16 = 0xff00;
/// Interval between foreground checks while the terminal of a background job has input.
const FOREGROUND_CHECK: Duration = Duration::from_millis(100);
/// All channels of a group.
pub(crate) struct Stdio {
    outputs: Rc<Outputs>,
    /// Outputs paused by [`Self::hold`], including closed ones.
    held: BTreeMap<u16, Rc<Outlet>>,
    inputs: BTreeMap<u16, Rc<AsyncFd<File>>>,
    /// Sockets that the guest has not closed.
    sockets: BTreeMap<u16, Rc<Socket>>,
    /// Open files of the pipe outputs; valid until their writer tasks end.
    pipes: BTreeMap<u16, Weak<AsyncFd<File>>>,
    /// Types of all sockets, including closed ones.
    kinds: BTreeMap<u16, mosix_protocol::agent::Socket>,
    listeners: BTreeMap<u16, Rc<Listener>>,
    places: BTreeMap<u16, PathBuf>,
    pub(super) flow_control: Rc<FlowControl>,
    terminal: Option<Rc<AsyncFd<File>>>,
    /// Last terminal settings known to both home and guest.
    modes: Rc<Cell<Option<Modes>>>,
    /// Terminal size and foreground process group, as last reported to the holder.
    window: Option<Window>,
    /// Stub whose process group must be in the foreground to use the terminal.
    pid: i32,
    events: mpsc::Sender<Event>,
    shortcut: Rc<DataPath>,
    /// Credit of the unwritten output, by channel.
    unwritten: BTreeMap<u16, usize>,
    writers: Vec<JoinHandle<()>>,
    /// Tasks that wait for input, by channel. Each holds its file open, and must be aborted when the channel closes.
    watchers: BTreeMap<u16, JoinHandle<()>>,
}

/// Result of reading an input.
pub enum Input {
    /// Data for the guest.
    Bytes(Vec<u8>),
    /// End-of-file.
    End,
    /// No data: another process has read it, or another job is in the foreground of the terminal.
    Nothing,
    /// Content that cannot be relayed, such as file descriptors.
    Uncarried(&'static str),
    /// A datagram that cannot be relayed. The socket remains usable.
    Lost(&'static str),
}

impl Stdio {
    pub(super) fn new(pid: i32, events: mpsc::Sender<Event>, shortcut: Rc<DataPath>) -> Self {
        Self {
            outputs: Rc::default(),
            held: BTreeMap::new(),
            inputs: BTreeMap::new(),
            sockets: BTreeMap::new(),
            pipes: BTreeMap::new(),
            kinds: BTreeMap::new(),
            listeners: BTreeMap::new(),
            places: BTreeMap::new(),
            flow_control: Rc::default(),
            terminal: None,
            modes: Rc::default(),
            window: None,
            pid,
            events,
            shortcut,
            unwritten: BTreeMap::new(),
            writers: Vec::new(),
            watchers: BTreeMap::new(),
        }
    }

    /// Opens all channels, while the descriptors of the process are still available.
    ///
    /// The guest's datagrams to the socket paths `places` are also delivered at home.
    pub(crate) fn open(plan: &Plan, places: &[PathBuf], events: mpsc::Sender<Event>, shortcut: Rc<DataPath>) -> Result<Self> {
        let mut stdio = Self::new(plan.root.pid, events, shortcut);
        let owner = (plan.root.pid, plan.root.uid, plan.root.gid);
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
            let file = Rc::new(sys::watch(file)?);
            stdio.terminal = Some(file.clone());
            stdio.modes.set(Modes::of(file.get_ref()).ok());
            stdio.add_output(TERMINAL, Output::Terminal(file.clone(), stdio.modes.clone(), stdio.pid));
            stdio.inputs.insert(TERMINAL, file);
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
                enlarge(&file);
                let file = Rc::new(sys::watch(file)?);
                self.pipes.insert(channel.id, Rc::downgrade(&file));
                self.add_output(channel.id, Output::Stream(file));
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
        self.add_output(id, Output::Socket(socket));
    }

    fn add_output(&mut self, id: u16, output: Output) {
        let outlet = Rc::new(Outlet::new(output));
        self.outputs.insert(id, outlet.clone());
        self.writers.retain(|writer| !writer.is_finished());
        self.writers.push(tokio::task::spawn_local(write_out(id, outlet, self.events.clone())));
    }

    /// Returns the handles with which data to and from `holder` bypasses the deputy.
    pub(crate) fn data_path(&self, holder: Sender<ToHolder>) -> Direct {
        Direct { holder, outputs: self.outputs.clone(), flow_control: self.flow_control.clone() }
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

    /// Accepts a connection as the new channel `id`.
    pub(crate) fn accept(&mut self, listener: u16, id: u16) -> Option<mosix_protocol::agent::Socket> {
        let socket = self.listeners.get(&listener)?.accept()?;
        let kind = socket.kind();
        self.add_socket(id, socket);
        Some(kind)
    }

    /// Duplicates the descriptor of a pipe output; `None` if it has no reader any more.
    pub(crate) fn copy_of(&self, id: u16) -> Option<OwnedFd> {
        self.pipes.get(&id)?.upgrade()?.get_ref().as_fd().try_clone_to_owned().ok()
    }

    /// Duplicates the descriptor of the terminal.
    pub(crate) fn copy_of_terminal(&self) -> Option<OwnedFd> {
        self.terminal.as_ref()?.get_ref().as_fd().try_clone_to_owned().ok()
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
            Some(ChannelSpec { id: *id, direction, key: String::new(), place, is_file: false })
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
        if is_watched || id != TERMINAL && self.flow_control.room(id) == 0 {
            return;
        }
        let (events, pid) = (self.events.clone(), self.pid);
        let source = match (self.sockets.get(&id), self.inputs.get(&id)) {
            (Some(socket), _) => Source::Socket(socket.clone()),
            (None, Some(file)) if id != TERMINAL => Source::Pipe(file.clone()),
            (None, Some(file)) => {
                let file = file.clone();
                return self.add_watcher(id, async move {
                    while let Ok(guard) = file.readable().await {
                        drop(guard);
                        if is_foreground(pid) {
                            let _ = events.send(Event::Channel(ChannelEvent::InputReady(id))).await;
                            return;
                        }
                        tokio::time::sleep(FOREGROUND_CHECK).await;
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
            return read_socket(socket, most);
        }
        let Some(file) = self.inputs.get(&id).cloned() else { return Input::End };
        if id != TERMINAL {
            return read_pipe(&file);
        }
        if !is_foreground(self.pid) {
            return Input::Nothing;
        }
        let read = read_with(most.min(CHUNK_BYTES), |room| file.get_ref().read(room));
        match &read {
            // A terminal in non-canonical mode with VMIN = 0 has no data.
            Ok(bytes) if bytes.is_empty() && !self.is_canonical() => return Input::Nothing,
            Err(error) if ![ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => drop(self.inputs.remove(&id)),
            _ => {}
        }
        input_of(&file, read)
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

    /// Whether the guest can still write to this channel.
    pub(crate) fn writes(&self, id: u16) -> bool {
        self.outputs.get(id).is_some()
    }

    /// Pauses an output: the reader may already have got some of the next `parts` chunks through a peer channel.
    pub(crate) fn hold(&mut self, id: u16, parts: usize) {
        if let Some(output) = self.outputs.get(id) {
            output.backlog.hold(parts);
            self.held.insert(id, output);
        }
    }

    /// Drops the first `parts` chunks of a paused output, returns their credit, and writes the rest.
    pub(crate) fn resume(&mut self, id: u16, parts: usize) -> usize {
        self.held.remove(&id).map_or(0, |output| output.backlog.resume(parts))
    }

    /// See [`Outputs::write_now`]. The credit counts as unwritten until it is passed to [`Self::written`], like that of queued output.
    pub(crate) fn write_now(&mut self, id: u16, bytes: &mut Vec<u8>) -> usize {
        let credit = self.outputs.write_now(id, bytes);
        *self.unwritten.entry(id).or_default() += credit;
        credit
    }

    /// Queues output. False if the output is closed; a backlog over the limit closes it.
    pub(crate) fn write(&mut self, id: u16, bytes: &[u8]) -> bool {
        let Some(output) = self.outputs.get(id) else { return false };
        let Some(cost) = output.backlog.put(bytes) else {
            self.close_output(id);
            return false;
        };
        *self.unwritten.entry(id).or_default() += cost;
        true
    }

    /// Output that took `bytes` of the guest's credit has been written. Returns the credit to be sent to the guest's holder now.
    pub(crate) fn written(&mut self, id: u16, bytes: usize) -> Option<usize> {
        if let Some(left) = self.unwritten.get_mut(&id) {
            *left = left.saturating_sub(bytes);
        }
        self.flow_control.written(id, bytes)
    }

    /// Whether all output of this channel has been written.
    pub(crate) fn is_written(&self, id: u16) -> bool {
        self.unwritten(id) == 0
    }

    /// Credit of this channel's unwritten output.
    pub(crate) fn unwritten(&self, id: u16) -> usize {
        self.unwritten.get(&id).copied().unwrap_or(0)
    }

    /// Pauses this output until `others` reports that the earlier output of other processes is written, or is dropped.
    pub(crate) fn follow(&self, id: u16, others: oneshot::Receiver<()>) {
        if let Some(output) = self.outputs.get(id) {
            output.backlog.hold(0);
            tokio::task::spawn_local(async move {
                let _ = others.await;
                output.backlog.resume(0);
            });
        }
    }

    /// Whether this input has neither data nor end-of-file at present.
    pub(crate) fn is_drained(&self, id: u16) -> bool {
        let file = self.inputs.get(&id).map(|file| file.get_ref().as_fd());
        file.or_else(|| Some(self.sockets.get(&id)?.as_fd())).is_some_and(|file| !sys::has_input(file))
    }

    /// Whether all output of the guest has been written.
    pub(crate) fn all_written(&self) -> bool {
        self.unwritten.values().all(|left| *left == 0)
    }

    /// Whether only pipes and sockets have unwritten output.
    pub(crate) fn only_pipes_wait(&self) -> bool {
        self.unwritten.get(&TERMINAL).is_none_or(|left| *left == 0)
    }

    /// Whether a reader at home is too far behind for a move. The limit is lower for automatic moves than for manual ones.
    pub(crate) fn is_behind(&self, manual: bool) -> bool {
        self.outputs.any(|backlog| if manual { backlog.is_full() } else { backlog.is_long() })
    }

    /// Closes an output that has no reader any more.
    pub(crate) fn close_output(&mut self, id: u16) {
        self.end_output(id);
        self.unwritten.remove(&id);
    }

    /// The guest has closed this output. Queued data is still written; then a socket is shut down for writing.
    pub(crate) fn end_output(&mut self, id: u16) {
        if let Some(output) = self.outputs.remove(id) {
            output.backlog.end();
        }
    }

    /// The guest has closed this channel. Queued output is still written; input is no longer read.
    pub(crate) fn end(&mut self, id: u16) {
        self.end_output(id);
        self.inputs.remove(&id);
        self.sockets.remove(&id);
        self.listeners.remove(&id);
        self.flow_control.close(id);
        if let Some(watcher) = self.watchers.remove(&id) {
            watcher.abort();
        }
    }

    /// Queues the guest's new terminal settings: they apply to its subsequent output.
    pub(crate) fn set_modes(&mut self, modes: Modes) {
        if let Some(cost) = self.outputs.get(TERMINAL).and_then(|output| output.backlog.put_modes(modes)) {
            *self.unwritten.entry(TERMINAL).or_default() += cost;
        }
    }

    /// The guest discards unread terminal input.
    pub(crate) fn flush_input(&self) {
        if let Some(terminal) = self.terminal.as_ref().filter(|_| is_foreground(self.pid)) {
            let _ = tcflush(terminal.get_ref(), FlushArg::TCIFLUSH);
        }
    }

    /// Size and foreground process group of the terminal.
    pub(crate) fn window(&self) -> Option<Window> {
        let size = sys::window_size(self.terminal.as_ref()?.get_ref().as_fd()).ok()?;
        Some(Window { size, foreground: groups(self.pid)?.1 })
    }

    /// The guest has a new holder, which needs a new report.
    pub(crate) fn forget_window(&mut self) {
        self.window = None;
    }

    /// Changes that other processes have made to the terminal since the last report to the guest.
    pub(crate) fn terminal_news(&mut self) -> Option<(Window, Option<Modes>)> {
        let window = self.window()?;
        let modes = Modes::of(self.terminal.as_ref()?.get_ref()).ok();
        // Settings of the guest that are still queued are newer.
        let has_changed = modes != self.modes.get() && self.unwritten.get(&TERMINAL).is_none_or(|left| *left == 0);
        if has_changed {
            self.modes.set(modes);
        }
        let is_news = has_changed || self.window != Some(window);
        self.window = Some(window);
        is_news.then_some((window, modes.filter(|_| has_changed)))
    }

    fn is_canonical(&self) -> bool {
        self.terminal
            .as_ref()
            .and_then(|file| tcgetattr(file.get_ref()).ok())
            .is_some_and(|settings| settings.local_flags.contains(LocalFlags::ICANON))
    }
}

impl Drop for Stdio {
    fn drop(&mut self) {
        // The outputs and the tasks hold the files open, and readers at home get end-of-file only after the last close.
        self.outputs.clear();
        self.writers.iter().chain(self.watchers.values()).for_each(JoinHandle::abort);
    }
}

/// Home's end of a pipe or socket from which the guest reads.
enum Source {
    Pipe(Rc<AsyncFd<File>>),
    Socket(Rc<Socket>),
}

/// Sends input to the guest's holder until the window is closed, or until there is something for the deputy, which is returned.
async fn forward_input(id: u16, source: &Source, shortcut: &DataPath) -> Option<Event> {
    loop {
        match source {
            Source::Pipe(file) => drop(file.readable().await.ok()?),
            Source::Socket(socket) => socket.readable().await.ok()?,
        }
        // The guest requests datagrams one by one.
        let is_for_datagrams = matches!(source, Source::Socket(socket) if socket.is_for_datagrams());
        let Some(direct) = shortcut.get().filter(|_| !is_for_datagrams) else { return Some(Event::Channel(ChannelEvent::InputReady(id))) };
        let room = direct.flow_control.room(id);
        if room == 0 {
            return None;
        }
        let input = match source {
            Source::Pipe(file) => read_pipe(file),
            Source::Socket(socket) => read_socket(socket, room),
        };
        match input {
            Input::Bytes(bytes) => {
                // A short read means that the pipe is empty; another read would only confirm that.
                if let Source::Pipe(file) = source
                    && bytes.len() < CHUNK_BYTES
                {
                    clear_readiness(file);
                }
                direct.send_input(id, bytes);
            }
            Input::Nothing => {}
            other => return Some(Event::Channel(ChannelEvent::Input(id, other))),
        }
    }
}

fn read_socket(socket: &Socket, most: usize) -> Input {
    match socket.receive(most) {
        Received::Bytes(bytes) => Input::Bytes(bytes),
        Received::End => Input::End,
        Received::Nothing => Input::Nothing,
        Received::Uncarried(what) if socket.is_for_datagrams() => Input::Lost(what),
        Received::Uncarried(what) => Input::Uncarried(what),
    }
}

/// The guest's pipe may have other writers, so lines must not be split, even if they exceed the window.
fn read_pipe(file: &AsyncFd<File>) -> Input {
    input_of(file, read_lines(file.get_ref()))
}

fn input_of(file: &AsyncFd<File>, read: std::io::Result<Vec<u8>>) -> Input {
    match read {
        Ok(bytes) if !bytes.is_empty() => Input::Bytes(bytes),
        Ok(_) => Input::End,
        Err(error) if error.kind() == ErrorKind::WouldBlock => {
            clear_readiness(file);
            Input::Nothing
        }
        Err(error) if error.kind() == ErrorKind::Interrupted => Input::Nothing,
        Err(_) => Input::End,
    }
}

/// Makes tokio wait for the next readiness event. Events after the last read are not lost, because this thread also polls for them.
fn clear_readiness(file: &AsyncFd<File>) {
    let _ = file.try_io(tokio::io::Interest::READABLE, |_| Err::<(), _>(ErrorKind::WouldBlock.into()));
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

/// Enlarges a pipe. Whole lines fill its pages less densely than the program's own writes, but it must hold as much as before: its reader
/// may first wait for the writer's exit.
fn enlarge(pipe: &File) {
    /// Twice the default capacity of a pipe.
    const ENOUGH_BYTES: usize = 128 << 10;
    if rustix::pipe::fcntl_getpipe_size(pipe).is_ok_and(|bytes| bytes < ENOUGH_BYTES) {
        // On failure, some output may not fit.
        let _ = rustix::pipe::fcntl_setpipe_size(pipe, ENOUGH_BYTES);
    }
}

pub(crate) fn reopen(Descriptor { pid, fd }: Descriptor, options: &mut OpenOptions) -> Result<File> {
    let path = format!("/proc/{pid}/fd/{fd}");
    options.custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(&path).with_context(|| format!("cannot open {path}"))
}

#[cfg(test)]
mod tests {
    use mosix_runtime::shortcut::Shortcut;
    use rustix::pipe::{PipeFlags, fcntl_getpipe_size, pipe_with};

    use super::*;

    #[tokio::test]
    async fn a_direct_write_before_the_report_of_a_queued_one_leaves_the_rest_unwritten() {
        let test = async {
            let (events, mut queue) = mpsc::channel(4);
            let mut stdio = Stdio::new(1, events.clone(), Shortcut::new(events));
            let (_reader, writer) = pipe_with(PipeFlags::NONBLOCK).unwrap();
            let room = fcntl_getpipe_size(&writer).unwrap();
            stdio.add_output(1, Output::Stream(Rc::new(sys::watch(File::from(writer)).unwrap())));
            assert!(stdio.write(1, &vec![0; room / 2]));
            let Some(Event::Channel(ChannelEvent::Written(_, late))) = queue.recv().await else { panic!("the backlog was not written") };
            let mut bytes = vec![0; room / 2 + 100];
            let credit = stdio.write_now(1, &mut bytes);
            stdio.written(1, credit);
            assert!(credit > 0 && !bytes.is_empty() && stdio.write(1, &bytes));
            stdio.written(1, late);
            assert!(!stdio.is_written(1) && !stdio.all_written());
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
