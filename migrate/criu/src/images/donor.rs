//! Turns the images of a tree into those of a *donor*: one process that has some of the tree's open files and shared memory, and nothing else.
//! CRIU restores it, the caller takes these objects, and the donor is killed before it runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::file::{self, Image, Kind};
use super::messages::{
    Core, Fdinfo, File, Fs, Mm, Pstree, RegFile, SignalQueue, TaskCore, TaskKobjIds, TaskRlimits, TaskTimers, ThreadCore, Vma,
};
use super::pagemap::{PRESENT, PageMap, Run};
use super::records::regular_entry;
use super::{ImageError, PAGE_BYTES, Records, cores, parent};

/// Above the numbers of all page files of the tree.
const PAGES_ID: u32 = u32::MAX >> 1;
/// A process needs a program, which is never run.
const PROGRAM: &str = "/bin/sh";
/// CRIU needs a private page. The shared ones follow it.
const PRIVATE_PAGE: u64 = 1 << 32;
/// `VMA_AREA_REGULAR | VMA_ANON_PRIVATE`.
const PRIVATE_STATUS: u32 = 1 | 1 << 9;

/// What a donor gets.
#[derive(Debug)]
pub struct Donor<'a> {
    /// A free PID.
    pub pid: i32,
    /// The process of the tree whose credentials it has.
    pub model: i32,
    /// IDs in `files.img`. They become its descriptors 0, 1 and so on.
    pub files: &'a BTreeSet<u32>,
    /// Mappings of shared anonymous memory.
    pub shared: &'a [Vma],
}

impl Donor<'_> {
    /// The mappings of [`Self::shared`] at their addresses in the donor.
    pub fn mappings(&self) -> impl Iterator<Item = Vma> {
        self.shared.iter().scan(PRIVATE_PAGE + PAGE_BYTES, |end, vma| {
            let start = *end + PAGE_BYTES;
            *end = start + (vma.end - vma.start);
            Some(Vma { start, end: *end, madv: None, ..*vma })
        })
    }

    /// Rewrites the images in `dir`. Only the pages of the tree stay readable.
    ///
    /// # Errors
    /// An image cannot be read or written.
    pub fn write(&self, dir: &Path) -> Result<(), ImageError> {
        let io = |source| ImageError::Io { path: dir.to_owned(), source };
        let read = |name: &str, kind| Image::open(&dir.join(format!("{name}-{}.img", self.model)), kind);
        let pid = self.pid.cast_unsigned();
        let own = |name: &str| dir.join(format!("{name}-{pid}.img"));
        file::write(&dir.join("pstree.img"), Kind::Pstree, &[Pstree { pid, ppid: 0, pgid: pid, sid: pid, threads: vec![pid] }])?;
        let no_process = || ImageError::Malformed { path: dir.to_owned(), what: format!("{} is not a process", self.model) };
        let core = bare_core(cores::of_thread(dir, self.model.cast_unsigned())?).ok_or_else(no_process)?;
        file::write(&own("core"), Kind::Core, &[core])?;
        let ids: TaskKobjIds = read("ids", Kind::Ids)?.only()?;
        file::write(&own("ids"), Kind::Ids, &[ids])?;
        let [root, program] = self.write_files(dir, ids.files_id)?;
        file::write(&own("fs"), Kind::Fs, &[Fs { cwd_id: root, root_id: root, umask: None }])?;
        let flags = (nix::libc::MAP_PRIVATE | nix::libc::MAP_ANONYMOUS).cast_unsigned();
        let private = Vma { start: PRIVATE_PAGE, end: PRIVATE_PAGE + PAGE_BYTES, flags, status: PRIVATE_STATUS, fd: -1, ..Vma::default() };
        let vmas = std::iter::once(private).chain(self.mappings()).collect();
        let mm = Mm { exe_file_id: program, vmas, aios: Vec::new(), ..read("mm", Kind::Mm)?.only()? };
        file::write(&own("mm"), Kind::Mm, &[mm])?;
        PageMap { pages_id: PAGES_ID, runs: vec![Run { start: PRIVATE_PAGE, pages: 1, flags: PRESENT }] }
            .write(&dir.join(parent::Owner::Process(self.pid).pagemap()))?;
        fs::write(dir.join(parent::pages(PAGES_ID)), [0; PAGE_BYTES as usize]).map_err(io)?;
        let unused = ["tty-info.img", "tty-data.img", "filelocks.img"].map(|name| dir.join(name));
        unused.iter().filter(|path| path.exists()).try_for_each(fs::remove_file).map_err(io)
    }

    /// Returns the IDs of the root directory and the program.
    fn write_files(&self, dir: &Path, table: u32) -> Result<[u32; 2], ImageError> {
        let mut files = Records::files(dir)?;
        files.edit().retain(|file| self.files.contains(&file.id));
        let kept: BTreeSet<_> = files.iter().map(|&File { id, r#type, .. }| (id, r#type)).collect();
        let descriptors: Vec<_> = (0..).zip(kept).map(|(fd, (id, r#type))| Fdinfo { id, r#type, fd, ..Fdinfo::default() }).collect();
        let ids = [1, 2].map(|more| self.files.last().unwrap_or(&0) + more);
        let read_only = |(id, name): (u32, &str)| regular_entry(RegFile { id, name: name.into(), ..RegFile::default() });
        files.edit().extend(ids.into_iter().zip(["/", PROGRAM]).map(read_only));
        files.save()?;
        file::write(&dir.join(format!("fdinfo-{table}.img")), Kind::Fdinfo, &descriptors)?;
        Ok(ids)
    }
}

/// The same without the state that refers to memory or threads, or that could end the donor.
fn bare_core(core: Core) -> Option<Core> {
    const NAME: &[u8] = b"mosix-donor";
    const ALIVE: u32 = 1;
    let task = core.tc?;
    let task = TaskCore {
        task_state: ALIVE,
        comm: NAME.into(),
        timers: Some(TaskTimers { posix: Vec::new(), ..task.timers? }),
        rlimits: Some(TaskRlimits::default()),
        signals_s: Some(SignalQueue::default()),
        ..task
    };
    let thread = ThreadCore {
        sched_nice: None,
        sched_policy: None,
        sched_prio: None,
        pdeath_sig: None,
        signals_p: Some(SignalQueue::default()),
        seccomp_mode: None,
        seccomp_filter: None,
        comm: Some(NAME.into()),
        rseq_entry: None,
        ..core.thread_core?
    };
    Some(Core { tc: Some(task), thread_core: Some(thread), ..core })
}
