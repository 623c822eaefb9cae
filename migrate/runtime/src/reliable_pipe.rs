//! State machines, without I/O, for one direction of a pipe or Unix socket between two guests of a home. Data goes from the writer's holder
//! directly to the reader's. These may be two nodes, and the connection between them may break at any time.
//!
//! ```text
//! writer's holder                 reader's holder                        home
//! [`Writer`] keeps each part      [`Reader`] gives them to its guest
//! until it is acknowledged  <---  and acknowledges them
//!
//! at the end: number of acknowledged parts, and all later parts  ------>  [`Outlet`] holds these parts until it has both numbers,
//!                                 at the end: number of given parts  -->  and drops those that the reader was given already
//! ```
//!
//! Each holder may end the transfer on its own, and both report to home. So each part is delivered exactly once and in order.

use std::collections::VecDeque;

use mosix_protocol::agent::{INPUT_WINDOW_BYTES, MAX_PACKET_BYTES, OUTPUT_WINDOW_BYTES, message_cost};

/// Maximum number of waiting parts. The writer's credit allows fewer: even an empty part has a minimum cost ([`message_cost`]).
const MAX_PARTS: usize = 32 << 10;
/// Maximum number of waiting bytes that the writer's credit allows.
const MAX_WAITING_BYTES: usize = OUTPUT_WINDOW_BYTES + MAX_PACKET_BYTES;

/// State at the writer's holder.
#[derive(Debug, Default)]
pub struct Writer {
    /// Parts that the reader may not have been given. The writer's credit limits them.
    pending_messages: VecDeque<Vec<u8>>,
    /// Number of pending parts that have been sent.
    sent: usize,
    /// Number of acknowledged parts, which precede the pending ones.
    given: u64,
}

impl Writer {
    /// Adds output of the guest. False if too much is waiting.
    pub fn put(&mut self, bytes: Vec<u8>) -> bool {
        self.pending_messages.push_back(bytes);
        self.pending_messages.len() < MAX_PARTS
    }

    /// The next part to send.
    pub fn send(&mut self) -> Option<Vec<u8>> {
        let bytes = self.pending_messages.get(self.sent)?.clone();
        self.sent += 1;
        Some(bytes)
    }

    /// The reader has acknowledged `total` parts. Returns the writer's credit that the newly acknowledged ones free; `None` if they were
    /// never sent.
    pub fn were_given(&mut self, total: u64) -> Option<usize> {
        let more = usize::try_from(total.checked_sub(self.given)?).ok().filter(|more| *more <= self.sent)?;
        (self.given, self.sent) = (total, self.sent - more);
        Some(self.pending_messages.drain(..more).map(|bytes| message_cost(bytes.len())).sum())
    }

    /// Ends the transfer: returns the number of acknowledged parts, and all later parts.
    pub fn end(&mut self) -> (u64, VecDeque<Vec<u8>>) {
        self.sent = 0;
        (self.given, std::mem::take(&mut self.pending_messages))
    }
}

/// State at the reader's holder.
#[derive(Debug, Default)]
pub struct Reader {
    waiting: VecDeque<Vec<u8>>,
    waiting_bytes: usize,
    /// The guest has been given everything that was sent through home before.
    is_open: bool,
    /// Bytes that the guest accepts.
    room: usize,
    given: u64,
    /// Credit of the given parts that have not been acknowledged yet.
    unacknowledged: usize,
}

impl Reader {
    /// Adds a received part. False if the writer exceeds its credit.
    pub fn receive(&mut self, bytes: Vec<u8>) -> bool {
        self.waiting_bytes += bytes.len();
        self.waiting.push_back(bytes);
        self.waiting_bytes <= MAX_WAITING_BYTES && self.waiting.len() <= MAX_PARTS
    }

    /// Everything that was sent through home has arrived, and the guest accepts `room` more bytes.
    pub fn open(&mut self, room: usize) {
        self.is_open = true;
        self.room = self.room.saturating_add(room).min(INPUT_WINDOW_BYTES);
    }

    /// Whether [`Self::open`] has been called.
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    /// The next part for the guest, if it has room; the last part may exceed the room.
    pub fn give(&mut self) -> Option<Vec<u8>> {
        if !self.is_open || self.room == 0 {
            return None;
        }
        let bytes = self.waiting.pop_front()?;
        let cost = message_cost(bytes.len());
        self.waiting_bytes -= bytes.len();
        self.room = self.room.saturating_sub(cost);
        self.unacknowledged += cost;
        self.given += 1;
        Some(bytes)
    }

    /// The number of given parts, when enough have accumulated for an acknowledgement.
    pub fn tell(&mut self) -> Option<u64> {
        let is_worth_it = self.unacknowledged >= OUTPUT_WINDOW_BYTES / 4;
        is_worth_it.then(|| {
            self.unacknowledged = 0;
            self.given
        })
    }

    /// Ends the transfer: returns the remaining room and the number of given parts.
    pub fn end(&mut self) -> (usize, u64) {
        let ended = std::mem::take(self);
        (ended.room, ended.given)
    }
}

/// State at home, for a channel to which a guest writes.
#[derive(Debug, Default)]
pub struct Outlet {
    /// Number of the last attempt.
    number: u32,
    /// The guest's output goes through the peer channel of that attempt, and the reader's side has not been told yet.
    is_joined: bool,
    switchback: Option<Switchback>,
}

/// The point where the output switches from a peer channel back to home. The channel has been opened, or may have been.
#[derive(Debug)]
struct Switchback {
    number: u32,
    /// Number of acknowledged parts that precede the returned ones.
    returned: Option<u64>,
    /// Number of given parts, as reported by the reader's holder.
    given: Option<u64>,
}

impl Outlet {
    /// Begins a new attempt and returns its number.
    pub fn begin(&mut self) -> u32 {
        self.number = self.number.wrapping_add(1);
        self.is_joined = false;
        self.number
    }

    /// Whether `number` is the most recent attempt.
    pub fn is_last(&self, number: u32) -> bool {
        self.number == number
    }

    /// The writer's holder has switched to the peer channel: no more output comes through home.
    pub fn joined(&mut self, number: u32) {
        self.is_joined = self.is_last(number);
    }

    /// Call this when everything that came through home has been written. Returns the attempt's number if the reader can now use the
    /// peer channel.
    pub fn follow(&mut self) -> Option<u32> {
        if !self.is_joined || self.switchback.is_some() {
            return None;
        }
        self.is_joined = false;
        self.switchback = Some(Switchback { number: self.number, returned: None, given: None });
        Some(self.number)
    }

    /// The writer's holder has ended the peer channel; its next output follows `given` parts. True if the reader may have been given some of it.
    pub fn returned(&mut self, number: u32, given: u64) -> bool {
        self.is_joined &= !self.is_last(number);
        let switchback = self.switchback.as_mut().filter(|switchback| switchback.number == number);
        switchback.map(|switchback| switchback.returned = Some(given)).is_some()
    }

    /// The reader's holder has ended the peer channel after `given` parts.
    pub fn given(&mut self, number: u32, given: u64) {
        if let Some(switchback) = self.switchback.as_mut().filter(|switchback| switchback.number == number) {
            switchback.given = Some(given);
        }
    }

    /// Number of returned parts that the reader already has, once both holders have reported.
    pub fn overlap(&mut self) -> Option<usize> {
        let switchback = self.switchback.as_ref()?;
        let overlap = switchback.given?.saturating_sub(switchback.returned?);
        self.switchback = None;
        Some(usize::try_from(overlap).unwrap_or(usize::MAX))
    }
}

#[cfg(test)]
mod tests;
