//! The guest's pipes and sockets: the ends that init holds, how much output may be under way, and what is still to be delivered.
//!
//! Input is taken as soon as there is room: what others at home may read, too, is no channel but served, and of the terminal see [`super::terminal_readers`].

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result};
use mosix_criu::images::sockets::{Replaced, inherit_key};
use mosix_protocol::agent::descriptors::{AgentEnd, UNCARRIED};
use mosix_protocol::agent::socket::{Received, send};
use mosix_protocol::agent::{
    CHUNK_BYTES, ChannelSpec, Direction, INPUT_WINDOW_BYTES, Socket, enlarge_pipe, in_lines, message_cost, read_lines, read_with,
};
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{AddressFamily, Shutdown, SockFlag, SockType, shutdown, socket};
use nix::unistd::pipe2;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};

use super::credit::Credit;
use super::pipe_fairness::Turns;
use super::socket_pair;
use crate::network::unix_address::Address;

/// Init's end of one pipe or socket.
pub(crate) struct Channel {
    pub(crate) spec: ChannelSpec,
    /// `None` when closed.
    end: Option<File>,
    /// The guest's end of a socket, until it is restored.
    theirs: Option<OwnedFd>,
    /// Output: what home can still take.
    credit: Credit,
    /// The guest writes no more.
    wrote_all: bool,
    /// Input: not yet in the pipe. Bounded by what the guest asked for plus what an earlier hop brought.
    backlog: VecDeque<Vec<u8>>,
    end_of_input: bool,
    /// Input: our end was closed behind all that came. The guest may not have read it yet.
    has_ended: bool,
    /// A socket: our end was closed since nothing goes through it any more, and home does not know that.
    is_over: bool,
    /// Input: what has come since home was told that there is room. Before it was told for the first time, a whole window more.
    taken: usize,
    /// Input: leaves room in the pipe for other writers.
    turns: Turns,
    key: String,
    /// Home is taking descriptors from our end, which is not read meanwhile.
    pub(super) has_descriptors: bool,
    /// Home has descriptors that follow the backlog.
    pub(super) awaits_descriptors: bool,
}

