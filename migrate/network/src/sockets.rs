//! The TCP and UDP sockets of the thread's network namespace, as the kernel tells by `sock_diag` (netlink).

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use mosix_sys::sock_diag;
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};

use crate::{Flow, NetworkError, Protocol};

/// TCP connections that still have something to say: all but those that only wait for the peer, or for old packets to die out.
pub(crate) fn unfinished() -> Result<Vec<Flow>, NetworkError> {
    let states = StateFlags::all() - StateFlags::LISTEN - StateFlags::CLOSE - StateFlags::TIME_WAIT - StateFlags::FIN_WAIT2;
    list(Protocol::Tcp, &states)
}

/// TCP listeners, and the connections that can still receive or send.
pub(crate) fn live() -> Result<Vec<Flow>, NetworkError> {
    list(Protocol::Tcp, &(StateFlags::all() - StateFlags::CLOSE - StateFlags::TIME_WAIT))
}

/// Listeners, and sockets for datagrams from anybody. One for all IPv6 addresses mostly takes IPv4, too: it counts as both.
pub(crate) fn servers() -> Result<Vec<Flow>, NetworkError> {
    let mut flows = list(Protocol::Tcp, &StateFlags::LISTEN)?;
    // What is not connected is "closed" to the kernel.
    flows.extend(list(Protocol::Udp, &StateFlags::CLOSE)?);
    let also_v4: Vec<Flow> = flows.iter().filter_map(Flow::also_v4).collect();
    flows.extend(also_v4);
    flows.sort_unstable();
    flows.dedup();
    Ok(flows)
}

/// Local ports of all sockets, but not of connections that only wait for old packets to die out: of these a busy machine has thousands.
pub(crate) fn ports_in_use() -> Result<BTreeSet<u16>, NetworkError> {
    let states = StateFlags::from_bits_retain(u32::MAX) - StateFlags::TIME_WAIT;
    let mut ports = BTreeSet::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        ports.extend(list(protocol, &states)?.iter().map(|flow| flow.local.port()));
    }
    Ok(ports)
}

fn list(protocol: Protocol, states: &StateFlags) -> Result<Vec<Flow>, NetworkError> {
    let mut flows = Vec::new();
    for socket_id in [SocketId::new_v4(), SocketId::new_v6()] {
        dump(protocol, states, socket_id, &mut flows).map_err(NetworkError::os("listing sockets (sock_diag)"))?;
    }
    Ok(flows)
}

fn dump(protocol: Protocol, states: &StateFlags, socket_id: SocketId, flows: &mut Vec<Flow>) -> io::Result<()> {
    let family = if socket_id.source_address.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 } as u8;
    let request =
        InetRequest { family, protocol: protocol.number(), extensions: ExtensionFlags::empty(), states: states.clone(), socket_id };
    sock_diag::dump(SockDiagMessage::InetRequest(request), &mut |answer| {
        if let SockDiagMessage::InetResponse(response) = answer {
            let id = &response.header.socket_id;
            let remote = (id.destination_port != 0).then(|| address(id.destination_address, id.destination_port));
            flows.push(Flow { protocol, local: address(id.source_address, id.source_port), remote });
        }
    })
}

fn address(ip: IpAddr, port: u16) -> SocketAddr {
    SocketAddr::new(ip.to_canonical(), port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener, TcpStream, UdpSocket};
    use std::time::{Duration, Instant};

    #[test]
    fn a_connection_that_is_over_uses_no_port() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (port, server) = (client.local_addr().unwrap().port(), listener.accept().unwrap().0);
        assert!(ports_in_use().unwrap().contains(&port));
        // Who closes first waits.
        client.shutdown(Shutdown::Write).unwrap();
        drop((server, client));
        let of_client = |flow: &Flow| flow.local.port() == port;
        let begin = Instant::now();
        while ports_in_use().unwrap().contains(&port) {
            assert!(begin.elapsed() < Duration::from_secs(20), "the port is still in use");
        }
        assert!(list(Protocol::Tcp, &StateFlags::TIME_WAIT).unwrap().iter().any(of_client));
    }

    #[test]
    fn ports_and_open_connections_are_seen() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let datagrams = UdpSocket::bind("[::1]:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let ports = ports_in_use().unwrap();
        for port in
            [listener.local_addr().unwrap(), datagrams.local_addr().unwrap(), client.local_addr().unwrap()].map(|address| address.port())
        {
            assert!(ports.contains(&port), "{port} is missing");
        }
        let own = Flow { protocol: Protocol::Tcp, local: client.local_addr().unwrap(), remote: Some(client.peer_addr().unwrap()) };
        assert!(unfinished().unwrap().contains(&own));
    }
}
