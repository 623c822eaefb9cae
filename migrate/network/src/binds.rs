//! What the guest has bound, and when home may have a port back.
//!
//! A port of datagrams is free when its last socket is closed. One of TCP may still have connections, which came in while somebody listened there: home then
//! steers only these.

use std::collections::{BTreeSet, HashMap};

use crate::wire::{MAX_FLOWS, Note};
use crate::{Flow, PortSlice, Protocol};

/// Sockets in an identity namespace.
#[derive(Debug, Default)]
pub(crate) struct Binds {
    /// By the kernel's name for the socket.
    open: HashMap<u64, Flow>,
    /// Closed, but maybe with connections.
    fading: BTreeSet<Flow>,
    /// The TCP ports on which a socket was closed since [`Self::unbound_ports`].
    closed_ports: BTreeSet<u16>,
}

impl Binds {
    /// The guest has bound a socket.
    pub(crate) fn bound(&mut self, cookie: u64, flow: Flow) -> Note {
        self.open.insert(cookie, flow);
        self.fading.remove(&flow);
        Note::Bound { flow }
    }

    /// It has closed one.
    pub(crate) fn closed(&mut self, cookie: u64) -> Option<Note> {
        let flow = self.open.remove(&cookie)?;
        if self.open.values().any(|other| *other == flow) {
            return None;
        }
        if flow.protocol == Protocol::Tcp {
            self.fading.insert(flow);
            self.closed_ports.insert(flow.local.port());
            return None;
        }
        Some(Note::Closed { flow })
    }

    /// The TCP ports whose last bound socket was closed since the last call. Nobody at home waits for those of the guest's own `slice`.
    pub(crate) fn unbound_ports(&mut self, slice: PortSlice) -> Vec<u16> {
        let is_bound = |port: u16| self.open.values().any(|open| (open.protocol, open.local.port()) == (Protocol::Tcp, port));
        std::mem::take(&mut self.closed_ports).into_iter().filter(|port| !slice.contains(*port) && !is_bound(*port)).collect()
    }

    /// Whether it must be looked for connections now and then.
    pub(crate) fn is_fading(&self) -> bool {
        !self.fading.is_empty()
    }

    /// Only these connections are left.
    pub(crate) fn faded(&mut self, connections: &[Flow]) -> Vec<Note> {
        // Home closes the port for both kinds of addresses: another server there may only have one of them.
        let servers = self.open.values().filter(|open| open.protocol == Protocol::Tcp);
        let in_use: BTreeSet<u16> = connections.iter().chain(servers).map(|flow| flow.local.port()).collect();
        let is_free = |flow: &Flow| !in_use.contains(&flow.local.port());
        self.fading.extract_if(.., is_free).map(|flow| Note::Closed { flow }).collect()
    }
}

/// The note that releases `port`, unless the guest's `sockets` include a listener there, or too many connections.
pub(crate) fn release(port: u16, sockets: &[Flow]) -> Option<Note> {
    let connections: Vec<Flow> = sockets.iter().filter(|flow| flow.local.port() == port).copied().collect();
    (connections.len() <= MAX_FLOWS && connections.iter().all(|flow| flow.remote.is_some())).then_some(Note::Released { port, connections })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(protocol: Protocol) -> Flow {
        Flow { protocol, local: "0.0.0.0:80".parse().unwrap(), remote: None }
    }

    #[test]
    fn a_port_is_free_when_its_last_socket_is_closed() {
        let (mut binds, flow) = (Binds::default(), flow(Protocol::Udp));
        binds.bound(1, flow);
        binds.bound(2, flow);
        assert_eq!(binds.closed(1), None);
        assert_eq!(binds.closed(2), Some(Note::Closed { flow }));
        assert_eq!(binds.closed(2), None);
    }

    #[test]
    fn connections_outlive_their_listener() {
        let (mut binds, flow) = (Binds::default(), flow(Protocol::Tcp));
        let connection = Flow { local: "10.0.0.1:80".parse().unwrap(), remote: Some("10.0.0.2:5000".parse().unwrap()), ..flow };
        binds.bound(1, flow);
        assert!(binds.closed(1).is_none() && binds.is_fading());
        assert_eq!(binds.unbound_ports(PortSlice { first: 40_000, count: 32 }), [80]);
        assert_eq!(release(80, &[connection]), Some(Note::Released { port: 80, connections: vec![connection] }));
        assert_eq!(release(80, &[connection, flow]), None);
        assert_eq!(binds.faded(&[connection]), []);
        // The server is started again, and ends again.
        binds.bound(2, flow);
        assert_eq!(binds.faded(&[]), []);
        assert_eq!(binds.closed(2), None);
        assert_eq!(binds.faded(&[]), [Note::Closed { flow }]);
        assert!(!binds.is_fading());
    }
}
