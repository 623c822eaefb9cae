//! Process attributes that a move must preserve, and that users change by pid at home (`renice`, `prlimit`, `taskset`).
//! [`mosix_attributes`] has the list of them.
//!
//! Attributes that CRIU does not dump are sent in a file next to the images (`mosix_transfer::send`, `mosix_holder::processes::attributes`). While a process is
//! away, `mosix_home::settings` compares its stub with the reports of `mosix_holder::settings`, and each change is applied on the other side.

use std::sync::Arc;

use mosix_attributes::Cpus;
use mosix_attributes::carried::Group;

use crate::Node;

/// CPUs available to processes without explicit affinity: the affinity of this shim.
pub fn free_cpus() -> Cpus {
    Cpus::of(0).unwrap_or_default()
}

/// Attribute state for processes that have not left home.
pub fn of_home(node: &Node) -> Arc<Group> {
    Arc::new(Group::new(free_cpus()).with_cpu_clocks(node.config.moving.cpu_clocks).with_cpu(node.features))
}

/// Attribute state for processes of `home` on this node. `guest_cpus` does not apply to processes that have returned home.
pub fn of_guest(node: &Node, home: &str) -> Arc<Group> {
    let of_guests = &node.config.node.guest_cpus;
    let group = if home == node.identity.name() {
        Group::at_home(free_cpus())
    } else if of_guests.is_empty() {
        Group::new(free_cpus())
    } else {
        Group::new(of_guests.iter().map(|cpu| *cpu as usize).collect())
    };
    Arc::new(group.with_cpu_clocks(node.config.moving.cpu_clocks).with_cpu(node.features))
}
