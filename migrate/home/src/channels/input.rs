//! Reads the guest's input from home's pipes and sockets.

use std::fs::File;
use std::io::ErrorKind;
use std::rc::Rc;

use mosix_protocol::agent::read_lines;
use mosix_protocol::agent::socket::Received;
use tokio::io::unix::AsyncFd;

use super::ChannelEvent;
use super::data_path::DataPath;
use super::socket::Socket;
use crate::Event;

/// Result of reading an input.
pub enum Input {
    /// Data for the guest.
    Bytes(Vec<u8>),
    /// End-of-file.
    End,
    /// No data: another process has read it, or another job is in the foreground of the terminal.
    Nothing,
    /// Content that cannot be relayed, such as a packet that is too long.
    Uncarried(&'static str),
    /// A datagram that cannot be relayed. The socket remains usable.
    Lost(&'static str),
    /// File descriptors are queued, and nothing was read.
    Descriptors,
}

/// Home's end of a pipe or socket from which the guest reads.
pub(super) enum Source {
    Pipe(Rc<AsyncFd<File>>),
    Socket(Rc<Socket>),
}

/// Sends input to the guest's holder until the window is closed, or until there is something for the deputy, which is returned.
pub(super) async fn forward_input(id: u16, source: &Source, shortcut: &DataPath) -> Option<Event> {
    loop {
        // `readable` never yields while there is input: a flood would keep the link's task from sending, until the lease expires.
        tokio::task::consume_budget().await;
        match source {
            Source::Pipe(file) => drop(file.readable().await.ok()?),
            Source::Socket(socket) => socket.readable().await.ok()?,
        }
        // The guest requests datagrams one by one.
        let is_for_datagrams = matches!(source, Source::Socket(socket) if socket.is_for_datagrams());
        let Some(direct) = shortcut.get().filter(|direct| !is_for_datagrams && !direct.stubs.may_have_signals()) else {
            return Some(Event::Channel(ChannelEvent::InputReady(id)));
        };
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
                direct.send_input(id, bytes);
                // Cheaper than another turn of this loop.
                if let Source::Pipe(file) = source
                    && rustix::io::ioctl_fionread(file) == Ok(0)
                {
                    clear_readiness(file);
                }
            }
            Input::Nothing => {}
            other => return Some(Event::Channel(ChannelEvent::Input(id, other))),
        }
    }
}

pub(super) fn read_socket(socket: &Socket, most: usize) -> Input {
    let Some(received) = socket.receive(most) else { return Input::Descriptors };
    match received {
        Received::Bytes(bytes) => Input::Bytes(bytes),
        Received::End => Input::End,
        Received::Nothing => Input::Nothing,
        Received::Uncarried(what) if socket.is_for_datagrams() => Input::Lost(what),
        Received::Uncarried(what) => Input::Uncarried(what),
    }
}

/// The guest's pipe may have other writers, so atomic writes must not be split, even if they exceed the window.
pub(super) fn read_pipe(file: &AsyncFd<File>) -> Input {
    input_of(file, read_lines(file.get_ref()))
}

pub(super) fn input_of(file: &AsyncFd<File>, read: std::io::Result<Vec<u8>>) -> Input {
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
