//! Refuses processes that have state which their stubs cannot be given.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use mosix_attributes::stat_times;
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{Creds, Pstree, RemapFilePath, SeccompMode, SkPacket, ThreadCore};
use mosix_criu::images::pagemap::INHERIT;
use mosix_criu::images::{PAGE_BYTES, Records};
use mosix_protocol::agent::Carried;
use mosix_protocol::local::MoveError;
use mosix_sys::procfs::{self, Stat};

use crate::build::RESERVED;
use crate::images::{Process, Tree, status};

/// Most memory that children may still share with their parents. Each gets its own copy, during the downtime.
const MAX_FORKED_BYTES: u64 = 256 << 20;
/// In the image directory: TCP connections that a holder has accepted for a recalled process.
const BACKLOG: &str = "backlog";

/// What the images alone tell.
pub(crate) fn tree(tree: &Tree, dir: &Path, carried: &Carried) -> Result<()> {
    let has_backlog = !carried.callers.is_empty() || dir.join(BACKLOG).exists();
    ensure!(!has_backlog, MoveError::transient("it has connections that it has not accepted yet"));
    let remaps = Records::<RemapFilePath>::read_optional(dir.join("remap-fpath.img"), Kind::RemapPath)?;
    ensure!(remaps.is_empty(), "it uses a deleted directory or special file");
    ensure!(!has_descriptors_in_flight(dir)?, MoveError::transient("it has sent a descriptor that it has not received yet"));
    start_times(tree, dir)?;
    let tables: BTreeSet<u32> = tree.processes.iter().map(|process| process.ids.files_id).collect();
    ensure!(tables.len() == tree.processes.len(), "its processes share a file descriptor table");
    let forked_bytes = tree.processes.iter().map(|process| process.pages.count(INHERIT)).sum::<u64>() * PAGE_BYTES;
    ensure!(forked_bytes <= MAX_FORKED_BYTES, "its processes share {} MiB since a fork, which would be duplicated", forked_bytes >> 20);
    for vma in tree.processes.iter().flat_map(Process::mappings) {
        use status::{ANON_PRIVATE, ANON_SHARED, FILE, HEAP, MEMFD, REGULAR, STACK, URING};
        let is_known = vma.status & !(REGULAR | STACK | HEAP | FILE | ANON_SHARED | ANON_PRIVATE | MEMFD | URING) == 0;
        ensure!(is_known, "it has a special mapping at {:#x}, such as that of io_setup(2)", vma.start);
        ensure!(vma.end <= RESERVED.start || vma.start >= RESERVED.end, "it has memory at {:#x}, which its stub needs", RESERVED.start);
    }
    Ok(())
}

/// A process gets the start time of its stub. If it had seen another one, psutil and Java would take it for a new process with the same PID.
fn start_times(tree: &Tree, dir: &Path) -> Result<()> {
    if tree.files.values().filter_map(|file| file.reg.as_ref()).any(|file| stat_times::is_reader(&file.name)) {
        for (pid, times) in stat_times::stored(dir)?.into_iter().filter(|(pid, _)| tree.process(*pid).is_some()) {
            let is_same = Stat::of_thread(pid, pid).is_ok_and(|stub| stub.start_ticks() == Some(times.start));
            ensure!(is_same, MoveError::transient(format!("it uses psutil or Java, and the start time of process {pid} would change")));
        }
    }
    Ok(())
}

fn has_descriptors_in_flight(dir: &Path) -> Result<bool> {
    let Some(path) = Some(dir.join("sk-queues.img")).filter(|path| path.exists()) else { return Ok(false) };
    let mut queues = Image::open(&path, Kind::SocketQueues)?;
    while let Some(packet) = queues.record::<SkPacket>()? {
        if !packet.scm.is_empty() {
            return Ok(true);
        }
        queues.data(packet.length)?;
    }
    Ok(false)
}