/// What reading an output gave.
pub(crate) enum Output {
    Bytes(Vec<u8>),
    /// No more comes, but it may read.
    WroteAll,
    Eof,
    Nothing,
    /// Something that cannot be carried.
    Uncarried(&'static str),
    /// File descriptors, which stay queued in this end.
    Descriptors(AgentEnd),
}

impl Channel {
    /// Makes the pipe or socket; returns init's end and the guest's, with the CRIU key that the guest's end replaces.
    pub(crate) fn open(spec: ChannelSpec) -> Result<(Self, (String, OwnedFd))> {
        let (ours, theirs) = match spec.direction {
            Direction::Both(socket) => socket_pair::make(socket)?,
            Direction::Input | Direction::Output => {
                let (read, write) = pipe2(OFlag::O_CLOEXEC).context("cannot create a pipe")?;
                if spec.direction == Direction::Input { (write, read) } else { (read, write) }
            }
        };
        nix::fcntl::fcntl(&ours, nix::fcntl::FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let inode = nix::sys::stat::fstat(&theirs)?.st_ino;
        let (key, replaces, kept) = match spec.direction {
            Direction::Both(_) => (format!("socket:[{inode}]"), inherit_key(spec.id), Some(theirs.try_clone()?)),
            Direction::Input | Direction::Output => (format!("pipe:[{inode}]"), spec.key.clone(), None),
        };
        Ok((Self::new(spec, ours, kept, key), (replaces, theirs)))
    }

    /// A socket at home that is found by its path, as the guest finds it: whatever this node has there is hidden. `None` if it has no file there.
    pub(crate) fn at_place(spec: ChannelSpec) -> Result<Option<Self>> {
        let place = PathBuf::from(spec.place.as_deref().unwrap_or_default());
        if !place.metadata().is_ok_and(|found| !found.is_dir()) {
            return Ok(None);
        }
        let ours = socket(AddressFamily::Unix, SockType::Datagram, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        let shown = Address::bind(&ours, place.as_os_str().as_bytes())?.show(&place);
        shown.with_context(|| format!("cannot put a socket at {}", place.display()))?;
        // It is in no image.
        Ok(Some(Self::new(spec, ours, None, "home".to_owned())))
    }

    /// A socket that has been connected to one of the guest's.
    pub(crate) fn connected(id: u16, socket: Socket, ours: OwnedFd) -> Result<Self> {
        socket_pair::bound(&ours, socket)?;
        let spec = ChannelSpec { id, direction: Direction::Both(socket), key: String::new(), place: None };
        Ok(Self::new(spec, ours, None, String::new()))
    }

    /// The end of a pipe or socket within the guest that one of `pids` has, who stand for a process that is elsewhere.
    pub(crate) fn left(spec: ChannelSpec, pids: &[i32]) -> Result<Self> {
        let theirs = socket_pair::end_of(pids, &spec.key).with_context(|| format!("{} is not open any more", spec.key))?;
        match spec.direction {
            Direction::Both(socket) => Self::connected(spec.id, socket, theirs),
            Direction::Input | Direction::Output => Self::of_pipe(spec, theirs.as_fd()),
        }
    }

    /// One more way into a pipe, or out of it. If several processes have gone on by themselves that had one in common, it has several.
    pub(crate) fn of_pipe(spec: ChannelSpec, pipe: BorrowedFd<'_>) -> Result<Self> {
        let ours = reopen(pipe, OpenOptions::new().write(spec.direction == Direction::Input).read(spec.direction == Direction::Output))?;
        let key = format!("pipe:[{}]", nix::sys::stat::fstat(&ours)?.st_ino);
        Ok(Self::new(spec, ours.into(), None, key))
    }

    /// Output that is still in the pipe.
    pub(crate) fn waiting_bytes(&self) -> usize {
        let end = self.end.as_ref().filter(|_| self.spec.direction == Direction::Output);
        end.and_then(|end| rustix::io::ioctl_fionread(end).ok()).and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0)
    }

    /// A connection that the guest had not accepted was made again, as `ours`: all that was sent on it goes there once more.
    pub(crate) fn renew(&mut self, accepted: &OwnedFd, ours: OwnedFd) -> Result<()> {
        let Some(socket) = self.socket() else { return Ok(()) };
        socket_pair::bound(&ours, socket)?;
        let mut sent = VecDeque::new();
        while let Received::Bytes(bytes) = socket.receive(accepted.as_fd(), CHUNK_BYTES) {
            sent.push_back(bytes);
        }
        sent.append(&mut self.backlog);
        self.backlog = sent;
        self.end = Some(File::from(ours));
        Ok(())
    }

    fn new(spec: ChannelSpec, ours: OwnedFd, theirs: Option<OwnedFd>, key: String) -> Self {
        Self {
            spec,
            end: Some(File::from(ours)),
            theirs,
            credit: Credit::default(),
            wrote_all: false,
            backlog: VecDeque::new(),
            end_of_input: false,
            has_ended: false,
            is_over: false,
            taken: INPUT_WINDOW_BYTES,
            turns: Turns::default(),
            key,
            has_descriptors: false,
            awaits_descriptors: false,
        }
    }

    /// Key of the pipe or socket as CRIU will call it at the next dump.
    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    pub(crate) fn id(&self) -> u16 {
        self.spec.id
    }

    pub(crate) fn socket(&self) -> Option<Socket> {
        match self.spec.direction {
            Direction::Both(socket) => Some(socket),
            Direction::Input | Direction::Output => None,
        }
    }

    /// Its number, and our end if the guest reads from it: descriptor and inode number.
    pub(crate) fn input(&self) -> Option<(u16, i32, u64)> {
        let end = self.end.as_ref().filter(|_| self.spec.direction != Direction::Output && self.spec.place.is_none())?;
        Some((self.spec.id, end.as_raw_fd(), nix::sys::stat::fstat(end).ok()?.st_ino))
    }

    /// Inode of the guest's end, if this is a socket that is still open.
    pub(crate) fn open_socket(&self) -> Option<u32> {
        let is_open = self.socket().is_some() && self.end.is_some();
        self.key.strip_prefix("socket:[").filter(|_| is_open)?.strip_suffix(']')?.parse().ok()
    }

    /// Inode of our end of a connection to one of the guest's sockets, if the other is not known.
    pub(crate) fn unknown_partner(&self) -> Option<u32> {
        let end = self.end.as_ref().filter(|_| self.key.is_empty())?;
        u32::try_from(nix::sys::stat::fstat(end).ok()?.st_ino).ok()
    }

    /// Somebody had connected to one of the guest's sockets, and nothing goes through that any more.
    pub(crate) fn is_past(&self) -> bool {
        self.end.is_none() && self.spec.key.is_empty() && !self.is_over
    }

    /// The guest's end is this one.
    pub(crate) fn set_partner(&mut self, inode: u32) {
        self.key = format!("socket:[{inode}]");
    }

    /// Gives the guest's end of a socket the properties of the one that it replaces (`None`: there is none any more), and lets go of it.
    pub(crate) fn settle(&mut self, replaced: Option<&Replaced>) -> Result<()> {
        match (self.theirs.take(), replaced) {
            (Some(theirs), Some(replaced)) => socket_pair::set_mode(&theirs, replaced),
            _ => Ok(()),
        }
    }

    /// What poll(2) should watch for.
    pub(crate) fn interest(&self) -> Option<(BorrowedFd<'_>, PollFlags)> {
        let end = self.end.as_ref()?;
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::POLLIN, self.spec.direction != Direction::Input && self.output_room() > 0 && !self.wrote_all);
        flags.set(PollFlags::POLLOUT, !self.backlog.is_empty() && self.pause_end().is_none());
        // The kernel also tells, without being asked, when nobody can read any more. It would tell all the time while home takes no output.
        let waits_for_credit = self.waits_for_credit() && flags.is_empty();
        (!waits_for_credit).then(|| (end.as_fd(), flags))
    }

