//! Has CRIU restore kernel objects in a [`Donor`], and takes them from it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use mosix_criu::images::donor::Donor;
use mosix_criu::images::messages::Vma;
use mosix_criu::{Reply, RestoreOptions, RestoreRequest, Stage};
use mosix_sys::sys;

use super::{Key, Opened, Sources, reopen};
use crate::images::{Process, Tree};

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn restore(tree: &Tree, files: &BTreeSet<u32>, sources: &Sources<'_>, opened: &mut Opened) -> Result<()> {
    let shared = shared_memory(tree);
    let Some(root) = tree.processes.first().filter(|_| !files.is_empty() || !shared.is_empty()) else { return Ok(()) };
    let request = RestoreRequest { images_dir: sources.dir, inherit: &[], terminal: None, shell_job: false };
    let options = RestoreOptions { kerndat: sources.kerndat, no_breakpoints: true, tcp_established: true, ..RestoreOptions::default() };
    let donor = Donor { pid: free_pid()?, model: root.pid, files, shared: &shared };
    let criu = sources.criu.ready_restore(&request, &options)?;
    donor.write(sources.dir)?;
    let mut taken = None;
    let vetoed = criu.go(TIMEOUT, &mut |stage| {
        if stage != Stage::PostRestore {
            return Reply::Continue;
        }
        taken = Some(take(tree, &donor, root, opened));
        Reply::Veto("the donor must not run".into())
    });
    // CRIU has made it a child of this thread.
    if let Ok(None) = sys::wait(donor.pid, false) {
        let _ = sys::kill(donor.pid, libc::SIGKILL).and_then(|()| sys::wait(donor.pid, true));
    }
    taken.unwrap_or_else(|| vetoed.map(drop).context("cannot restore its pipes, sockets or shared memory"))
}

/// The ID of a thread that has just ended: the kernel reuses it last.
fn free_pid() -> Result<i32> {
    std::thread::Builder::new().spawn(|| nix::unistd::gettid().as_raw())?.join().map_err(|_| anyhow!("a thread has panicked"))
}

/// One mapping for each object, from its start to the end of what any process has mapped.
fn shared_memory(tree: &Tree) -> Vec<Vma> {
    let mut all = BTreeMap::new();
    for vma in tree.processes.iter().flat_map(Process::mappings).filter(|vma| matches!(Key::of(vma, tree), Some(Key::Shared(_)))) {
        let whole = all.entry(vma.shmid).or_insert(Vma { start: 0, end: 0, pgoff: 0, ..*vma });
        whole.end = whole.end.max(vma.pgoff + vma.end - vma.start);
    }
    all.into_values().collect()
}

fn take(tree: &Tree, donor: &Donor<'_>, root: &Process, opened: &mut Opened) -> Result<()> {
    let user = &root.leader.credentials;
    for (fd, id) in (0..).zip(donor.files) {
        let (file, entry) = (sys::fd_of(donor.pid, fd)?, tree.file(*id)?);
        // Only its owner can open a pipe through /dev/fd, and routing rules can depend on that of a socket.
        if entry.pipe.is_some() || entry.isk.is_some() || entry.usk.is_some() {
            std::os::unix::fs::fchown(&file, Some(user.fsuid), Some(user.fsgid))?;
        }
        opened.add(*id, file);
    }
    for vma in donor.mappings() {
        let link = format!("/proc/{}/map_files/{:x}-{:x}", donor.pid, vma.start, vma.end);
        opened.files.insert(Key::Shared(vma.shmid), File::options().read(true).write(true).open(link)?);
    }
    for key in tree.processes.iter().flat_map(|process| Key::used_by(process, tree)) {
        if let Key::Mapped(id, flags) = key
            && donor.files.contains(&id)
        {
            opened.files.insert(key, reopen(opened.get(Key::File(id))?, flags)?);
        }
    }
    Ok(())
}
