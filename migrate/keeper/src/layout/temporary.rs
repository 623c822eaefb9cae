//! Temporary files and directories that a job does not have open, such as R's session directory or the result of mktemp(1). Their paths are in
//! its memory.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use memchr::memmem;
use mosix_eligibility::facts::Group;
use mosix_sys::{procfs, sys};

const DIRECTORIES: [&str; 3] = ["/tmp/", "/var/tmp/", "/dev/shm/"];
/// Memory that is searched: of each mapping, and of each process, whose smallest mappings come first.
const MAPPING_BYTES: u64 = 64 << 20;
const PROCESS_BYTES: u64 = 256 << 20;

/// The user's entries of those directories that the job names.
pub(super) fn named_by(group: &Group) -> BTreeSet<PathBuf> {
    let entries = DIRECTORIES.iter().flat_map(std::fs::read_dir).flatten().flatten();
    let mut unseen: BTreeSet<PathBuf> =
        entries.filter(|entry| entry.metadata().is_ok_and(|found| found.uid() == group.root.uids[0])).map(|entry| entry.path()).collect();
    // Those of its login, such as the sockets of tmux and ssh-agent.
    let inherited = std::fs::read(format!("/proc/{}/environ", group.root.pid)).unwrap_or_default();
    let is_of_login =
        |variable: &&[u8]| ["TMUX=", "SSH_", "KRB5", "XAUTH", "OLDPWD=", "PWD="].iter().any(|name| variable.starts_with(name.as_bytes()));
    inherited.split(|byte| *byte == 0).filter(is_of_login).flat_map(paths_in).for_each(|path| _ = unseen.remove(&path));
    let (mut named, mut bytes) = (BTreeSet::new(), Vec::new());
    for member in group.members() {
        let (maps, mut left) = (procfs::text(member.pid, "maps").unwrap_or_default(), PROCESS_BYTES);
        let anonymous = procfs::maps(&maps).filter(|map| ["", "[heap]", "[stack]"].contains(&map.name) || map.name.starts_with("[anon"));
        let mut ranges: Vec<_> = anonymous.filter_map(|map| map.addresses()).collect();
        ranges.sort_by_key(|range| range.end - range.start);
        for range in ranges {
            if unseen.is_empty() {
                return named;
            }
            bytes.resize((range.end - range.start).min(MAPPING_BYTES).min(left) as usize, 0);
            let length = sys::read_memory(member.pid, range.start, &mut bytes).unwrap_or(0);
            left -= length as u64;
            named.extend(paths_in(&bytes[..length]).filter_map(|path| unseen.take(&path)));
        }
    }
    named
}

fn paths_in(bytes: &[u8]) -> impl Iterator<Item = PathBuf> {
    let is_of_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"._-+".contains(byte);
    DIRECTORIES.iter().flat_map(move |dir| {
        memmem::find_iter(bytes, dir.as_bytes()).map(move |start| {
            let length = dir.len() + bytes[start + dir.len()..].iter().take_while(is_of_name).count();
            std::ffi::OsStr::from_bytes(&bytes[start..][..length]).into()
        })
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_path_counts_up_to_its_first_name() {
        let found: Vec<_> = super::paths_in(b"\xffd=/tmp/Rtmp.a_1/file\0'/dev/shm/x'").collect();
        assert_eq!(found, ["/tmp/Rtmp.a_1", "/dev/shm/x"].map(std::path::PathBuf::from));
    }
}