    /// poll(2) has reported room in the pipe. `members` returns the guest's processes, which may get it first.
    pub(crate) fn has_room(&mut self, members: impl FnOnce() -> Vec<i32>) {
        if self.spec.direction == Direction::Input && !self.backlog.is_empty() {
            self.turns.has_room(Instant::now(), || socket_pair::is_written_by(&members(), &self.key));
        }
    }

    /// Until when input waits for the guest's own writers.
    pub(crate) fn pause_end(&self) -> Option<Instant> {
        self.turns.pause_end()
    }

    pub(crate) fn end_pause_if_due(&mut self, now: Instant) {
        self.turns.advance(now);
    }

    /// There may be output that home cannot take yet.
    pub(crate) fn waits_for_credit(&self) -> bool {
        self.spec.direction != Direction::Input && self.end.is_some() && !self.wrote_all && self.output_room() == 0
    }

    fn output_room(&self) -> usize {
        if self.has_descriptors { 0 } else { self.credit.left() }
    }

    /// Our end, for the deputy of a guest at home. `init` is our PID on the node.
    fn agent_end(&self, init: i32) -> Option<AgentEnd> {
        let end = self.end.as_ref()?;
        Some(AgentEnd { pid: init, fd: end.as_raw_fd(), inode: nix::sys::stat::fstat(end).ok()?.st_ino })
    }

    /// Returns our end once, when the descriptors that it awaits are next.
    pub(super) fn end_for_descriptors(&mut self, init: i32) -> Option<AgentEnd> {
        (self.backlog.is_empty() && std::mem::take(&mut self.awaits_descriptors)).then(|| self.agent_end(init))?
    }

