//! Attributes of processes that a move must not lose, and that users change by the process's number at home (`renice`, `prlimit`, `taskset`).
//! [`mosix_attributes`] has the list of them.
//!
//! What CRIU does not carry goes along in a file beside the images (`transfer::send`, `host::guest`). While a process is away, [`home::settings`](mosix_home::settings) compares
//! its stub with what [`host::settings`](mosix_host::settings) reports of the process, and each change reaches the other side.

use std::sync::Arc;

use mosix_attributes::Cpus;
use mosix_attributes::carried::Group;

use crate::Node;

/// CPUs of who is not bound to any: those of this shim.
pub fn free_cpus() -> Cpus {
    Cpus::of(0).unwrap_or_default()
}

/// For processes that have not left home.
pub fn of_home() -> Arc<Group> {
    Arc::new(Group::new(free_cpus()))
}

/// For processes of `home` on this node. Those that have come back are no guests.
pub fn of_guest(node: &Node, home: &str) -> Arc<Group> {
    let of_guests = &node.config.node.guest_cpus;
    if home == node.identity.name() {
        return Arc::new(Group::at_home(free_cpus()));
    }
    let free = if of_guests.is_empty() { free_cpus() } else { of_guests.iter().map(|cpu| *cpu as usize).collect() };
    Arc::new(Group::new(free))
}
