//! Reads the images of a group.

pub(crate) mod messages;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use messages::{Core, Descriptor, File, Filters, Fs, Regular, Task, TerminalInfo};
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{KobjIds, Mm, PstreeItem, Vma};
use mosix_criu::images::pagemap::PageMap;
use mosix_criu::images::parent::Owner;

/// Bits of [`Vma::status`], from CRIU's image.h.
pub(crate) mod status {
    pub(crate) const REGULAR: u32 = 1;
    pub(crate) const STACK: u32 = 1 << 1;
    pub(crate) const VSYSCALL: u32 = 1 << 2;
    pub(crate) const VDSO: u32 = 1 << 3;
    pub(crate) const HEAP: u32 = 1 << 5;
    pub(crate) const FILE: u32 = 1 << 6 | 1 << 7;
    pub(crate) const ANON_SHARED: u32 = 1 << 8;
    pub(crate) const ANON_PRIVATE: u32 = 1 << 9;
    pub(crate) const VVAR: u32 = 1 << 12;
    pub(crate) const MEMFD: u32 = 1 << 14;
    pub(crate) const GUARD: u32 = 1 << 16;
    pub(crate) const URING: u32 = 1 << 25;
}

/// Values of [`Task::state`].
const DEAD: u32 = 2;
const STOPPED: u32 = 3;

pub(crate) struct Tree {
    /// Parents come before their children.
    pub(crate) processes: Vec<Process>,
    pub(crate) zombies: Vec<(PstreeItem, Task)>,
    /// Descendants that run elsewhere, and keep their stubs.
    pub(crate) placeholders: Vec<PstreeItem>,
    pub(crate) files: BTreeMap<u32, File>,
    pub(crate) terminals: Vec<TerminalInfo>,
    pub(crate) filters: Filters,
}

pub(crate) struct Process {
    pub(crate) pid: i32,
    pub(crate) item: PstreeItem,
    pub(crate) leader: Core,
    pub(crate) other_threads: Vec<(i32, Core)>,
    pub(crate) ids: KobjIds,
    pub(crate) mm: Mm,
    pub(crate) pages: PageMap,
    pub(crate) fs: Fs,
    pub(crate) descriptors: Vec<Descriptor>,
}

/// All records of an image. CRIU writes no empty ones.
pub(crate) fn records<M: prost::Message + Default>(path: &Path, kind: Kind) -> Result<Vec<M>> {
    Ok(if path.exists() { Image::open(path, kind)?.all()? } else { Vec::new() })
}

impl Tree {
    pub(crate) fn read(dir: &Path, placeholders: &[i32]) -> Result<Self> {
        let mut tree = Self {
            processes: Vec::new(),
            zombies: Vec::new(),
            placeholders: Vec::new(),
            files: records::<File>(&dir.join("files.img"), Kind::Files)?.into_iter().map(|file| (file.id, file)).collect(),
            terminals: records(&dir.join("tty-info.img"), Kind::TtyInfo)?,
            filters: records(&dir.join("seccomp.img"), Kind::Seccomp)?.pop().unwrap_or_default(),
        };
        for item in records::<PstreeItem>(&dir.join("pstree.img"), Kind::Pstree)? {
            let leader = core(dir, item.pid)?;
            if leader.task.state == DEAD {
                tree.zombies.push((item, leader.task));
            } else if placeholders.contains(&item.pid.cast_signed()) {
                tree.placeholders.push(item);
            } else {
                tree.processes.push(Process::read(dir, item, leader)?);
            }
        }
        Ok(tree)
    }

    pub(crate) fn file(&self, id: u32) -> Result<&File> {
        self.files.get(&id).with_context(|| format!("the images lack file {id}"))
    }

    pub(crate) fn regular(&self, id: u32) -> Result<&Regular> {
        self.file(id)?.regular.as_ref().with_context(|| format!("file {id} of the images has no path"))
    }

    pub(crate) fn process(&self, pid: i32) -> Option<&Process> {
        self.processes.iter().find(|process| process.pid == pid)
    }
}

fn core(dir: &Path, tid: u32) -> Result<Core> {
    Ok(Image::open(&dir.join(format!("core-{tid}.img")), Kind::Core)?.only()?)
}

impl Process {
    fn read(dir: &Path, item: PstreeItem, leader: Core) -> Result<Self> {
        let pid = item.pid.cast_signed();
        let image = |name: &str, kind| Image::open(&dir.join(format!("{name}-{pid}.img")), kind);
        let others = item.threads.iter().filter(|tid| **tid != item.pid);
        let ids: KobjIds = image("ids", Kind::Ids)?.only()?;
        Ok(Self {
            other_threads: others.map(|tid| Ok((tid.cast_signed(), core(dir, *tid)?))).collect::<Result<_>>()?,
            mm: image("mm", Kind::Mm)?.only()?,
            pages: PageMap::read(&dir.join(Owner::Process(pid).pagemap()))?,
            fs: image("fs", Kind::Fs)?.only()?,
            descriptors: records(&dir.join(format!("fdinfo-{}.img", ids.files_id)), Kind::Fdinfo)?,
            pid,
            item,
            leader,
            ids,
        })
    }

    /// All threads, the leader first.
    pub(crate) fn cores(&self) -> impl Iterator<Item = &Core> {
        std::iter::once(&self.leader).chain(self.other_threads.iter().map(|(_, core)| core))
    }

    /// The mappings that the process has made itself.
    pub(crate) fn mappings(&self) -> impl Iterator<Item = &Vma> {
        self.mm.vmas.iter().filter(|vma| vma.status & (status::VSYSCALL | status::VDSO | status::VVAR | status::GUARD) == 0)
    }

    /// ID of the file that a descriptor refers to.
    pub(crate) fn file_at(&self, fd: i32) -> Option<u32> {
        self.descriptors.iter().find(|descriptor| descriptor.fd == fd).map(|descriptor| descriptor.file)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.leader.task.state == STOPPED
    }
}
