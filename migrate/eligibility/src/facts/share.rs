//! Who shares something with the processes of a group: one pass over all processes.
//!
//! Each other process costs three binary searches by `kcmp`, and a look at each of its descriptors only if ours include something whose
//! sharing matters: files (the offset), pipes (who holds which end), sockets, and anonymous inodes.

use std::collections::{BTreeSet, HashMap};
use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;

use mosix_sys::fd_table;
use mosix_sys::procfs::{self, Stat};
use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, readlinkat};
use nix::sys::stat::{Mode, fstatat};

use super::sorted::Sorted;
use super::sys::{Kcmp, kcmp};
use super::{Facts, FactsError, Fd, Holder, Proc, SharedWhat, SharedWith};
use mosix_sys::path_text::bytes_of;

/// From this number on it pays to ask whether a process is ignored. A shim has dozens for each of its guests.
const MANY_DESCRIPTORS: u64 = 12;
/// Above this size, a group does not list all pairs of members that hold a pipe.
const MANY_MEMBERS: usize = 64;

/// Descriptors whose sharing matters, by the text of their link: which member has it, and where in its list.
type Wanted = HashMap<Vec<u8>, Vec<(usize, usize)>>;

/// Fills `shared_with`, `opaque` and every descriptor's `holders` of all `members` (of each other, too) in one pass.
/// The caller is going to remove the members that are `stubs`.
pub(super) fn survey(members: &mut [&mut Facts], is_ignored: fn(i32) -> bool, stubs: &BTreeSet<i32>) -> Result<(), FactsError> {
    let Some(first) = members.first() else { return Ok(()) };
    let mut wanted = Wanted::new();
    for (member, facts) in members.iter().enumerate() {
        for (index, fd) in facts.fds.iter().enumerate().filter(|(_, fd)| sharing_matters(fd)) {
            // Whoever has the other side of a pseudo-terminal matters, too.
            let slave = fd.master_of.map(|number| format!("/dev/pts/{number}"));
            for link in slave.iter().chain([&fd.link]) {
                wanted.entry(bytes_of(link).into_owned()).or_default().push((member, index));
            }
        }
    }
    let pids: Vec<i32> = members.iter().map(|member| member.pid).collect();
    let whats = [(Kcmp::Vm, SharedWhat::Memory), (Kcmp::Files, SharedWhat::Files), (Kcmp::Fs, SharedWhat::Directory)];
    let whats = whats.map(|(kind, what)| (kind, what, Sorted::new(kind, &pids)));
    for other in user_processes(&Proc { pid: first.pid })? {
        // Forked workers inherit the pipes of all earlier ones, so the pairs grow with the cube of their number.
        let is_one_holder_enough = pids.len() > MANY_MEMBERS && pids.contains(&other) && !stubs.contains(&other);
        match compare(other, &whats, members).and_then(|()| look_at(other, &wanted, members, is_ignored, is_one_holder_enough)) {
            // Even root may not look into everybody (a first process with more capabilities than ours).
            Err(FactsError::Denied { .. }) => members.iter_mut().for_each(|facts| facts.opaque.push(other)),
            result => result?,
        }
    }
    Ok(())
}

/// The kernel's threads, which share nothing with us and are half of all tasks of a small machine: the children of number 2, if that
/// is the kernel's. Sorted. Empty where they cannot be told from others, which only costs time.
fn kernel_threads() -> Vec<i32> {
    let is_kernel = Stat::read(2).is_ok_and(|stat| stat.is_kernel_thread());
    let mut threads = if is_kernel { procfs::children(2, 2).unwrap_or_default() } else { Vec::new() };
    threads.sort_unstable();
    threads
}

fn compare(other: i32, whats: &[(Kcmp, SharedWhat, Sorted)], members: &mut [&mut Facts]) -> Result<(), FactsError> {
    for &(kind, what, _) in whats.iter().filter(|(.., sorted)| sorted.may_share(other)) {
        for facts in members.iter_mut().filter(|facts| facts.pid != other) {
            if ask(&Proc { pid: facts.pid }, other, kind, 0, 0)? {
                facts.shared_with.push(SharedWith { pid: other, what });
            }
        }
    }
    Ok(())
}

