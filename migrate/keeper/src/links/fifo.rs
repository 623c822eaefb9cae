//! FIFOs. CRIU opens them by path, and fills them again.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use mosix_api::stored::layout::Layout;
use mosix_api::stored::links::{Fifo, Links};
use mosix_criu::images::queues::empty_fifo;
use mosix_eligibility::facts::{Fd, Group};
use mosix_protocol::local::MoveError;
use rustix::fs::{CWD, Mode, chmod, mkfifoat};

use crate::layout;

pub(super) fn is_fifo(fd: &Fd) -> bool {
    fd.mode & libc::S_IFMT == libc::S_IFIFO && fd.leads_there && fd.flags & libc::O_PATH == 0
}

pub(super) fn fifos(group: &Group) -> Result<Vec<Fifo>> {
    let mut found = BTreeMap::new();
    for member in group.members() {
        for fd in member.fds.iter().filter(|fd| is_fifo(fd)) {
            let link = PathBuf::from(format!("/proc/{}/fd/{}", member.pid, fd.fd));
            let closed = || MoveError::transient(format!("{} has just been closed", fd.link));
            let path = link.read_link().with_context(closed)?;
            let owner = link.metadata().with_context(closed)?.uid();
            let fifo = Fifo { path: path.clone(), id: (fd.dev, fd.inode), owner, mode: fd.mode & 0o7777, is_read: false };
            found.entry(path).or_insert(fifo).is_read |= fd.flags & libc::O_ACCMODE != libc::O_WRONLY;
        }
    }
    Ok(found.into_values().collect())
}

/// Each reader's dump has the contents of a FIFO, but only one may write them back.
pub(super) fn keep_contents_once(dumps: &[(PathBuf, &Links)]) -> Result<()> {
    let mut kept = BTreeSet::new();
    for (dir, links) in dumps {
        let read = || links.fifos.iter().filter(|fifo| fifo.is_read);
        read().filter(|fifo| kept.contains(&fifo.id)).try_for_each(|fifo| empty_fifo(dir, fifo.id.1))?;
        kept.extend(read().map(|fifo| fifo.id));
    }
    Ok(())
}

/// Creates the FIFO if a boot has deleted it, and fails if something else has its name.
pub(crate) fn provide(fifo: &Fifo, layout: &Layout) -> Result<()> {
    let (name, mode) = (fifo.path.display(), Mode::from_raw_mode(fifo.mode));
    if fifo.owner == layout.uid && fifo.path.symlink_metadata().is_err() {
        let create = || Ok(mkfifoat(CWD, &fifo.path, mode).and_then(|()| chmod(&fifo.path, mode))?);
        layout::as_user(layout, create).with_context(|| format!("cannot create the FIFO {name}"))?;
    }
    let is_same = fifo.path.symlink_metadata().is_ok_and(|found| found.file_type().is_fifo() && found.uid() == fifo.owner);
    ensure!(is_same, "{name} is not a FIFO of user {}: put that back", fifo.owner);
    Ok(())
}
