//! Finds pipes and open files that a guest at home shares with other processes: it has passed descriptors over its own connections, or home serves
//! them to a process that was split off. CRIU would give the guest a new pipe, or a file offset of its own.

use std::collections::BTreeMap;
use std::fs;

use mosix_sys::sys::is_same_description;
use mosix_sys::{fd_table, procfs};

/// The PID of a process outside the PID namespace of these processes that has one of their pipes or open file descriptions.
pub(crate) fn find(pids: &[i32]) -> Option<i32> {
    let mut own = BTreeMap::<String, Vec<(i32, i32)>>::new();
    pids.iter().flat_map(|pid| descriptors(*pid)).for_each(|(name, descriptor)| own.entry(name).or_default().push(descriptor));
    // The agent's init has the pipes that it relays. The shim writes to these, too.
    for relayed in fs::read_dir(format!("/proc/{}/root/proc/1/fd", pids.first()?)).into_iter().flatten().flatten() {
        let name = fs::read_link(relayed.path()).unwrap_or_default().to_string_lossy().into_owned();
        own.retain(|own, _| *own != name || !name.starts_with("pipe:"));
    }
    let namespace = |pid: &i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let guests = pids.iter().find_map(namespace).filter(|_| !own.is_empty())?;
    let is_shared = |(name, theirs): (String, (i32, i32))| {
        own.get(&name).is_some_and(|ours| name.starts_with("pipe:") || ours.iter().any(|ours| is_same_description(*ours, theirs)))
    };
    let others = procfs::pids().unwrap_or_default().into_iter();
    others.filter(|pid| namespace(pid).is_some_and(|other| other != guests)).find(|pid| descriptors(fd_table::owner(*pid)).any(is_shared))
}

/// The pipes and files of a process by their names in `/proc`. Devices have no offset.
fn descriptors(pid: i32) -> impl Iterator<Item = (String, (i32, i32))> {
    let name = move |fd| Some((fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?.to_string_lossy().into_owned(), (pid, fd)));
    let is_file = |name: &str| name.starts_with('/') && (!name.starts_with("/dev/") || name.starts_with("/dev/shm/"));
    procfs::fds(pid).unwrap_or_default().into_iter().filter_map(name).filter(move |(name, _)| name.starts_with("pipe:") || is_file(name))
}
