//! Sockets of the internet protocols: what they are connected to, and what others do on the same ports.
//!
//! Packets find a socket by port, and they follow a process that moves. So it matters who else has the port: a second listener
//! (`SO_REUSEPORT`), connections that somebody else accepted, and those that the kernel still finishes though they were closed.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use mosix_sys::sock_diag;
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{
    AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP, TCP_CLOSE, TCP_CLOSING, TCP_FIN_WAIT1, TCP_LAST_ACK, TCP_LISTEN, TCP_SYN_RECV,
};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags, Timer};
use nix::sys::socket::{SockaddrStorage, getpeername, getsockopt, sockopt};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use serde::{Deserialize, Serialize};

use super::{FactsError, Fd, Proc, sys};

/// A peer that was told something so often and does not answer has gone.
const MOST_REPEATS: u8 = 2;

/// Protocols whose sockets can move.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum InetProtocol {
    /// Connections.
    #[default]
    Tcp,
    /// Datagrams.
    Udp,
}

/// By what packets find a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Flow {
    /// The protocol.
    pub protocol: InetProtocol,
    /// The socket's own end. The address may be the one that stands for all of its family.
    pub local: SocketAddr,
    /// The other end, if it is connected.
    pub remote: Option<SocketAddr>,
}

/// What is known of a socket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InetSocket {
    /// By what packets find it: none if it is not bound, two if it takes IPv4 and IPv6.
    pub flows: Vec<Flow>,
    /// It waits for connections.
    pub listens: bool,
    /// Connections that wait to be accepted.
    pub waiting: u32,
    /// The kernel is still shaking hands with the peer, and no process has it yet.
    pub begins: bool,
    /// The peer has not got everything yet, and this end has said good-bye.
    pub ends: bool,
    /// Inodes of other sockets that get what comes for it.
    pub rivals: Vec<u64>,
    /// What of it could not be made again elsewhere, in words.
    pub odd: Option<String>,
}

/// The sockets of some processes, and what others do on their ports, at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sockets {
    /// By what packets find theirs.
    pub own: Vec<Flow>,
    /// What comes in on their ports and is not theirs.
    pub beside: Vec<Flow>,
    /// Connections to them that no process has yet: they cannot be carried.
    pub unsettled: usize,
    /// Connections in this network namespace that no process has any more, and that still have something to say.
    pub leaving: usize,
}

impl Sockets {
    /// Looks at all sockets of these processes.
    ///
    /// # Errors
    /// The kernel does not tell. Processes that have ended have no sockets.
    pub fn of(pids: &[i32]) -> Result<Self, FactsError> {
        let Some(proc) = pids.first().map(|pid| Proc { pid: *pid }) else { return Ok(Self::default()) };
        Ok(Self::in_table(&table(&proc)?, &inodes_of(pids)?))
    }

    /// Where these processes listen, for TCP. Hundred times as cheap as [`Self::of`]: of a large machine's table of connections the kernel reads every row.
    ///
    /// # Errors
    /// The same.
    pub fn listening(pids: &[i32]) -> Result<Vec<Flow>, FactsError> {
        let Some(proc) = pids.first().map(|pid| Proc { pid: *pid }) else { return Ok(Vec::new()) };
        let inodes = inodes_of(pids)?;
        let mut found = Vec::new();
        add_sockets(&proc, InetProtocol::Tcp, &StateFlags::LISTEN, &mut found)?;
        Ok(found.into_iter().filter(|(inode, _)| inodes.contains(inode)).flat_map(|(_, socket)| socket.flows).collect())
    }

    fn in_table(table: &Table, inodes: &HashSet<u64>) -> Self {
        let mut found = Self::default();
        let (own, others): (Vec<_>, Vec<_>) = table.iter().partition(|(inode, _)| inodes.contains(inode));
        found.own.extend(own.iter().flat_map(|(_, socket)| &socket.flows));
        found.unsettled = own.iter().map(|(_, socket)| socket.waiting as usize).sum();
        found.leaving = others.iter().filter(|(inode, socket)| *inode == 0 && socket.ends).count();
        let port = |flow: &Flow| (flow.protocol, flow.local.port());
        let open: HashSet<_> = found.own.iter().filter(|flow| flow.remote.is_none()).map(port).collect();
        for (_, socket) in others {
            let beside = socket.flows.iter().filter(|flow| open.contains(&port(flow)));
            let before = found.beside.len();
            found.beside.extend(beside);
            found.unsettled += usize::from(socket.begins && found.beside.len() > before);
        }
        found
    }
}

