//! The guest's output to home's pipes, sockets and terminal.
//!
//! Data for an idle pipe or socket can be written at once ([`Outputs::write_now`]). Everything else waits in a [`Backlog`] for the task that
//! writes it ([`write_out`]).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::rc::Rc;

use mosix_protocol::agent::{Modes, OUTPUT_WINDOW_BYTES, OVERDRAFT_BYTES, enlarge_pipe, in_lines, message_cost};
use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use nix::sys::socket::{getsockopt, setsockopt};
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, mpsc};

use super::ChannelEvent;
use super::socket::Socket;
use super::terminal::Terminal;
use crate::Event;

/// Maximum backlog of each output, in terms of the guest's credit. The credit limits the backlog, but starts anew at each holder: a guest
/// with an output that is behind by half of this is no longer moved automatically, and one near the limit not at all.
const MAX_BACKLOG_BYTES: usize = 64 * OUTPUT_WINDOW_BYTES;

pub(super) enum Output {
    /// A pipe, in non-blocking mode.
    Stream(Rc<AsyncFd<File>>),
    Terminal(Rc<Terminal>),
    Socket(Rc<Socket>),
}

impl Output {
    /// Resolves when a pipe has no reader. Sockets and the terminal report that as the end of their input.
    async fn reader_closed(&self) {
        match self {
            Self::Stream(pipe) if pipe.ready(tokio::io::Interest::ERROR).await.is_ok() => {}
            _ => std::future::pending().await,
        }
    }

    /// Writes as much as is accepted at once. Errors are left to [`write_out`], which meets them again.
    fn write_now(&self, bytes: &[u8]) -> usize {
        let mut written = 0;
        while let Some(rest) = bytes.get(written..).filter(|rest| !rest.is_empty()) {
            let count = match self {
                Self::Stream(file) => file.get_ref().write(in_lines(rest)),
                Self::Socket(socket) => socket.write_now(rest),
                Self::Terminal(..) => Ok(0),
            };
            match count {
                Ok(count) if count > 0 => written += count,
                _ => break,
            }
        }
        written
    }
}

/// An open output.
pub(super) struct Outlet {
    output: Output,
    pub(super) backlog: Backlog,
    is_enlarged: Cell<bool>,
}

impl Outlet {
    /// The pipe, if it is one.
    pub(super) fn pipe(&self) -> Option<&File> {
        if let Output::Stream(file) = &self.output { Some(file.get_ref()) } else { None }
    }

    /// Enlarges the buffer of a pipe or socket for `bytes` more, as far as the kernel allows; but only once, and returns true then.
    pub(super) fn enlarge(&self, bytes: usize) -> bool {
        if self.is_enlarged.replace(true) {
            return false;
        }
        match &self.output {
            Output::Stream(pipe) => enlarge_pipe(pipe.as_fd(), bytes),
            Output::Socket(socket) => {
                // A Unix socket is writable for poll(2) while a quarter of its buffer is used, and the kernel doubles this value.
                let socket = socket.as_fd();
                let _ = getsockopt(&socket, SndBuf).and_then(|size| setsockopt(&socket, SndBufForce, &(2 * (size + 2 * bytes))));
            }
            Output::Terminal(_) => return false,
        }
        true
    }

    pub(super) fn new(output: Output) -> Self {
        let has_packets = matches!(&output, Output::Socket(socket) if socket.kind().has_packets());
        Self { output, backlog: Backlog::new(has_packets), is_enlarged: Cell::new(false) }
    }
}

/// The open outputs of a group, by channel.
#[derive(Default)]
pub(super) struct Outputs(RefCell<BTreeMap<u16, Rc<Outlet>>>);

impl Outputs {
    pub(super) fn get(&self, id: u16) -> Option<Rc<Outlet>> {
        self.0.borrow().get(&id).cloned()
    }

    pub(super) fn insert(&self, id: u16, outlet: Rc<Outlet>) {
        self.0.borrow_mut().insert(id, outlet);
    }

    pub(super) fn remove(&self, id: u16) -> Option<Rc<Outlet>> {
        self.0.borrow_mut().remove(&id)
    }

    pub(super) fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    /// Whether the backlog of any output has this property.
    pub(super) fn any(&self, has: impl Fn(&Backlog) -> bool) -> bool {
        self.0.borrow().values().any(|outlet| has(&outlet.backlog))
    }

    /// Writes data to a pipe or socket that has no backlog, and removes it from `bytes`. Returns its credit, which is 0 for an empty packet:
    /// that is left to the backlog.
    pub(super) fn write_now(&self, id: u16, bytes: &mut Vec<u8>) -> usize {
        let outputs = self.0.borrow();
        let Some(outlet) = outputs.get(&id).filter(|outlet| outlet.backlog.is_idle()) else { return 0 };
        let cost = message_cost(bytes.len());
        match outlet.output.write_now(bytes) {
            0 => 0,
            written if written == bytes.len() => {
                bytes.clear();
                cost
            }
            written => {
                bytes.drain(..written);
                // The rest counts when it is written.
                cost - message_cost(bytes.len())
            }
        }
    }
}

