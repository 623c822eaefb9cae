//! Describes a guest to its agent.

use std::path::{Path, PathBuf};

use mosix_protocol::agent::{Setup, Supply};
use mosix_protocol::peer::Lease;

use crate::processes::group::GuestGroup;

/// The agent's first order. `network` is the path of the guest's network namespace.
pub(super) fn setup(group: &GuestGroup, lease: Lease, images_dir: &Path, supply: Supply, network: Option<String>) -> Setup {
    let node = group.node();
    let text = |paths: &[PathBuf]| paths.iter().map(|path| path.to_string_lossy().into_owned()).collect();
    Setup {
        pid: group.process.pid,
        ppid: group.process.ppid,
        pgid: group.process.pgid,
        sid: group.process.sid,
        hostname: group.process.hostname.clone(),
        channels: group.process.channels.clone(),
        served: group.process.served.clone(),
        listeners: group.process.listeners.clone(),
        datagrams: group.process.datagrams.clone(),
        tty: group.process.tty.clone(),
        criu: node.criu.path().to_string_lossy().into_owned(),
        cgroups: text(&node.config.node.guest_cgroups),
        freezer: group.freezer.dir().to_string_lossy().into_owned(),
        dump_cgroups: text(&node.config.node.dump_cgroups),
        // `guest_cpus` does not apply to a process that has returned home.
        cpus: if group.is_at_home() { Vec::new() } else { node.config.node.guest_cpus.clone() },
        criu_deadline_ms: node.config.timing.move_ms,
        silence_ms: u64::try_from(lease.agent().as_millis()).unwrap_or(u64::MAX),
        images_dir: images_dir.to_string_lossy().into_owned(),
        clocks: group.clocks,
        supply,
        network,
        names: group.process.names.clone(),
        part: None,
    }
}
