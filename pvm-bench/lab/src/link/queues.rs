//! When a packet arrives. Without I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::Link;

/// A full Ethernet frame.
pub(super) const FRAME_BYTES: usize = 1514;
/// Preamble, checksum and gap of a frame.
const FRAMING_BYTES: usize = 24;
/// The Ethernet, IP and TCP headers, which a batch of packets has only once.
const HEADER_BYTES: usize = 66;
/// Each direction of a link queues as much as the usual `txqueuelen`.
const QUEUE_BYTES: usize = 1000 * FRAME_BYTES;

/// Until when each port sends and receives.
#[derive(Default)]
pub(super) struct Queues {
    sending: HashMap<usize, Instant>,
    receiving: HashMap<usize, Instant>,
}

impl Queues {
    /// Queues a packet or a batch, and returns its time of arrival. `None`: a queue is full.
    pub(super) fn pass(&mut self, link: Link, (from, to): (usize, usize), bytes: usize, now: Instant) -> Option<Instant> {
        let time = |bytes: usize| Duration::from_secs_f64(bytes as f64 * 8.0 / link.bits_per_s);
        let frames = bytes.saturating_sub(HEADER_BYTES).div_ceil(FRAME_BYTES - HEADER_BYTES).max(1);
        let length = time(bytes + frames * FRAMING_BYTES + (frames - 1) * HEADER_BYTES);
        let book = |busy: &mut Instant, ready: Instant| {
            let start = Some(ready.max(*busy)).filter(|start| *start - ready <= time(QUEUE_BYTES))?;
            *busy = start + length;
            Some(start)
        };
        let sent = book(self.sending.entry(from).or_insert(now), now)?;
        // The receiver's link is booked from now on: one sender's backlog must not delay the packets of others.
        let received = book(self.receiving.entry(to).or_insert(now), now)?;
        Some(sent.max(received) + length + link.round_trip / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_share_the_links_of_both_ends_and_overflow() {
        // A frame takes 1 ms.
        let (link, now, mut queues) = ("12304kbit,4ms".parse().unwrap(), Instant::now(), Queues::default());
        let mut pass = |ports| queues.pass(link, ports, FRAME_BYTES, now).map(|at| (at - now).as_micros());
        assert_eq!([(1, 2), (1, 3), (4, 2), (2, 1)].map(&mut pass), [3000, 4000, 4000, 3000].map(Some));
        assert_eq!((0..2000).filter_map(|_| pass((5, 6))).count(), 985);
    }
}