/// Compares a process with its stub.
pub(crate) fn stub(tree: &Tree, process: &Process) -> Result<()> {
    let pid = process.pid;
    family(tree, &process.item)?;
    // CRIU lists the filters that all threads have only for the leader.
    let leader = &process.leader.thread;
    let first = tree.filters.get(leader.seccomp_filter() as usize).filter(|_| leader.seccomp_mode() == SeccompMode::Filter);
    let has_common_filters = first.is_some_and(|filter| u64::from(filter.flags()) & libc::SECCOMP_FILTER_FLAG_TSYNC != 0);
    ensure!(first.is_none() || has_common_filters, "the threads of process {pid} have different seccomp filters");
    for (tid, core) in std::iter::once(pid).chain(process.other_threads.iter().map(|(tid, _)| *tid)).zip(process.cores()) {
        let status = procfs::leader_text(tid, "status")?;
        let filters: usize = procfs::number(&status, "Seccomp_filters").unwrap_or(0);
        let mode: i32 = procfs::number(&status, "Seccomp").unwrap_or(0);
        ensure!(has_credentials(&status, &core.credentials), "process {pid} has changed its user, groups or capabilities");
        let thread = if has_common_filters { leader } else { &core.thread };
        ensure!((thread.seccomp_mode.unwrap_or(0), filters_of(tree, thread)) == (mode, filters), "process {pid} has a new seccomp filter");
    }
    let root = std::fs::read_link(format!("/proc/{pid}/root"))?;
    ensure!(tree.regular(process.fs.root_id)?.name == root.as_os_str().as_bytes(), "process {pid} has changed its root directory");
    Ok(())
}

/// Within the group, a stub must have the parent, process group and session of its process. Relatives outside it are those of the stub.
pub(crate) fn family(tree: &Tree, item: &Pstree) -> Result<()> {
    let pid = item.pid.cast_signed();
    let stat = Stat::of_thread(pid, pid).with_context(|| MoveError::transient(format!("process {pid} has no stub")))?;
    let member = |pid: i32| tree.process(pid).map(|process| process.pid);
    let is_same = |wanted: u32, found: Option<i32>| member(wanted.cast_signed()) == found.and_then(member);
    // The shell may put the first process into a process group after it has left.
    let is_same_group = is_same(item.pgid, stat.pgid()) || item.ppid == 0 && item.pgid != item.pid;
    ensure!(
        is_same(item.ppid, stat.ppid()) && is_same_group && is_same(item.sid, stat.session()),
        "the stub of process {pid} has another parent, process group or session"
    );
    Ok(())
}

fn filters_of(tree: &Tree, thread: &ThreadCore) -> usize {
    let (all, oldest) = (&tree.filters, (thread.seccomp_mode() == SeccompMode::Filter).then_some(thread.seccomp_filter()));
    std::iter::successors(oldest, |index| all.get(*index as usize)?.prev).take(all.len()).count()
}

fn has_credentials(status: &str, wanted: &Creds) -> bool {
    let ids = |name| procfs::list(procfs::field(status, name).unwrap_or_default()).collect::<Vec<u32>>();
    let bits = |words: &[u32]| words.iter().rev().fold(0, |all: u64, word| all << 32 | u64::from(*word));
    let Creds { cap_inh, cap_prm, cap_eff, cap_bnd, cap_amb, .. } = wanted;
    let sets = [("CapInh", cap_inh), ("CapPrm", cap_prm), ("CapEff", cap_eff), ("CapBnd", cap_bnd), ("CapAmb", cap_amb)];
    ids("Uid") == [wanted.uid, wanted.euid, wanted.suid, wanted.fsuid]
        && ids("Gid") == [wanted.gid, wanted.egid, wanted.sgid, wanted.fsgid]
        && ids("Groups") == wanted.groups
        && sets.iter().all(|(name, set)| procfs::hex(status, name) == Some(bits(set)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_has_dropped_any_privilege_differs_from_its_stub() {
        let status =
            "Uid:\t0\t0\t0\t0\nGid:\t0\t0\t0\t0\nGroups:\t4 \nCapInh:\t0\nCapPrm:\t100000003\nCapEff:\t0\nCapBnd:\t0\nCapAmb:\t0\n";
        let same = Creds { groups: vec![4], cap_prm: vec![3, 1], ..Creds::default() };
        assert!(has_credentials(status, &same));
        assert!(!has_credentials(status, &Creds { fsuid: 7, ..same.clone() }));
        assert!(!has_credentials(status, &Creds { groups: Vec::new(), ..same.clone() }));
        assert!(!has_credentials(status, &Creds { cap_prm: vec![3, 0], ..same }));
    }
}
