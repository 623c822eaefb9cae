//! Reads the images of a group.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use mosix_criu::images::file::{Image, Kind};
use mosix_criu::images::messages::{
    Creds, Fdinfo, File, Fs, Mm, Pstree, RegFile, SeccompFilter, TaskCore, TaskKobjIds, ThreadCore, ThreadInfoX86, TtyInfo, Vma,
};
use mosix_criu::images::pagemap::PageMap;
use mosix_criu::images::parent::Owner;
use mosix_criu::images::{Records, cores, seccomp};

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

/// Values of [`TaskCore::task_state`].
const DEAD: u32 = 2;
const STOPPED: u32 = 3;

pub(crate) struct Tree {
    /// Parents come before their children.
    pub(crate) processes: Vec<Process>,
    pub(crate) zombies: Vec<Pstree>,
    /// Descendants that run elsewhere, and keep their stubs.
    pub(crate) placeholders: Vec<Pstree>,
    pub(crate) files: BTreeMap<u32, File>,
    pub(crate) terminals: Vec<TtyInfo>,
    pub(crate) filters: Vec<SeccompFilter>,
}

pub(crate) struct Process {
    pub(crate) pid: i32,
    pub(crate) item: Pstree,
    pub(crate) leader: Core,
    pub(crate) other_threads: Vec<(i32, Core)>,
    pub(crate) ids: TaskKobjIds,
    pub(crate) mm: Mm,
    pub(crate) pages: PageMap,
    pub(crate) fs: Fs,
    pub(crate) descriptors: Vec<Fdinfo>,
}

/// The parts of a thread's image. One that it lacks is all zeros: only a leader has `task`, and a zombie has nothing else.
pub(crate) struct Core {
    pub(crate) cpu: ThreadInfoX86,
    pub(crate) task: TaskCore,
    pub(crate) thread: ThreadCore,
    /// Taken out of `thread`.
    pub(crate) credentials: Creds,
}

/// Whether it is libuv's io_uring with a polling thread, whose entries take one page.
pub(crate) fn is_polled_ring(file: &File) -> bool {
    file.uring.as_ref().is_some_and(|ring| ring.sqes.len() == 4096)
}

impl Tree {
    pub(crate) fn read(dir: &Path, placeholders: &[i32]) -> Result<Self> {
        let mut tree = Self {
            processes: Vec::new(),
            zombies: Vec::new(),
            placeholders: Vec::new(),
            files: Records::files(dir)?.into_iter().map(|file| (file.id, file)).collect(),
            terminals: Records::read_optional(dir.join("tty-info.img"), Kind::TtyInfo)?.into_iter().collect(),
            filters: seccomp::read(dir)?.into_iter().flat_map(|record| record.seccomp_filters).collect(),
        };
        for item in Records::tree(dir)? {
            let leader = core(dir, item.pid)?;
            if leader.task.task_state == DEAD {
                tree.zombies.push(item);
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

    pub(crate) fn regular(&self, id: u32) -> Result<&RegFile> {
        self.file(id)?.reg.as_deref().with_context(|| format!("file {id} of the images has no path"))
    }

    /// Whether it is one of the processes, zombies or placeholders.
    pub(crate) fn contains(&self, pid: i32) -> bool {
        let mut others = self.zombies.iter().chain(&self.placeholders);
        self.process(pid).is_some() || others.any(|item| item.pid.cast_signed() == pid)
    }

    pub(crate) fn process(&self, pid: i32) -> Option<&Process> {
        self.processes.iter().find(|process| process.pid == pid)
    }
}

fn core(dir: &Path, tid: u32) -> Result<Core> {
    let core = cores::of_thread(dir, tid)?;
    let mut thread = core.thread_core.unwrap_or_default();
    let credentials = thread.creds.take().unwrap_or_default();
    Ok(Core { cpu: core.thread_info.unwrap_or_default(), task: core.tc.unwrap_or_default(), thread, credentials })
}

impl Process {
    fn read(dir: &Path, item: Pstree, leader: Core) -> Result<Self> {
        let pid = item.pid.cast_signed();
        let image = |name: &str, kind| Image::open(&dir.join(format!("{name}-{pid}.img")), kind);
        let others = item.threads.iter().filter(|tid| **tid != item.pid);
        let ids: TaskKobjIds = image("ids", Kind::Ids)?.only()?;
        Ok(Self {
            other_threads: others.map(|tid| Ok((tid.cast_signed(), core(dir, *tid)?))).collect::<Result<_>>()?,
            mm: image("mm", Kind::Mm)?.only()?,
            pages: PageMap::read(&dir.join(Owner::Process(pid).pagemap()))?,
            fs: image("fs", Kind::Fs)?.only()?,
            descriptors: Records::read_optional(dir.join(format!("fdinfo-{}.img", ids.files_id)), Kind::Fdinfo)?.into_iter().collect(),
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
        self.descriptors.iter().find(|descriptor| descriptor.fd.cast_signed() == fd).map(|descriptor| descriptor.id)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.leader.task.task_state == STOPPED
    }
}