/// All sockets of our network namespace, by inode; that is 0 for those that no process has.
type Table = Vec<(u64, InetSocket)>;

/// Fills in `Fd::inet` for all sockets of TCP and UDP.
pub(super) fn read(proc: &Proc, fds: &mut [Fd]) -> Result<(), FactsError> {
    if !fds.iter().any(is_inet) {
        return Ok(());
    }
    let table = table(proc)?;
    let sockets: HashMap<u64, &InetSocket> = table.iter().map(|(inode, socket)| (*inode, socket)).collect();
    let process = Pid::from_raw(proc.pid).ok_or(Errno::SRCH).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()));
    let process = process.map_err(|error| proc.io("its sockets (pidfd_open)", error.into()))?;
    let groups = multicast_groups();
    for fd in fds.iter_mut().filter(|fd| is_inet(fd)) {
        let mut socket = sockets.get(&fd.inode).copied().cloned().unwrap_or_default();
        let same = |flow: &Flow| flow.remote.is_none() && socket.flows.contains(flow);
        socket.rivals =
            table.iter().filter(|(inode, other)| *inode != fd.inode && other.flows.iter().any(same)).map(|(inode, _)| *inode).collect();
        // Closed meanwhile, it is not there when the process is frozen, either; another may have its number by now.
        if let Ok(copy) = pidfd_getfd(&process, fd.fd, PidfdGetfdFlags::empty())
            && nix::sys::stat::fstat(&copy).is_ok_and(|stat| stat.st_ino == fd.inode)
        {
            let is_udp = fd.socket.as_deref().is_some_and(|protocol| protocol.starts_with("UDP"));
            // Connected a moment ago, it is in the table by now.
            let is_missing = socket.flows.is_empty() && getpeername::<SockaddrStorage>(copy.as_raw_fd()).is_ok();
            if is_missing && !self::table(proc)?.iter().any(|(inode, _)| *inode == fd.inode) {
                socket.odd = Some("it belongs to another network namespace".to_owned());
            }
            socket.odd = socket.odd.take().or_else(|| oddity(&copy, if is_udp { &groups } else { &[] }));
        }
        fd.inet = Some(socket);
    }
    Ok(())
}

fn is_inet(fd: &Fd) -> bool {
    fd.socket.as_deref().is_some_and(|protocol| ["TCP", "TCPv6", "UDP", "UDPv6"].contains(&protocol))
}

fn oddity(copy: &OwnedFd, groups: &[(u32, IpAddr)]) -> Option<String> {
    if let Some(layer) = sys::upper_layer(copy) {
        return Some(format!("it uses the kernel's {layer} layer"));
    }
    if getsockopt(copy, sockopt::Broadcast).unwrap_or_default() {
        return Some("it may send to all machines of a network at once (SO_BROADCAST)".to_owned());
    }
    if let Some(option) = crate::calls::socket_options::lost(copy) {
        return Some(format!("its copy would lack the option {option}"));
    }
    let joined = groups.iter().find(|(interface, group)| sys::has_joined(copy, *interface, *group));
    joined.map(|(_, group)| format!("it has joined the multicast group {group}"))
}

/// The multicast groups that this machine gets, each with its interface.
fn multicast_groups() -> Vec<(u32, IpAddr)> {
    let text = |name| std::fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
    groups_of_v4(&text("igmp")).into_iter().chain(groups_of_v6(&text("igmp6"))).collect()
}

/// An interface's line begins with its number, those of its groups with blanks.
fn groups_of_v4(text: &str) -> Vec<(u32, IpAddr)> {
    let (mut interface, mut found) = (0, Vec::new());
    for line in text.lines().skip(1) {
        let Some(first) = line.split_ascii_whitespace().next() else { continue };
        if line.starts_with(char::is_numeric) {
            interface = first.parse().unwrap_or(0);
        } else if let Ok(group) = u32::from_str_radix(first, 16) {
            found.push((interface, Ipv4Addr::from(group.to_ne_bytes()).into()));
        }
    }
    found
}

