//! Keeps a bulk transfer from filling the queues of the network, in which terminals, leases and served files would wait behind it.
//!
//! The receiver limits its TCP window to what the link carries in a round trip plus [`QUEUE`]. Unlike a priority, that needs no support from
//! switches or queueing disciplines. The window follows the highest recent rate, so a node that waits for a CPU does not shrink it.

use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::sys;

/// The delay that a transfer may add. On long links it is half a round trip, or the window would open too slowly.
const QUEUE: Duration = Duration::from_millis(1);
const MIN_WINDOW_BYTES: u32 = 16 << 10;
/// A fixed receive buffer, because its automatic tuning overwrites the limit of the window.
const BUFFER_BYTES: u32 = 8 << 20;
/// What the sender's kernel takes in advance. A frozen process waits behind it.
const UNSENT_BYTES: u32 = 256 << 10;
/// A rate is measured over this many windows, and counts for [`RATES`] measurements.
const WINDOWS_PER_RATE: u32 = 4;
const RATES: usize = 32;

/// The receive window of one socket.
#[derive(Debug)]
pub(super) struct Bulk {
    since: Instant,
    due: Instant,
    received_bytes: u64,
    bytes_per_s: [f64; RATES],
}

impl Bulk {
    /// Needs `CAP_NET_ADMIN`.
    pub(super) fn begin(socket: &TcpStream) -> io::Result<Self> {
        sys::set_tcp_option(socket, libc::TCP_NOTSENT_LOWAT, UNSENT_BYTES)?;
        rustix::net::sockopt::set_socket_recv_buffer_size_force(socket, BUFFER_BYTES as usize)?;
        let now = Instant::now();
        let mut bulk = Self { since: now, due: now, received_bytes: u64::MAX, bytes_per_s: [0.0; RATES] };
        bulk.adjust(socket);
        Ok(bulk)
    }

    /// To be called after each read. An error of the socket shows in the next one.
    pub(super) fn adjust(&mut self, socket: &TcpStream) {
        let now = Instant::now();
        if now >= self.due
            && let Ok(flow) = sys::flow(socket)
        {
            let _ = sys::set_tcp_option(socket, libc::TCP_WINDOW_CLAMP, self.window(flow, now));
        }
    }

    fn window(&mut self, flow: sys::Flow, now: Instant) -> u32 {
        let in_flight = flow.round_trip + QUEUE.max(flow.round_trip / 2);
        self.bytes_per_s.rotate_right(1);
        self.bytes_per_s[0] = flow.received_bytes.saturating_sub(self.received_bytes) as f64 / (now - self.since).max(QUEUE).as_secs_f64();
        (self.since, self.due, self.received_bytes) = (now, now + in_flight * WINDOWS_PER_RATE, flow.received_bytes);
        let bytes = self.bytes_per_s.into_iter().fold(0.0, f64::max) * in_flight.as_secs_f64();
        (bytes as u32).max(4 * flow.segment_bytes).clamp(MIN_WINDOW_BYTES, BUFFER_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_fills_the_link_with_a_short_queue_and_follows_its_rate() {
        let (now, round_trip) = (Instant::now(), Duration::from_millis(2));
        let mut bulk = Bulk { since: now, due: now, received_bytes: 0, bytes_per_s: [0.0; RATES] };
        let mut window = f64::from(MIN_WINDOW_BYTES);
        for link in [125e6, 12.5e6, 1250e6] {
            for _ in 0..2 * RATES {
                let bytes = (window / round_trip.as_secs_f64()).min(link) * (bulk.due - bulk.since).as_secs_f64();
                let flow = sys::Flow { received_bytes: bulk.received_bytes + bytes as u64, round_trip, segment_bytes: 1448 };
                window = bulk.window(flow, bulk.due).into();
            }
            assert!((window / link - (round_trip + QUEUE).as_secs_f64()).abs() < 1e-5, "{link}: {window}");
        }
    }
}