    /// Reads what the guest has written, if home takes any. Home takes descriptors if it has told us our PID, `init`.
    pub(crate) fn take_output(&mut self, init: Option<i32>) -> Output {
        if self.spec.direction == Direction::Input || self.output_room() == 0 || self.wrote_all {
            return Output::Nothing;
        }
        let socket = self.socket();
        let Some(end) = self.end.as_ref() else { return Output::Nothing };
        let most = self.credit.left().min(CHUNK_BYTES);
        let receive = |socket: Socket| match init {
            Some(_) => socket.receive_plain(end.as_fd(), most),
            None => Some(socket.receive(end.as_fd(), most)),
        };
        let output = socket.map_or_else(
            || read_pipe(end),
            |socket| match receive(socket) {
                None => init.and_then(|init| self.agent_end(init)).map_or(Output::Uncarried(UNCARRIED), Output::Descriptors),
                Some(Received::Bytes(bytes)) => Output::Bytes(bytes),
                Some(Received::Nothing) => Output::Nothing,
                Some(Received::Uncarried(what)) => Output::Uncarried(what),
                Some(Received::End) if has_hung_up(end.as_fd()) => Output::Eof,
                Some(Received::End) => Output::WroteAll,
            },
        );
        match &output {
            Output::Bytes(bytes) => self.credit.spend(bytes.len()),
            Output::WroteAll => self.wrote_all = true,
            Output::Descriptors(_) => self.has_descriptors = true,
            Output::Eof | Output::Uncarried(_) => self.close(),
            Output::Nothing => {}
        }
        output
    }

    /// Whether the guest has closed this input (or socket), or nothing goes through it any more, since this was last asked; what it has not read is thrown away.
    pub(crate) fn was_closed(&mut self) -> bool {
        if std::mem::take(&mut self.is_over) {
            return true;
        }
        let is_output = match self.spec.direction {
            Direction::Input => false,
            Direction::Output => true,
            // Its output comes first.
            Direction::Both(_) => !self.wrote_all,
        };
        let closed = !is_output && self.end.as_ref().is_some_and(|end| has_hung_up(end.as_fd()));
        if closed {
            self.close();
        }
        closed
    }

    pub(crate) fn grant(&mut self, bytes: usize) {
        self.credit.grant(bytes);
    }

    pub(crate) fn credit(&mut self) -> &mut Credit {
        &mut self.credit
    }

    /// Home cannot take any more output: the guest sees a broken pipe. What it can still read, it reads.
    pub(crate) fn refuse_output(&mut self) {
        match &self.end {
            Some(end) if self.socket().is_some() && !(self.end_of_input && self.backlog.is_empty()) => {
                let _ = shutdown(end.as_raw_fd(), Shutdown::Read);
                self.wrote_all = true;
            }
            _ => {
                self.is_over |= self.end.is_some() && self.socket().is_some();
                self.close();
            }
        }
    }

    fn close(&mut self) {
        self.end = None;
        self.backlog.clear();
    }

    /// How much more input home may send, when that is worth a message.
    pub(crate) fn ask(&mut self) -> Option<u32> {
        let may_read = self.spec.direction != Direction::Output && self.spec.place.is_none();
        let has_room = may_read && self.end.is_some() && !self.end_of_input && self.backlog.is_empty();
        let asks = has_room && self.taken >= INPUT_WINDOW_BYTES / 2;
        asks.then(|| std::mem::take(&mut self.taken) as u32)
    }

    /// Input from home.
    pub(crate) fn deliver(&mut self, bytes: Vec<u8>) {
        self.taken += message_cost(bytes.len());
        self.backlog.push_back(bytes);
        self.flush();
    }

    /// Input of a pipe that precedes the last mark of an [exit](super::pending_exits).
    pub(super) fn bytes_before_exit(&self) -> usize {
        let mark = self.backlog.iter().rposition(Vec::is_empty).filter(|_| self.end.is_some() && self.spec.direction == Direction::Input);
        self.backlog.iter().take(mark.unwrap_or(0)).map(Vec::len).sum()
    }