fn groups_of_v6(text: &str) -> Vec<(u32, IpAddr)> {
    let group = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let interface = words.next()?.parse().ok()?;
        Some((interface, Ipv6Addr::from(u128::from_str_radix(words.nth(1)?, 16).ok()?).into()))
    };
    text.lines().filter_map(group).collect()
}

fn inodes_of(pids: &[i32]) -> Result<HashSet<u64>, FactsError> {
    let mut inodes = HashSet::new();
    for pid in pids {
        inodes.extend(socket_inodes(&Proc { pid: *pid })?);
    }
    Ok(inodes)
}

fn socket_inodes(proc: &Proc) -> Result<Vec<u64>, FactsError> {
    let numbers = match proc.numbers("fd") {
        Err(FactsError::Gone { .. }) => return Ok(Vec::new()),
        numbers => numbers?,
    };
    let inode = |number: i32| proc.link(&format!("fd/{number}")).ok()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok();
    Ok(numbers.into_iter().filter_map(inode).collect())
}

fn table(proc: &Proc) -> Result<Table, FactsError> {
    let mut found = Table::new();
    for protocol in [InetProtocol::Tcp, InetProtocol::Udp] {
        // One that only waits for its end to be forgotten needs nobody.
        add_sockets(proc, protocol, &!StateFlags::TIME_WAIT, &mut found)?;
    }
    Ok(found)
}

fn add_sockets(proc: &Proc, protocol: InetProtocol, states: &StateFlags, to: &mut Table) -> Result<(), FactsError> {
    let number = match protocol {
        InetProtocol::Tcp => IPPROTO_TCP,
        InetProtocol::Udp => IPPROTO_UDP,
    };
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        let request = InetRequest { family, protocol: number, extensions: ExtensionFlags::empty(), states: states.clone(), socket_id };
        let asked = sock_diag::dump(SockDiagMessage::InetRequest(request), &mut |answer| {
            if let SockDiagMessage::InetResponse(response) = answer {
                to.push(socket(protocol, &response));
            }
        });
        asked.map_err(|source| proc.io("its network sockets (sock_diag)", source))?;
    }
    Ok(())
}

