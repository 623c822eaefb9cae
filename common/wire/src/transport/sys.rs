//! What the kernel knows of a TCP connection.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::unix::AsyncFd;

/// `TCP_CLOSE` of `tcp_states.h`.
const CLOSED: u8 = 7;

/// Registers a socket with the event loop.
pub(super) fn watch(socket: Arc<TcpStream>) -> io::Result<AsyncFd<Arc<TcpStream>>> {
    // SAFETY: a `TcpStream` owns one descriptor for its whole life, and the `Arc` keeps it alive.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

/// Bytes that the socket has taken, and the peer has not acknowledged (`SIOCOUTQ`, see tcp(7)). A reset does not change this.
pub(super) fn unacknowledged(socket: &TcpStream) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: this request writes one `int`, which lives through the call.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) } < 0 {
        return Err(io::Error::last_os_error());
    }
    usize::try_from(bytes).map_err(io::Error::other)
}

/// A part of `struct tcp_info`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Health {
    /// It was reset, has timed out, or was closed by both ends.
    pub(super) is_closed: bool,
    /// A probe or a retransmission is unanswered.
    pub(super) awaits_answer: bool,
    /// Time since the peer's last packet.
    pub(super) silence: Duration,
    pub(super) round_trip: Duration,
}

fn info(socket: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: the structure is all integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `info`; both live through the call.
    if unsafe { libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(info)
}

pub(super) fn health(socket: &TcpStream) -> io::Result<Health> {
    let info = info(socket)?;
    Ok(Health {
        is_closed: info.tcpi_state == CLOSED,
        awaits_answer: info.tcpi_probes > 0 || info.tcpi_retransmits > 0,
        silence: Duration::from_millis(info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv).into()),
        round_trip: Duration::from_micros(info.tcpi_rtt.into()),
    })
}

/// What a receiver knows of its connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Flow {
    pub(super) received_bytes: u64,
    /// The shortest one.
    pub(super) round_trip: Duration,
    pub(super) segment_bytes: u32,
}

pub(super) fn flow(socket: &TcpStream) -> io::Result<Flow> {
    let info = info(socket)?;
    let round_trip = Duration::from_micros(info.tcpi_min_rtt.min(info.tcpi_rtt).into());
    Ok(Flow { received_bytes: info.tcpi_bytes_received, round_trip, segment_bytes: info.tcpi_advmss })
}

pub(super) fn set_tcp_option(socket: &TcpStream, option: libc::c_int, value: u32) -> io::Result<()> {
    // SAFETY: the kernel reads four bytes, which live through the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, option, (&raw const value).cast(), 4) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