    /// Makes room for that input, and writes it.
    pub(super) fn enlarge_for_exit(&mut self) {
        if let (Some(pipe), bytes @ 1..) = (&self.end, self.bytes_before_exit()) {
            enlarge_pipe(pipe.as_fd(), bytes);
            self.turns = Turns::default();
            self.flush();
        }
    }

    /// Input that has come with the guest, which does not run yet. Of that neither home nor mosix-shim counts what is still to be delivered.
    pub(crate) fn bring(&mut self, bytes: Vec<u8>) {
        self.backlog.push_back(bytes);
        self.refill();
    }

    /// While nobody runs who could write there, too. What was in a pipe fits into an empty one at once, but not always in lines, which fill its pages less well.
    fn refill(&mut self) {
        let is_pipe = self.spec.direction == Direction::Input;
        if let (Some(end), Some(front)) = (self.end.as_mut().filter(|_| is_pipe), self.backlog.front_mut())
            && rustix::io::ioctl_fionread(&*end).is_ok_and(|bytes| bytes == 0)
        {
            if fcntl_getpipe_size(&*end).is_ok_and(|size| size < front.len()) {
                // The former pipe was as large. If this one cannot be, the rest follows.
                let _ = fcntl_setpipe_size(&*end, front.len());
            }
            let count = io::Write::write(end, front).unwrap_or(0);
            front.drain(..count);
        }
        self.flush();
    }

    /// The guest sees the end of file once it has read the backlog.
    pub(crate) fn finish_input(&mut self) {
        self.end_of_input = true;
        self.flush();
    }

