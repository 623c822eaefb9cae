//! TCP connections with both ends on this node. CRIU carries each end.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use mosix_api::stored::links::{Links, TcpConnection};
use mosix_criu::images::queues::TcpEnd;
use mosix_eligibility::facts::Group;
use mosix_protocol::local::MoveError;
use mosix_sys::{procfs, sys};
use nix::sys::socket::{setsockopt, sockopt};

pub(super) fn connections(group: &Group, is_held: bool) -> Result<Vec<TcpConnection>> {
    let established = std::cell::LazyCell::new(local_peers);
    let mut found = BTreeMap::new();
    for (pid, fd) in group.members().flat_map(|member| member.fds.iter().map(|fd| (member.pid, fd))) {
        let Some(socket) = &fd.inet else { continue };
        ensure!(!is_held || socket.waiting == 0, MoveError::transient(format!("process {pid} has not accepted a connection")));
        if let Some((local, remote)) = socket.flows.iter().find_map(|flow| Some((flow.local, flow.remote?))) {
            found.insert(
                fd.inode,
                TcpConnection { pid, inode: fd.inode, local, remote, is_established: established.contains_key(&fd.inode) },
            );
        }
    }
    Ok(found.into_values().collect())
}

/// The inodes of the established sockets whose peers are on this node, each with that of its peer.
pub(crate) fn local_peers() -> BTreeMap<u64, u64> {
    peers_in(&["net/tcp", "net/tcp6"].map(|table| procfs::text("self", table).unwrap_or_default()).concat())
}

fn peers_in(table: &str) -> BTreeMap<u64, u64> {
    const ESTABLISHED: &str = "01";
    const IPV4_MAPPED: &str = "0000000000000000FFFF0000";
    let mut sockets = BTreeMap::<[&str; 2], u64>::new();
    for line in table.lines() {
        if let [_, local, remote, ESTABLISHED, _, _, _, _, _, inode, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            let addresses = [local, remote].map(|address| address.strip_prefix(IPV4_MAPPED).unwrap_or(address));
            sockets.extend(inode.parse().ok().map(|inode| (addresses, inode)));
        }
    }
    sockets.iter().filter_map(|([local, remote], inode)| Some((*inode, *sockets.get(&[*remote, *local])?))).collect()
}

pub(super) fn join(dumps: &[(PathBuf, &Links)]) -> Result<()> {
    let ends: Vec<_> = dumps.iter().flat_map(|(dir, links)| links.tcp.iter().map(move |end| (dir, end))).collect();
    for (index, (dir, end)) in ends.iter().enumerate() {
        if let Some((peer_dir, peer)) = ends[..index].iter().find(|(_, other)| end.is_peer_of(other)) {
            TcpEnd::read(dir, end.inode)?.join(TcpEnd::read(peer_dir, peer.inode)?)?;
        }
    }
    Ok(())
}

/// Lets the connections of processes that are about to be killed vanish. In TIME_WAIT, their addresses would keep the job from resuming.
pub(crate) fn silence(pids: &[i32], connections: &[TcpConnection]) {
    for pid in pids.iter().copied().filter(|_| !connections.is_empty()) {
        let is_saved = |fd: &i32| procfs::inode_of(pid, *fd).is_some_and(|inode| connections.iter().any(|end| end.inode == inode));
        for socket in procfs::fds(pid).unwrap_or_default().into_iter().filter(is_saved).flat_map(|fd| sys::fd_of(pid, fd)) {
            // After a failure the job resumes a minute later.
            let _ = setsockopt(&socket, sockopt::TcpRepair, &1);
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_ipv4_client_is_the_peer_of_a_dual_stack_server() {
        let table = "0: 0100007F:0005 0100007F:0006 01 0:0 0:0 0 0 0 11 1\n\
            1: 0100007F:0007 0200007F:0008 01 0:0 0:0 0 0 0 12 1\n\
            0: 0000000000000000FFFF00000100007F:0006 0000000000000000FFFF00000100007F:0005 01 0:0 0:0 0 0 0 13 1\n";
        assert_eq!(super::peers_in(table), [(11, 13), (13, 11)].into());
    }
}
