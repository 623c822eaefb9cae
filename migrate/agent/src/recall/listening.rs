//! Delays listen(2) of a guest with home's addresses until home steers the port to it. Otherwise a client that hears of the port by a pipe or a file
//! could connect too early, and be refused.

use std::fs::File;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;

use super::examine;
use super::notifier::Held;

/// Home takes no packets during a move, and then learns the port from the images.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The network namespaces of the guest and of this node. The calling thread is in the node's.
pub(super) struct Namespaces<'a> {
    pub(super) guest: File,
    pub(super) node: &'a File,
}

/// The tunnel reports each bound port before any later packet. So home knows the port when it has refused a connection to port 0.
pub(super) fn wait_for_home(call: &Held, namespaces: &Namespaces<'_>) {
    let domain = examine::duplicate(call.tid, call.arguments[0] as i32).ok().and_then(|socket| socket_domain(socket).ok());
    if matches!(domain, Some(AddressFamily::INET | AddressFamily::INET6)) && setns(&namespaces.guest, CloneFlags::CLONE_NEWNET).is_ok() {
        let _refused = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, 0).into(), TIMEOUT);
        if let Err(error) = setns(namespaces.node, CloneFlags::CLONE_NEWNET) {
            eprintln!("mosix-agent: cannot return to this node's network namespace: {error}");
        }
    }
}