    /// Puts as much of the backlog into the pipe as fits.
    pub(crate) fn flush(&mut self) {
        while let Some(end) = self.end.as_mut() {
            let Some(front) = self.backlog.front_mut().filter(|_| self.turns.pause_end().is_none()) else { break };
            let written = match self.spec.direction {
                Direction::Both(_) => send(end.as_fd(), front, None),
                Direction::Input | Direction::Output => io::Write::write(end, in_lines(front)),
            };
            match written {
                Ok(count) if count < front.len() => drop(front.drain(..count)),
                Ok(_) => drop(self.backlog.pop_front()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // The guest closed it: nobody will read this. A socket's output may still come.
                Err(_) if self.socket().is_some() => {
                    self.backlog.clear();
                    self.end_of_input = true;
                }
                // `was_closed` sees that, too.
                Err(_) => return self.backlog.clear(),
            }
        }
        if self.end_of_input && self.backlog.is_empty() {
            match &self.end {
                Some(end) if self.socket().is_some() && !self.wrote_all => drop(shutdown(end.as_raw_fd(), Shutdown::Write)),
                _ => {
                    self.has_ended |= self.end.is_some() && self.spec.direction == Direction::Input;
                    self.is_over |= self.end.is_some() && self.socket().is_some();
                    self.end = None;
                }
            }
        }
    }

    /// Looks at what the (frozen) guest, the processes `pids`, has not read: it is taken out, and given again. Of a pipe with several channels only the first one
    /// has what is in there.
    pub(crate) fn unread(&mut self, pids: &[i32], is_first: bool) -> Result<Vec<Vec<u8>>> {
        let mut unread = Vec::new();
        if std::mem::take(&mut self.has_ended)
            && let Some(theirs) = socket_pair::end_of(pids, &self.key)
        {
            // Open again, so that it can be put back; that closes it anew.
            self.end = Some(reopen(theirs.as_fd(), OpenOptions::new().write(true))?);
        }
        match (self.spec.direction, self.end.as_ref()) {
            (Direction::Input, Some(end)) if is_first => {
                let reader = reopen(end.as_fd(), OpenOptions::new().read(true))?;
                // One piece, so that all of it is in the next pipe before the guest can write there.
                let mut contents = Vec::new();
                while let Output::Bytes(bytes) = read_pipe(&reader) {
                    contents.extend(bytes);
                }
                unread.extend((!contents.is_empty()).then_some(contents));
            }
            // Nothing can be given again behind its end, so it is only looked at.
            (Direction::Both(socket), Some(_)) if self.end_of_input && self.backlog.is_empty() => {
                let theirs = socket_pair::end_of(pids, &self.key);
                return theirs.map_or(Ok(unread), |theirs| socket_pair::look(socket, theirs.as_fd()));
            }
            (Direction::Both(socket), Some(_)) if self.spec.place.is_none() => {
                if let Some(theirs) = socket_pair::end_of(pids, &self.key) {
                    while let Received::Bytes(bytes) = socket.receive(theirs.as_fd(), CHUNK_BYTES) {
                        unread.push(bytes);
                    }
                }
            }
            _ => {}
        }
        unread.extend(std::mem::take(&mut self.backlog));
        // Kept for the way back; a release throws it away with everything else.
        // All at once: after the last part of an input that has ended the pipe is closed.
        self.backlog.extend(unread.iter().cloned());
        self.refill();
        Ok(unread)
    }
}

/// Reads at most `most` bytes without blocking.
pub(crate) fn read_some(from: &mut impl Read, most: usize) -> Output {
    output(|| read_with(most, |room| from.read(room)))
}

/// Reads from a pipe, whatever credit there is, so that no atomic write is split.
fn read_pipe(pipe: &File) -> Output {
    output(|| read_lines(pipe))
}

fn output(mut read: impl FnMut() -> io::Result<Vec<u8>>) -> Output {
    loop {
        match read() {
            Ok(bytes) if bytes.is_empty() => return Output::Eof,
            Ok(bytes) => return Output::Bytes(bytes),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Output::Nothing,
            Err(_) => return Output::Eof,
        }
    }
}

/// Nobody has the other end any more.
fn has_hung_up(end: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(end, PollFlags::empty())];
    let _ = poll(&mut fds, PollTimeout::ZERO);
    fds[0].revents().is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
}

/// The same pipe, whichever end of it this is.
fn reopen(end: BorrowedFd<'_>, how: &mut OpenOptions) -> io::Result<File> {
    how.custom_flags(libc::O_NONBLOCK).open(format!("/proc/self/fd/{}", end.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_contents_of_an_enlarged_pipe_fit_into_the_next_one() {
        let spec = ChannelSpec { id: 1, direction: Direction::Input, key: String::new(), place: None };
        let [(mut old, (_, old_end)), (mut new, (_, new_end))] = [spec.clone(), spec].map(|spec| Channel::open(spec).unwrap());
        fcntl_setpipe_size(&old_end, 4 * CHUNK_BYTES).unwrap();
        old.deliver(vec![1; 200_000]);
        old.unread(&[], true).unwrap().into_iter().for_each(|bytes| new.bring(bytes));
        assert_eq!(rustix::io::ioctl_fionread(new_end), Ok(200_000));
    }

    #[test]
    fn what_was_looked_at_can_still_be_read_to_its_end() {
        for (count, length) in [(1, 10), (4, CHUNK_BYTES)] {
            let spec = ChannelSpec { id: 1, direction: Direction::Input, key: String::new(), place: None };
            let (mut channel, (_, theirs)) = Channel::open(spec).unwrap();
            let parts: Vec<Vec<u8>> = (0..count).map(|number| vec![number; length]).collect();
            parts.iter().cloned().for_each(|part| channel.deliver(part));
            channel.finish_input();
            for _ in 0..2 {
                assert!(channel.unread(&[std::process::id().cast_signed()], true).unwrap().concat() == parts.concat());
            }
            let (theirs, mut read) = (File::from(theirs), Vec::new());
            while let Output::Bytes(bytes) = read_pipe(&theirs) {
                read.extend(bytes);
                channel.flush();
            }
            assert!(read == parts.concat(), "{} bytes of {count} parts", read.len());
        }
    }
}
