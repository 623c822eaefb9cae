//! Keeps a group at home that shares a file with a process outside its job's PID namespace. The facts of a group know no such process.

use std::collections::BTreeMap;

use mosix_sys::job_namespace::outsiders;

use crate::facts::Group;

/// An open or mapped file of the group.
struct File<'a> {
    name: &'a str,
    /// An outsider that only reads it notices no move.
    allows_readers: bool,
}

/// Why the group has to stay, if it has to.
pub(crate) fn shared_file(group: &Group) -> Option<String> {
    if !outsiders::exist() {
        return None;
    }
    let mut files = BTreeMap::new();
    for fd in group.members().flat_map(|member| &member.fds) {
        let allows_readers = match fd.mode & libc::S_IFMT {
            // Anonymous inodes, such as that of all eventfds, have no path.
            libc::S_IFREG if fd.link.starts_with('/') => fd.links > 0,
            libc::S_IFIFO | libc::S_IFSOCK => false,
            _ => continue,
        };
        files.insert((fd.dev, fd.inode), File { name: &fd.link, allows_readers });
    }
    for map in group.members().flat_map(|member| &member.maps).filter(|map| map.shared) {
        let file = files.entry((map.dev, map.inode)).or_insert(File { name: &map.name, allows_readers: true });
        file.allows_readers &= !map.writable;
    }
    outsiders::uses(files.keys().copied()).into_iter().find_map(|used| {
        let file = files.get(&used.file).filter(|file| used.writes || !file.allows_readers)?;
        Some(format!("it shares {} with process {}, which is outside the PID namespace of its job", file.name, used.outer_pid))
    })
}