/// Unwritten data of an output. The deputy adds data without waiting for the writer: the writer waits for readers and for the deputy's
/// event queue, so both could deadlock.
#[derive(Default)]
pub(super) struct Backlog {
    /// Pieces with their credit. Messages of a stream are merged as far as one atomic write takes them, so that none is cut.
    parts: RefCell<VecDeque<(Piece, usize)>>,
    has_packets: bool,
    /// Total credit of `parts`.
    credit: Cell<usize>,
    /// No more data follows.
    has_ended: Cell<bool>,
    /// If set, writing is paused, and this many leading pieces are not merged.
    held: Cell<Option<usize>>,
    /// The writer has taken a piece and has not come back yet.
    is_writing: Cell<bool>,
    news: Notify,
}

impl Backlog {
    /// Packets remain separate; the data of a stream may be merged.
    pub(super) fn new(has_packets: bool) -> Self {
        Self { has_packets, ..Self::default() }
    }

    /// Waits for the next piece, and returns it with its credit; `None` at the end of the output.
    pub(super) async fn take(&self) -> Option<(Piece, usize)> {
        self.is_writing.set(false);
        loop {
            if self.held.get().is_none() {
                if let Some((part, cost)) = self.parts.borrow_mut().pop_front() {
                    self.credit.set(self.credit.get() - cost);
                    self.is_writing.set(true);
                    return Some((part, cost));
                }
                if self.has_ended.get() {
                    return None;
                }
            }
            self.news.notified().await;
        }
    }

    /// Whether new data would be the next to be written.
    fn is_idle(&self) -> bool {
        !self.is_writing.get() && self.held.get().is_none() && !self.has_ended.get() && self.parts.borrow().is_empty()
    }

    /// Adds data and returns its credit; `None` if the backlog would exceed its limit.
    pub(super) fn put(&self, bytes: &[u8]) -> Option<usize> {
        let cost = self.count(bytes.len())?;
        let mut parts = self.parts.borrow_mut();
        let is_apart = self.has_packets || self.held.get().is_some_and(|apart| parts.len() <= apart);
        match parts.back_mut() {
            Some((Piece::Bytes(last), sum)) if !is_apart && last.len() + bytes.len() <= libc::PIPE_BUF => {
                last.extend_from_slice(bytes);
                *sum += cost;
            }
            _ => parts.push_back((Piece::Bytes(bytes.to_vec()), cost)),
        }
        Some(cost)
    }

    /// Like [`Self::put`], for terminal settings.
    pub(super) fn put_modes(&self, modes: Modes) -> Option<usize> {
        let cost = self.count(0)?;
        self.parts.borrow_mut().push_back((Piece::Modes(modes), cost));
        Some(cost)
    }

    fn count(&self, length: usize) -> Option<usize> {
        let cost = message_cost(length);
        let sum = self.credit.get() + cost;
        (sum <= MAX_BACKLOG_BYTES).then(|| {
            self.credit.set(sum);
            self.news.notify_one();
            cost
        })
    }

    /// Whether the reader is so far behind that the guest should not get new credit through a move.
    pub(super) fn is_long(&self) -> bool {
        self.credit.get() > MAX_BACKLOG_BYTES / 2
    }

    /// Whether a guest that empties its pipes and gets new credit could exceed the limit.
    pub(super) fn is_full(&self) -> bool {
        self.credit.get() > MAX_BACKLOG_BYTES - 3 * OUTPUT_WINDOW_BYTES - OVERDRAFT_BYTES
    }

    /// Pauses writing: some of the next `parts` pieces may have to be dropped.
    pub(super) fn hold(&self, parts: usize) {
        self.held.set(Some(parts));
    }

    /// Drops the first `parts` pieces and returns their credit. Writing resumes.
    pub(super) fn resume(&self, parts: usize) -> usize {
        let mut waiting = self.parts.borrow_mut();
        let count = parts.min(waiting.len());
        let dropped = waiting.drain(..count).map(|(_, cost)| cost).sum();
        self.credit.set(self.credit.get() - dropped);
        self.held.set(None);
        self.news.notify_one();
        dropped
    }

    pub(super) fn end(&self) {
        self.has_ended.set(true);
        self.news.notify_one();
    }
}

/// Unit of writing.
pub(super) enum Piece {
    Bytes(Vec<u8>),
    Modes(Modes),
}

