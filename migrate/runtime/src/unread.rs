//! Datagram sockets with unread data. CRIU does not dump that data; `mosix_network` has it delivered again.

use std::collections::HashSet;
use std::fs;
use std::os::fd::OwnedFd;

use mosix_sys::procfs;

/// Duplicates the sockets with unread data of these stopped processes. Usually there are none, and this takes almost no time.
pub fn sockets(pids: &[i32]) -> Vec<OwnedFd> {
    let Some(first) = pids.first() else { return Vec::new() };
    let tables = ["udp", "udp6"].map(|table| fs::read_to_string(format!("/proc/{first}/net/{table}")).unwrap_or_default());
    let waiting: HashSet<String> = tables.iter().flat_map(|table| table.lines().filter_map(waiting)).collect();
    if waiting.is_empty() {
        return Vec::new();
    }
    let of_process = |pid: &i32| {
        let pid = *pid;
        let is_waiting =
            |fd: &i32| fs::read_link(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|link| waiting.contains(&*link.to_string_lossy()));
        let numbers: Vec<i32> = procfs::fds(pid).unwrap_or_default().into_iter().filter(is_waiting).collect();
        numbers.into_iter().filter_map(|number| mosix_sys::sys::fd_of(pid, number).ok()).collect::<Vec<_>>()
    };
    pids.iter().flat_map(of_process).collect()
}

/// Parses a line of `/proc/net/udp`: number, two addresses, state, `SENDING:RECEIVED` bytes, timer, retransmits, user, timeout, inode, ...
/// Returns the link text of the socket's descriptors if it has unread data.
fn waiting(line: &str) -> Option<String> {
    let mut words = line.split_ascii_whitespace().skip(4);
    let (_, received) = words.next()?.split_once(':')?;
    let inode = words.nth(4)?;
    u64::from_str_radix(received, 16).is_ok_and(|bytes| bytes > 0).then(|| format!("socket:[{inode}]"))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn only_sockets_with_unread_data_are_duplicated() {
        let own = i32::try_from(std::process::id()).unwrap();
        let (one, other) = (UdpSocket::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        assert_eq!(sockets(&[own]).len(), 0);
        other.send_to(b"unread", one.local_addr().unwrap()).unwrap();
        let found: Vec<UdpSocket> = sockets(&[own]).into_iter().map(UdpSocket::from).collect();
        assert_eq!(found.iter().map(|socket| socket.local_addr().unwrap()).collect::<Vec<_>>(), [one.local_addr().unwrap()]);
    }
}
