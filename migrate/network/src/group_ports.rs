//! The ports that home steers to one group. Each is also reserved by a socket at home: a new server there would otherwise get no clients.
//!
//! | port | reserved by | until |
//! |---|---|---|
//! | bound before the first move | the [stub's socket](crate::stub_sockets), and after the stub's exit a placeholder | the guest has closed it; for UDP, the stub has exited, too |
//! | bound away | a placeholder | the guest has closed it |
//! | in the group's slice | `ip_local_reserved_ports` | the group has exited |

use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;

use mosix_ebpf::steering::Socket;

use crate::stub_sockets::StubSocket;
use crate::table::Table;
use crate::{Flow, NetworkError, PortSlice, Protocol};

type Port = (Protocol, u16);

fn port_of(flow: &Flow) -> Port {
    (flow.protocol, flow.local.port())
}

/// Has at most as many entries as the group has sockets, plus those that it left with.
pub(crate) struct GroupPorts {
    group: u32,
    slice: PortSlice,
    /// The ports of the sockets that it left with, each with the unconnected ones.
    original: HashMap<Port, HashSet<Flow>>,
    /// Those of UDP that the guest has closed.
    closed: HashSet<Flow>,
    stubs: Vec<StubSocket>,
    /// All other bound sockets, each with its placeholder.
    bound: HashMap<Flow, Option<OwnedFd>>,
    /// Connections that have outlived their listener, by port.
    lingering: HashMap<u16, Vec<Flow>>,
}

impl GroupPorts {
    pub(crate) fn new(group: u32, slice: PortSlice) -> Self {
        let (original, closed, stubs, bound, lingering) = Default::default();
        Self { group, slice, original, closed, stubs, bound, lingering }
    }

    /// The group leaves with this socket.
    pub(crate) fn add_original(&mut self, flow: &Flow) {
        self.original.entry(port_of(flow)).or_default().extend(flow.remote.is_none().then_some(*flow));
    }

    pub(crate) fn set_stubs(&mut self, stubs: Vec<StubSocket>) {
        self.stubs = stubs;
    }

    /// The guest has bound a socket. Returns whether that has taken a placeholder.
    pub(crate) fn bind(&mut self, table: &mut Table, flow: Flow) -> Result<bool, NetworkError> {
        let key = flow.key()?;
        self.closed.retain(|closed| port_of(closed) != port_of(&flow));
        let is_steered = [key, Socket { local: key.local.any(), ..key }].iter().any(|key| table.owner(key) == Some(self.group));
        if is_steered || self.original.contains_key(&port_of(&flow)) {
            return Ok(false);
        }
        let is_fixed = !self.slice.contains(flow.local.port());
        let placeholder =
            is_fixed.then(|| flow.hold()).transpose().map_err(NetworkError::os("binding the port of a guest at home, too"))?;
        table.add(key, self.group)?;
        self.bound.insert(flow, placeholder);
        Ok(is_fixed)
    }

    /// The guest has closed the last listener of a TCP port. Only its `connections` are steered from now on.
    pub(crate) fn release(&mut self, table: &mut Table, number: u16, connections: Vec<Flow>) -> Result<(), NetworkError> {
        let port = (Protocol::Tcp, number);
        for flow in connections.into_iter().filter(|flow| port_of(flow) == port && flow.remote.is_some()) {
            if table.owner(&flow.key()?).is_none() {
                table.add(flow.key()?, self.group)?;
                self.lingering.entry(number).or_default().push(flow);
            }
        }
        let mut flows: Vec<Flow> = self.bound.extract_if(|flow, _| port_of(flow) == port).map(|(flow, _)| flow).collect();
        let stubs: Vec<StubSocket> = self.stubs.extract_if(.., |stub| stub.port == port).collect();
        if !stubs.is_empty() {
            stubs.iter().try_for_each(StubSocket::stop_listening).map_err(NetworkError::os("closing the listener of a stub"))?;
            flows.extend(self.original.remove(&port).unwrap_or_default());
        }
        self.stop_steering(table, flows);
        Ok(())
    }

    /// The guest has closed a socket, and for TCP all connections of its port.
    pub(crate) fn close(&mut self, table: &mut Table, flow: Flow) {
        let mut flows = Vec::from_iter(self.bound.remove(&flow).map(|_| flow));
        if flow.protocol == Protocol::Tcp {
            flows.extend(self.lingering.remove(&flow.local.port()).unwrap_or_default());
        } else if self.original.get(&port_of(&flow)).is_some_and(|flows| flows.contains(&flow)) {
            self.closed.insert(flow);
        }
        self.stop_steering(table, flows);
    }

    /// Frees the ports whose stubs have exited, or reserves them for the relatives that still use them.
    pub(crate) fn check_stubs(&mut self, table: &mut Table) {
        let mut ports: HashSet<Port> = self.stubs.extract_if(.., |stub| !stub.is_open()).map(|stub| stub.port).collect();
        ports.retain(|port| self.stubs.iter().all(|stub| stub.port != *port));
        let flows: Vec<Flow> = ports.iter().filter_map(|port| self.original.remove(port)).flatten().collect();
        for flow in flows {
            if self.closed.remove(&flow) {
                self.stop_steering(table, [flow]);
            } else {
                self.bound.insert(flow, flow.hold().ok());
            }
        }
    }

    fn stop_steering(&self, table: &mut Table, flows: impl IntoIterator<Item = Flow>) {
        for key in flows.into_iter().filter_map(|flow| flow.key().ok()) {
            if table.owner(&key) == Some(self.group) {
                table.remove(&key);
            }
        }
    }
}
