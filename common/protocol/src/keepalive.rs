//! TCP keepalive for connections between nodes. It detects nodes that fail without closing their connections, e.g. by loss of power.
//!
//! TCP_USER_TIMEOUT is not used: it would also close a connection whose remote end is alive but does not read for a while, e.g. that of a
//! guest that writes to a full pipe or to a slow file server. Data in transit to a lost node times out by the kernel's retransmission limit
//! (`tcp_retries2`).

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use mosix_wire::transport::Patience;
use rustix::net::sockopt;

use crate::peer::Lease;

const PROBES: u32 = 4;
/// Minimum timeout. Connections also carry guests of homes with another lease. Leases shorter than the default are for tests, and must not
/// cut off these guests.
const LEAST: Duration = Duration::from_secs(60);

/// Enables keepalive. The remote end counts as lost after the time in which home would give up its guest. Accepted connections inherit the
/// settings of their listener.
///
/// # Errors
/// Errors of setsockopt(2).
pub fn enable(socket: impl AsFd, lease: Lease) -> io::Result<()> {
    let lease = lease.guest().max(LEAST);
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, lease / 2)?;
    sockopt::set_tcp_keepintvl(&socket, lease / PROBES)?;
    sockopt::set_tcp_keepcnt(&socket, PROBES)?;
    Ok(())
}

/// How long streams wait for a new connection. Only the lease of a guest may end them, and that is the choice of its home.
pub fn patience(lease: Lease) -> Patience {
    Patience { open: Lease::new(*Lease::BOUNDS_MS.end()).home(), dropped: lease.guest() }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_lost_node_is_noticed_when_its_guests_are_given_up() {
        for (lease_ms, counts_ms) in [(1_000, 60_000), (60_000, 60_000), (600_000, 600_000)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            enable(&listener, Lease::new(lease_ms)).unwrap();
            let _client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (accepted, _) = listener.accept().unwrap();
            assert!(sockopt::socket_keepalive(&accepted).unwrap());
            let probes = sockopt::tcp_keepcnt(&accepted).unwrap();
            let silence = sockopt::tcp_keepidle(&accepted).unwrap() + sockopt::tcp_keepintvl(&accepted).unwrap() * probes;
            assert_eq!(silence, Lease::new(counts_ms).home());
        }
    }
}
