//! The rules of the site that a process would escape on another node. They forbid every move away, also one by hand.

mod cgroups;
mod packet_filter;

use mosix_sys::procfs;

pub use self::cgroups::NodeCgroups;
pub use self::packet_filter::PacketFilter;
use crate::eligible::Plan;
use crate::facts::{Flow, Sockets};

/// The types of SELinux that restrict nothing. Without a policy, the label is `kernel`, which has no type.
const UNCONFINED: [&str; 3] = ["unconfined_t", "unconfined_service_t", "unconfined_cronjob_t"];

/// Why a group must not leave this node. For a group with sockets this runs the programs that list the packet filter.
#[must_use]
pub fn reason_to_stay(plan: &Plan, node: &NodeCgroups) -> Option<String> {
    let pids: Vec<i32> = plan.members().map(|member| member.pid).collect();
    confinement(&pids, node).or_else(|| plan.has_network.then(|| filtered_socket(&pids, PacketFilter::read()))?)
}

/// The part of that which processes inherit: their cgroups and their SELinux domain.
#[must_use]
pub fn confinement(pids: &[i32], node: &NodeCgroups) -> Option<String> {
    let is_enforced = std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"));
    let of_selinux = |pid: &i32| {
        let label = procfs::text(pid, "attr/current").ok()?;
        Some(format!("process {pid} is in the confined SELinux domain {}, which a move would lose", confined_domain(&label)?))
    };
    let frozen = pids.first().filter(|pid| node.is_frozen(**pid)).map(|_| "its cgroup is frozen".to_owned());
    frozen.or_else(|| node.limit(pids)).or_else(|| pids.iter().filter(|_| is_enforced).find_map(of_selinux))
}

fn confined_domain(label: &str) -> Option<&str> {
    label.trim_end_matches(['\n', '\0']).split(':').nth(2).filter(|domain| !UNCONFINED.contains(domain))
}

/// Names a socket of these processes whose packets would bypass the filter.
#[must_use]
pub fn filtered_socket(pids: &[i32], filter: PacketFilter) -> Option<String> {
    if filter.drops_outgoing {
        return Some("it has network sockets, and this node's packet filter for outgoing packets would not apply to them".to_owned());
    }
    let is_exposed = |flow: &&Flow| flow.remote.is_none() && !flow.local.ip().to_canonical().is_loopback();
    let address = match filter.drops_incoming.then(|| Sockets::of(pids))? {
        Ok(sockets) => sockets.own.iter().find(is_exposed)?.local,
        Err(error) => return Some(error.to_string()),
    };
    Some(format!("it is bound to {address}, which this node's packet filter would not protect; it could move with a loopback address"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_confined_domains_count() {
        let labels = ["staff_u:staff_r:staff_t:s0-s0:c0.c1023\0", "unconfined_u:unconfined_r:unconfined_t\0", "kernel\0"];
        assert_eq!(labels.map(super::confined_domain), [Some("staff_t"), None, None]);
    }
}