/// Devices but pseudo-terminals have nothing to share, and sockets of protocols that stay are judged by what they are.
fn sharing_matters(fd: &Fd) -> bool {
    let kind = fd.mode & libc::S_IFMT;
    let stays = kind == libc::S_IFSOCK && fd.unix.is_none() && fd.inet.is_none();
    let is_device = kind == libc::S_IFBLK || kind == libc::S_IFCHR && fd.master_of.is_none() && !is_slave(fd);
    fd.flags & libc::O_PATH == 0 && !stays && !is_device
}

fn is_slave(fd: &Fd) -> bool {
    fd.link.starts_with("/dev/pts/")
}

fn look_at(
    other: i32,
    wanted: &Wanted,
    members: &mut [&mut Facts],
    is_ignored: fn(i32) -> bool,
    is_one_holder_enough: bool,
) -> Result<(), FactsError> {
    if wanted.is_empty() {
        return Ok(());
    }
    // The size is the number of descriptors. It is 0 if only a later thread has any, as in a session's shim.
    let count = std::fs::metadata(format!("/proc/{other}/fd")).map_or(0, |directory| directory.len());
    if !(1..MANY_DESCRIPTORS).contains(&count) && is_ignored(other) {
        return Ok(());
    }
    // It may have ended; one that we may not look into was already denied to kcmp.
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let tid = if count > 0 { other } else { fd_table::owner(other) };
    let Ok(mut directory) = Dir::open(format!("/proc/{tid}/fd").as_str(), flags, Mode::empty()) else { return Ok(()) };
    // Looked up from the directory itself, each name is one step of a path instead of four: this is most of the survey's time.
    let entries =
        directory.iter().flatten().filter_map(|entry| Some((entry.file_name().to_owned(), entry.file_name().to_str().ok()?.parse().ok()?)));
    let numbers: Vec<(CString, i32)> = entries.collect();
    for (name, theirs) in numbers {
        let Ok(link) = readlinkat(&directory, name.as_c_str()) else { continue };
        let Some(places) = wanted.get(link.as_os_str().as_bytes()) else { continue };
        // The link's own mode bits tell what the description may do: cheaper than its fdinfo.
        let Ok(access) = fstatat(&directory, name.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW) else { continue };
        let skips_known = is_one_holder_enough && link.as_bytes().starts_with(b"pipe:");
        for &(member, index) in places {
            let pid = members[member].pid;
            if pid == other {
                continue;
            }
            let fd = &mut members[member].fds[index];
            if skips_known && !fd.holders.is_empty() {
                continue;
            }
            let same_description = ask(&Proc { pid }, tid, Kcmp::File, fd.fd, theirs)?;
            let has_other_side = is_slave(fd) || fd.master_of.is_some() && link.as_bytes() != &*bytes_of(&fd.link);
            if same_description || fd.link.starts_with("pipe:") || has_other_side {
                fd.holders.push(Holder {
                    pid: other,
                    fd: theirs,
                    same_description,
                    reads: access.st_mode & libc::S_IRUSR != 0,
                    writes: access.st_mode & libc::S_IWUSR != 0,
                });
            }
        }
    }
    Ok(())
}

/// The children, where the kernel does not list them.
pub(super) fn children_by_parent(proc: &Proc) -> Result<Vec<i32>, FactsError> {
    Ok(all_pids(proc)?.into_iter().filter(|pid| Stat::read(pid).is_ok_and(|stat| stat.ppid() == Some(proc.pid))).collect())
}

/// All processes that have a program.
pub(super) fn user_processes(proc: &Proc) -> Result<Vec<i32>, FactsError> {
    let kernel = kernel_threads();
    Ok(all_pids(proc)?.into_iter().filter(|other| kernel.binary_search(other).is_err()).collect())
}

/// All processes.
pub(super) fn all_pids(proc: &Proc) -> Result<Vec<i32>, FactsError> {
    procfs::pids().map_err(|source| proc.io("/proc", source))
}

/// `kcmp`, where a process that ended or a descriptor that was closed shares nothing.
fn ask(proc: &Proc, other: i32, kind: Kcmp, ours: i32, theirs: i32) -> Result<bool, FactsError> {
    match kcmp(proc.pid, other, kind, ours, theirs) {
        Ok(same) => Ok(same),
        Err(Errno::ESRCH | Errno::EBADF | Errno::ENOENT) => Ok(false),
        Err(errno) => Err(proc.io("what it shares (kcmp)", errno.into())),
    }
}