/// Writes the backlog of an output until the output ends.
pub(super) async fn write_out(id: u16, outlet: Rc<Outlet>, events: mpsc::Sender<Event>) {
    let output = &outlet.output;
    loop {
        let next = tokio::select! {
            biased;
            next = outlet.backlog.take() => next,
            // The guest's next write must fail, and it may be polling for this, as tail(1) does.
            () = output.reader_closed() => return drop(events.send(Event::Channel(ChannelEvent::Broken(id))).await),
        };
        let Some((piece, cost)) = next else { break };
        let done = match (output, piece) {
            (Output::Stream(file), Piece::Bytes(bytes)) => write_stream(file, &bytes).await,
            (Output::Socket(socket), Piece::Bytes(bytes)) => socket.write(&bytes).await,
            (Output::Terminal(terminal), Piece::Bytes(bytes)) => {
                // The guest's own terminal has already done the output processing.
                let plain = Modes::of(terminal.file.get_ref()).map_or_else(|_| bytes.clone(), |modes| modes.uncook(&bytes));
                write_stream(&terminal.file, &plain).await
            }
            (Output::Terminal(terminal), Piece::Modes(modes)) => {
                terminal.set_modes(modes);
                Ok(())
            }
            (_, Piece::Modes(_)) => Ok(()),
        };
        let broken = done.is_err();
        let event = if broken { Event::Channel(ChannelEvent::Broken(id)) } else { Event::Channel(ChannelEvent::Written(id, cost)) };
        if events.send(event).await.is_err() || broken {
            return;
        }
    }
    if let Output::Socket(socket) = output {
        socket.end_output();
    }
}

pub(super) async fn write_stream(file: &AsyncFd<File>, mut bytes: &[u8]) -> std::io::Result<()> {
    while !bytes.is_empty() {
        tokio::task::consume_budget().await;
        let mut ready = file.writable().await?;
        super::pipe_turns::await_turn(file.get_ref()).await;
        match ready.try_io(|file| file.get_ref().write(in_lines(bytes))) {
            Ok(count) => bytes = bytes.get(count?..).unwrap_or_default(),
            Err(_would_block) => make_up_for_gaps(file.get_ref()),
        }
    }
    Ok(())
}

/// Enlarges a pipe that is full below its capacity. Whole lines fill its pages less densely than the program's own writes, but it must hold as
/// much as before: its reader may first wait for the writer's exit.
fn make_up_for_gaps(pipe: &File) {
    /// Twice the default capacity of a pipe.
    const ENOUGH_BYTES: usize = 128 << 10;
    let has_gaps = |size: usize| size < ENOUGH_BYTES && rustix::io::ioctl_fionread(pipe).is_ok_and(|unread| unread < size as u64);
    if rustix::pipe::fcntl_getpipe_size(pipe).is_ok_and(has_gaps) {
        // On failure, some output may not fit.
        let _ = rustix::pipe::fcntl_setpipe_size(pipe, ENOUGH_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_backlog_is_bounded_and_returns_its_credit() {
        for has_packets in [false, true] {
            let backlog = Backlog::new(has_packets);
            let mut taken = 0;
            while let Some(cost) = backlog.put(b"x") {
                taken += cost;
            }
            assert!(backlog.is_long() && backlog.is_full() && taken > MAX_BACKLOG_BYTES / 2 && taken <= MAX_BACKLOG_BYTES);
            backlog.end();
            while let Some((_, cost)) = backlog.take().await {
                taken -= cost;
            }
            assert_eq!(taken, 0);
        }
    }

    #[test]
    fn merging_keeps_messages_within_atomic_writes() {
        let backlog = Backlog::new(false);
        (0..5).for_each(|_| assert!(backlog.put(&[1; 1500]).is_some()));
        let lengths = backlog.parts.take().into_iter().map(|(piece, _)| if let Piece::Bytes(bytes) = piece { bytes.len() } else { 0 });
        assert_eq!(lengths.collect::<Vec<_>>(), [3000, 3000, 1500]);
    }

    #[tokio::test]
    async fn only_an_idle_pipe_is_written_at_once() {
        let (reader, writer) = std::io::pipe().unwrap();
        let file = File::from(std::os::fd::OwnedFd::from(writer));
        nix::fcntl::fcntl(&file, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK)).unwrap();
        let outlet = Rc::new(Outlet::new(Output::Stream(Rc::new(mosix_runtime::sys::watch(file).unwrap()))));
        let (outputs, backlog) = (Outputs::default(), &outlet.backlog);
        let write = |bytes: &[u8]| {
            let mut rest = bytes.to_vec();
            (outputs.write_now(1, &mut rest), rest.len())
        };
        assert_eq!(write(b"a"), (0, 1), "not known");
        outputs.insert(1, outlet.clone());
        assert_eq!(write(b"ab"), (message_cost(2), 0));
        backlog.put(b"c").unwrap();
        assert_eq!(write(b"d"), (0, 1), "something waits");
        backlog.take().await.unwrap();
        assert_eq!(write(b"d"), (0, 1), "it is being written");
        backlog.hold(0);
        assert!(tokio::time::timeout(std::time::Duration::ZERO, backlog.take()).await.is_err());
        assert_eq!(write(b"d"), (0, 1), "held");
        backlog.resume(0);
        let (credit, rest) = write(&[b'e'; 1 << 20]);
        assert!((4096..1 << 20).contains(&credit) && credit + rest == 1 << 20, "{credit} {rest}");
        drop(reader);
        assert_eq!(write(b"d"), (0, 1), "without a reader");
    }
}
