//! The way to mosix-shim.
//!
//! While mosix-shim does not take what it is told it may itself be waiting until an order is taken. So whoever waits here to tell something takes orders meanwhile, and keeps them.
//! There are no more of them than home has been asked for.

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use mosix_protocol::agent::{FromAgent, ProtocolError, ToAgent, encode, receive};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, send};

/// Interval at which [`Control::wait_until_readable`] takes orders, and the most that it keeps. Beyond that the shim counts as silent.
const LISTEN_INTERVAL_MS: u8 = 100;
const MAX_KEPT: usize = 1 << 16;

/// Receives the messages that a component emits for the shim.
pub(crate) trait Sink {
    fn send(&mut self, message: FromAgent) -> Result<()>;
}

#[cfg(test)]
impl Sink for Vec<FromAgent> {
    fn send(&mut self, message: FromAgent) -> Result<()> {
        self.push(message);
        Ok(())
    }
}

pub(crate) struct Control {
    socket: UnixStream,
    /// Taken while something was told.
    orders: VecDeque<ToAgent>,
    last_word: Instant,
    /// Number of messages with output, its end, or a change of a process group.
    outputs: u64,
    /// The last such number that home has echoed.
    pub(crate) echoed: u64,
}

/// Readable when there is an order that has not been taken.
impl AsFd for Control {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Control {
    pub(crate) fn new(socket: UnixStream) -> Self {
        Self { socket, orders: VecDeque::new(), last_word: Instant::now(), outputs: 0, echoed: 0 }
    }

    /// Orders have been taken and not been heard.
    pub(crate) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }

    /// Waits at most so long for an order. An error counts as one: [`Self::hear`] reports it.
    pub(crate) fn has_order_within(&self, limit: Duration) -> bool {
        let mut fds = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
        self.has_orders() || poll(&mut fds, PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX)) != Ok(0)
    }

    /// The next order; waits for it.
    pub(crate) fn hear(&mut self) -> Result<ToAgent, ProtocolError> {
        self.orders.pop_front().map_or_else(|| self.receive(), Ok)
    }

    /// Waits for an order of this kind, and keeps all others for [`Self::hear`]. An error if nothing comes for so long.
    pub(crate) fn wait_for(&mut self, is_it: impl Fn(&ToAgent) -> bool, silence: Duration) -> Result<ToAgent> {
        if let Some(order) = self.orders.iter().position(&is_it).and_then(|place| self.orders.remove(place)) {
            return Ok(order);
        }
        loop {
            let mut fds = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)];
            match poll(&mut fds, PollTimeout::try_from(silence).unwrap_or(PollTimeout::MAX)) {
                Ok(0) => bail!("mosix-shim is not responding, so the guest has lost contact with its home"),
                Ok(_) => {}
                Err(Errno::EINTR) => continue,
                Err(errno) => return Err(errno).context("waiting for mosix-shim"),
            }
            let order = self.receive().context("mosix-shim has disconnected")?;
            if is_it(&order) {
                return Ok(order);
            }
            self.orders.push_back(order);
        }
    }

    /// Waits until `fd` is readable, and keeps the orders that arrive meanwhile. A disk at home may take any time; only the shim's `silence` is
    /// an error, or a `SIGKILL` that cannot be delivered after that long: all of the guest then ends with init.
    pub(crate) fn wait_until_readable(&mut self, fd: BorrowedFd<'_>, silence: Duration) -> Result<()> {
        let begun = Instant::now();
        while matches!(poll(&mut [PollFd::new(fd, PollFlags::POLLIN)], LISTEN_INTERVAL_MS), Ok(0) | Err(Errno::EINTR)) {
            while self.orders.len() < MAX_KEPT
                && poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
            {
                let order = self.receive().context("mosix-shim has disconnected")?;
                // The caller may have seen the socket readable, and then expects an order.
                if order != ToAgent::Beat || self.orders.is_empty() {
                    self.orders.push_back(order);
                }
            }
            if begun.elapsed() > silence {
                ensure!(self.silence() <= silence, "mosix-shim is not responding, so the guest has lost contact with its home");
                let kills = |order: &ToAgent| matches!(order, ToAgent::Kill | ToAgent::Signal { signo: libc::SIGKILL, .. });
                ensure!(!self.orders.iter().any(kills), "the guest was killed while home's file server was not responding");
            }
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<ToAgent, ProtocolError> {
        let order = receive(&mut self.socket)?;
        self.last_word = Instant::now();
        Ok(order)
    }

    /// For how long nothing has come.
    pub(crate) fn silence(&self) -> Duration {
        self.last_word.elapsed()
    }

    pub(crate) fn outputs(&self) -> u64 {
        self.outputs
    }

    /// Returns when mosix-shim has it, or the system for it.
    pub(crate) fn tell(&mut self, message: &FromAgent) -> Result<()> {
        self.outputs += u64::from(matches!(
            message,
            FromAgent::Data { .. } | FromAgent::Eof { .. } | FromAgent::WroteAll { .. } | FromAgent::Regrouped { .. }
        ));
        let bytes = encode(message)?;
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            match send(self.socket.as_raw_fd(), rest, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL) {
                Ok(count) => rest = rest.get(count..).unwrap_or_default(),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => self.take_orders_until_it_has_room()?,
                Err(errno) => return Err(errno).context("mosix-shim has disconnected"),
            }
        }
        Ok(())
    }

    fn take_orders_until_it_has_room(&mut self) -> Result<()> {
        loop {
            let mut fds = [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN | PollFlags::POLLOUT)];
            match poll(&mut fds, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno).context("waiting for mosix-shim"),
            }
            let events = fds[0].revents().unwrap_or(PollFlags::empty());
            if events.intersects(!PollFlags::POLLOUT) {
                let order = self.receive().context("mosix-shim has disconnected")?;
                self.orders.push_back(order);
            }
            if events.contains(PollFlags::POLLOUT) {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn two_who_both_talk_without_listening_come_to_an_end() {
        const COUNT: u32 = 20_000;
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let other = thread::spawn(move || {
            (0..COUNT).for_each(|bytes| mosix_protocol::agent::send(&mut theirs, &ToAgent::Credit { id: 1, bytes }).unwrap());
            (0..COUNT).for_each(|bytes| assert_eq!(receive::<FromAgent>(&mut theirs).unwrap(), FromAgent::Wants { id: 1, bytes }));
        });
        let mut control = Control::new(ours);
        (0..COUNT).for_each(|bytes| control.tell(&FromAgent::Wants { id: 1, bytes }).unwrap());
        (0..COUNT).for_each(|bytes| assert_eq!(control.hear().unwrap(), ToAgent::Credit { id: 1, bytes }));
        assert!(!control.has_orders());
        other.join().unwrap();
        assert!(control.tell(&FromAgent::Running { inputs: Vec::new() }).is_err());
    }
}
