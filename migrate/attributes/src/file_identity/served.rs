//! The device number of files that home serves one by one, such as locked files and shared logs. They are on FUSE mounts of their own, at home
//! as well. The source records what a process sees for its descriptors, and the destination gives each mount the same number. For a program that
//! is started there, home is asked.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use mosix_files::{device_at_home, is_served_file, is_served_pipe};
use mosix_sys::procfs;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// No file has this device. It stands in the place of home's trees, which a table must begin with.
const NO_TREES: (u64, u64) = (u64::MAX - 1, u64::MAX - 1);

/// The device of a regular file. No file server is asked.
fn device_of(link: &str) -> Option<u64> {
    let found = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    (u32::from(found.stx_mode) & libc::S_IFMT == libc::S_IFREG).then(|| libc::makedev(found.stx_dev_major, found.stx_dev_minor))
}

/// The devices that a process with this table sees for its regular files, by descriptor.
pub(super) fn seen_by(pid: i32, table: &[(u64, u64)]) -> BTreeMap<i32, u64> {
    let shown = |device: u64| table.iter().find(|(own, _)| *own == device).map_or(device, |(_, shown)| *shown);
    let fds = procfs::fds(pid).unwrap_or_default().into_iter();
    fds.filter_map(|fd| Some((fd, shown(device_of(&format!("/proc/{pid}/fd/{fd}"))?)))).collect()
}

/// Adds the served files of a restored process to its table. Each of their mounts stands for one of home's file systems.
pub(super) fn with_served(pid: i32, seen: &BTreeMap<i32, u64>, table: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let links = seen.iter().map(|(fd, shown)| (format!("/proc/{pid}/fd/{fd}"), *shown));
    let served = links.filter(|(link, _)| fs::read_link(link).is_ok_and(|path| is_served_file(&path)));
    extended(table, served.filter_map(|(link, shown)| Some((device_of(&link)?, shown))).collect())
}

/// Adds the mounts of all served files that process `pid` has open to a table. Each costs a round trip.
#[must_use]
pub fn with_mounts_of(pid: i32, table: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    let links = procfs::fds(pid).unwrap_or_default().into_iter().map(|fd| format!("/proc/{pid}/fd/{fd}"));
    let mut pairs = BTreeMap::new();
    for link in links.filter(|link| fs::read_link(link).is_ok_and(|path| is_served_file(&path)) && !is_served_pipe(Path::new(link))) {
        let new = device_of(&link).filter(|own| !pairs.contains_key(own));
        pairs.extend(new.and_then(|own| Some((own, device_at_home(Path::new(&link))?))));
    }
    extended(table, pairs)
}

fn extended(mut table: Vec<(u64, u64)>, pairs: BTreeMap<u64, u64>) -> Vec<(u64, u64)> {
    if table.is_empty() && !pairs.is_empty() {
        table.push(NO_TREES);
    }
    pairs.into_iter().for_each(|pair| table.insert(1, pair));
    table
}