fn socket(protocol: InetProtocol, response: &InetResponse) -> (u64, InetSocket) {
    let (header, id) = (&response.header, &response.header.socket_id);
    let end = |address: IpAddr, port: u16| SocketAddr::new(address.to_canonical(), port);
    let local = end(id.source_address, id.source_port);
    let remote = (id.destination_port != 0).then(|| end(id.destination_address, id.destination_port));
    let flow = Flow { protocol, local, remote };
    let only_v6 = response.nlas.iter().any(|attribute| matches!(attribute, Nla::SkV6Only(true)));
    let is_open = remote.is_none() && matches!(header.state, TCP_LISTEN | TCP_CLOSE);
    let both = is_open && header.family == AF_INET6 && local.ip().is_unspecified() && !only_v6;
    let in_v4 = Flow { local: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), local.port()), ..flow };
    let listens = header.state == TCP_LISTEN && protocol == InetProtocol::Tcp;
    // Nobody is there any more who could hear last words.
    let is_mute = matches!(header.timer, Some(Timer::Retransmit(_, times)) if times > MOST_REPEATS);
    // Whoever does not answer has gone. If they come back, the copy's kernel ends the connection.
    let is_forsaken = header.state == TCP_SYN_RECV && matches!(header.timer, Some(Timer::Retransmit(_, times)) if times > 1);
    let socket = InetSocket {
        flows: std::iter::once(flow).chain(both.then_some(in_v4)).filter(|flow| !is_forsaken && flow.local.port() != 0).collect(),
        listens,
        waiting: if listens { header.recv_queue } else { 0 },
        begins: header.state == TCP_SYN_RECV && !is_forsaken,
        ends: matches!(header.state, TCP_FIN_WAIT1 | TCP_CLOSING | TCP_LAST_ACK) && !is_mute,
        odd: (id.interface_id != 0).then(|| "it is bound to one of this machine's interfaces".to_owned()),
        ..InetSocket::default()
    };
    (u64::from(header.inode), socket)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::fd::AsRawFd;

    use super::*;

    fn own() -> Proc {
        Proc { pid: i32::try_from(std::process::id()).unwrap() }
    }

    /// Of the sockets of this process these alone, as if no other were ours.
    fn only(sockets: &[&dyn AsRawFd]) -> Sockets {
        let inode = |socket: &&dyn AsRawFd| nix::sys::stat::stat(format!("/proc/self/fd/{}", socket.as_raw_fd()).as_str()).unwrap().st_ino;
        Sockets::in_table(&table(&own()).unwrap(), &sockets.iter().map(inode).collect())
    }

    fn tcp(local: SocketAddr, remote: Option<SocketAddr>) -> Flow {
        Flow { protocol: InetProtocol::Tcp, local, remote }
    }

    #[test]
    fn a_listener_its_connections_and_those_of_others() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let from = client.local_addr().unwrap();
        // Not accepted yet: nobody has it, and it cannot be carried.
        let found = only(&[&listener]);
        assert_eq!((found.own, found.beside, found.unsettled), (vec![tcp(address, None)], vec![tcp(address, Some(from))], 1));
        let (accepted, _) = listener.accept().unwrap();
        let found = only(&[&listener, &accepted]);
        assert_eq!((found.own.len(), found.beside, found.unsettled), (2, vec![], 0));
        assert_eq!(only(&[&listener]).beside, [tcp(address, Some(from))]);
        assert_eq!(only(&[&client]).own, [tcp(from, Some(address))]);
        // Closed with data that the peer has no room for: the kernel goes on with it.
        accepted.set_nonblocking(true).unwrap();
        std::io::copy(&mut std::io::repeat(0), &mut &accepted).unwrap_err();
        drop(accepted);
        assert_eq!(only(&[&listener]).beside, [tcp(address, Some(from))]);
    }

    #[test]
    fn listeners_are_found_alone() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _client = TcpStream::connect(address).unwrap();
        let found = Sockets::listening(&[own().pid]).unwrap();
        assert!(found.contains(&tcp(address, None)) && found.iter().all(|flow| flow.remote.is_none()), "{found:?}");
    }

    #[test]
    fn a_socket_for_both_families_has_two_flows() {
        let Ok(listener) = TcpListener::bind("[::]:0") else { return println!("skipped: no IPv6") };
        let port = listener.local_addr().unwrap().port();
        let found = only(&[&listener]);
        assert_eq!(found.own, [tcp(format!("[::]:{port}").parse().unwrap(), None), tcp(format!("0.0.0.0:{port}").parse().unwrap(), None)]);
    }

    #[test]
    fn lists_of_multicast_groups() {
        let text = "Idx\tDevice    : Count Querier\tGroup    Users Timer\tReporter\n1\tlo        :     1      V3\n\t\t\t\t010000E0     1 0:00000000\t\t0\n";
        assert_eq!(groups_of_v4(text), [(1, "224.0.0.1".parse().unwrap())]);
        let text = "2    eth0            ff020000000000000000000000000001     1 0000000C 0\nnonsense\n";
        assert_eq!(groups_of_v6(text), [(2, "ff02::1".parse().unwrap())]);
    }

    #[test]
    fn what_is_read_of_a_descriptor() {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let proc = own();
        let read = || {
            let mut fds = super::super::fds::read(&proc).unwrap();
            super::read(&proc, &mut fds).unwrap();
            fds.into_iter().find(|fd| fd.fd == udp.as_raw_fd()).unwrap().inet.unwrap()
        };
        let local = udp.local_addr().unwrap();
        assert_eq!(read(), InetSocket { flows: vec![Flow { protocol: InetProtocol::Udp, local, remote: None }], ..InetSocket::default() });
        udp.set_broadcast(true).unwrap();
        assert!(read().odd.unwrap().contains("SO_BROADCAST"));
        udp.set_broadcast(false).unwrap();
        match udp.join_multicast_v4(&Ipv4Addr::new(239, 1, 2, 3), &Ipv4Addr::LOCALHOST) {
            Ok(()) => assert!(read().odd.unwrap().contains("239.1.2.3")),
            Err(error) => println!("skipped: no multicast here: {error}"),
        }
    }
}
