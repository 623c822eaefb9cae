//! Who else holds the objects that have no name: deleted files, memory files, shared memory, named pipes.
//!
//! CRIU carries such an object by its contents, so after a move there are two of it. That is right only if nobody else has it. Holding
//! one takes a descriptor or a mapping, and neither shows in the link text for sure (a file can have had two names); so here inodes are
//! compared. It is a second pass over all processes, made only for a group that has such objects, or files that may be cached elsewhere.

use std::collections::HashMap;
use std::ffi::CString;

use mosix_sys::{fd_table, procfs};
use nix::dir::Dir;
use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, Mode, stat};
use rustix::fs::{AtFlags, StatxFlags, makedev, statx};

use super::fds::leads_to;
use super::share::user_processes;
use super::{Device, Facts, FactsError, Fd, Mapping, Proc, is_silly_rename};

/// Where an object was found in the facts.
#[derive(Debug, Clone, Copy)]
enum Place {
    Fd(usize),
    Mapping(usize),
    /// A descriptor whose file is mapped to be written.
    Written(usize),
}

/// The index of a member, and a place in its facts.
type Use = (usize, Place);

/// The objects that are looked for, by inode and by what `maps` prints for it. (Some file systems print another device there.)
#[derive(Debug, Default)]
struct Wanted {
    inodes: HashMap<(u64, u64), Vec<Use>>,
    printed: HashMap<(String, u64), Vec<Use>>,
    /// Files that may be cached elsewhere by inode, with device and path: one file can have two names, and what is printed for its device may be another one.
    cached: HashMap<u64, Vec<(Use, String, String)>>,
}

/// Fills in what the mappings of all `members` are, and who else holds their nameless objects. Reads each other process once.
pub(super) fn survey(members: &mut [&mut Facts]) -> Result<(), FactsError> {
    let mut wanted = Wanted::default();
    for (member, facts) in members.iter_mut().enumerate() {
        identify_mappings(facts);
        wanted.add(member, facts);
    }
    let Some(first) = members.first().filter(|_| !wanted.is_empty()) else { return Ok(()) };
    for other in user_processes(&Proc { pid: first.pid })? {
        for (member, place) in found_in(other, &wanted) {
            let Some(facts) = members.get_mut(member).filter(|facts| facts.pid != other) else { continue };
            let holders = match place {
                Place::Fd(index) => facts.fds.get_mut(index).map(|fd| &mut fd.inode_holders),
                Place::Written(index) => facts.fds.get_mut(index).map(|fd| &mut fd.writers),
                Place::Mapping(index) => facts.maps.get_mut(index).map(|map| &mut map.holders),
            };
            if let Some(holders) = holders.filter(|holders| holders.last() != Some(&other)) {
                holders.push(other);
            }
        }
    }
    Ok(())
}

fn identify_mappings(facts: &mut Facts) {
    let proc = &Proc { pid: facts.pid };
    for map in &mut facts.maps {
        // One that is gone again is not there when the process is frozen, either.
        let link = procfs::map_file(&map.range);
        let Ok(found) = stat(proc.path(&link).as_str()) else { continue };
        (map.dev, map.inode, map.links, map.allocated_bytes) = identity(&found);
        // `maps` writes some names in another way.
        map.name = proc.link(&link).unwrap_or_else(|_| std::mem::take(&mut map.name));
        map.leads_there = map.looks_deleted() && leads_to(proc, &map.name, map.dev, map.inode);
    }
}

/// Device, inode, names, bytes on disk.
pub(super) fn identity(found: &FileStat) -> (u64, u64, u64, u64) {
    (found.st_dev, found.st_ino, found.st_nlink, u64::try_from(found.st_blocks).unwrap_or(0).saturating_mul(512))
}

impl Wanted {
    fn is_empty(&self) -> bool {
        self.inodes.is_empty() && self.printed.is_empty() && self.cached.is_empty()
    }

    fn add(&mut self, member: usize, facts: &Facts) {
        for (index, fd) in facts.fds.iter().enumerate().filter(|(_, fd)| is_nameless(fd)) {
            self.inodes.entry((fd.dev, fd.inode)).or_default().push((member, Place::Fd(index)));
            self.printed.entry((printed_device(fd.dev), fd.inode)).or_default().push((member, Place::Fd(index)));
        }
        for (index, fd) in facts.fds.iter().enumerate().filter(|(_, fd)| !fd.locks.is_empty() || is_silly_rename(&fd.link)) {
            self.cached.entry(fd.inode).or_default().push(((member, Place::Written(index)), printed_device(fd.dev), fd.link.clone()));
        }
        // Of an existing file that it only reads it does not matter who else has it.
        let matters = |map: &Mapping| map.shared && (map.writable || map.is_deleted());
        for (index, map) in facts.maps.iter().enumerate().filter(|(_, map)| matters(map)) {
            self.inodes.entry((map.dev, map.inode)).or_default().push((member, Place::Mapping(index)));
            self.printed.entry(map.printed.clone()).or_default().push((member, Place::Mapping(index)));
        }
    }
}

/// Files whose contents CRIU carries, and named pipes, which are one with everybody who opens them.
fn is_nameless(fd: &Fd) -> bool {
    let kind = fd.mode & libc::S_IFMT;
    let file = kind == libc::S_IFREG && !fd.leads_there && fd.link.starts_with('/');
    file || kind == libc::S_IFIFO && !fd.link.starts_with("pipe:[")
}

/// What of it another process has. One that has ended, or that may not be looked into (see `Facts::opaque`), has nothing.
fn found_in(other: i32, wanted: &Wanted) -> Vec<Use> {
    let mut found = Vec::new();
    let maps = Proc { pid: other }.text("maps").unwrap_or_default();
    for entry in procfs::maps(&maps) {
        let Some(inode) = entry.inode() else { continue };
        let printed = (entry.printed_device.to_owned(), inode);
        let cached = wanted.cached.get(&inode).into_iter().flatten();
        let is_it = |(_, device, path): &&(Use, String, String)| *device == printed.0 || entry.name.ends_with(path);
        found.extend(cached.filter(|_| entry.writes_to_file()).filter(is_it).map(|(written, ..)| *written));
        found.extend(wanted.printed.get(&printed).into_iter().flatten());
    }
    if wanted.inodes.is_empty() {
        return found;
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let Ok(mut directory) = Dir::open(format!("/proc/{}/fd", fd_table::owner(other)).as_str(), flags, Mode::empty()) else { return found };
    let names: Vec<CString> = directory.iter().flatten().map(|entry| entry.file_name().to_owned()).collect();
    for name in names {
        // Another process may hold a file whose server does not answer.
        if let Ok(held) = statx(&directory, name.as_c_str(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO) {
            found.extend(wanted.inodes.get(&(makedev(held.stx_dev_major, held.stx_dev_minor), held.stx_ino)).into_iter().flatten());
        }
    }
    found
}

/// As `maps` prints it.
fn printed_device(device: u64) -> String {
    let device = Device::from_raw(device);
    format!("{:02x}:{:02x}", device.major, device.minor)
}
