//! Turns the images of a tree into those of a *donor*: one process that has some of the tree's open files and shared memory, and nothing else.
//! CRIU restores it, the caller takes these objects, and the donor is killed before it runs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use prost::Message;
use prost::encoding::{bytes, uint64};

use super::cores::change;
use super::external::{REG, fields};
use super::file::{Builder, Image, Kind};
use super::messages::{File, KobjIds, Mm, PstreeItem, Vma};
use super::pagemap::{PRESENT, PageMap, Run};
use super::{ImageError, PAGE_BYTES, parent};

/// Above the numbers of all page files of the tree.
const PAGES_ID: u32 = u32::MAX >> 1;
/// A process needs a program, which is never run.
const PROGRAM: &str = "/bin/sh";
/// `REG` of CRIU's `fd_types`.
const REGULAR_FILE: u64 = 1;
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
        let write = |name: String, kind, record: Vec<u8>| {
            let mut image = Builder::new(kind);
            image.add_raw(&record);
            image.write(&dir.join(name))
        };
        let pid = self.pid.cast_unsigned();
        write("pstree.img".into(), Kind::Pstree, PstreeItem { pid, ppid: 0, pgid: pid, sid: pid, threads: vec![pid] }.encode_to_vec())?;
        let mut core = read("core", Kind::Core)?;
        let bare = core.raw_record()?.and_then(bare_core).ok_or_else(|| core.malformed("not the image of a process".into()))?;
        write(format!("core-{pid}.img"), Kind::Core, bare)?;
        let ids: KobjIds = read("ids", Kind::Ids)?.only()?;
        write(format!("ids-{pid}.img"), Kind::Ids, ids.encode_to_vec())?;
        let [root, program] = self.write_files(dir, ids.files_id)?;
        write(format!("fs-{pid}.img"), Kind::Fs, numbers(&[(1, root.into()), (2, root.into())]))?;
        let flags = (nix::libc::MAP_PRIVATE | nix::libc::MAP_ANONYMOUS).cast_unsigned();
        let private = Vma { start: PRIVATE_PAGE, end: PRIVATE_PAGE + PAGE_BYTES, flags, status: PRIVATE_STATUS, fd: -1, ..Vma::default() };
        let vmas = std::iter::once(private).chain(self.mappings()).collect();
        let mm = Mm { exe_file_id: program, vmas, aios: Vec::new(), ..read("mm", Kind::Mm)?.only()? };
        write(format!("mm-{pid}.img"), Kind::Mm, mm.encode_to_vec())?;
        PageMap { pages_id: PAGES_ID, runs: vec![Run { start: PRIVATE_PAGE, pages: 1, flags: PRESENT }] }
            .write(&dir.join(parent::Owner::Process(self.pid).pagemap()))?;
        fs::write(dir.join(parent::pages(PAGES_ID)), [0; PAGE_BYTES as usize]).map_err(io)?;
        let unused = ["tty-info.img", "tty-data.img", "filelocks.img"].map(|name| dir.join(name));
        unused.iter().filter(|path| path.exists()).try_for_each(fs::remove_file).map_err(io)
    }

    /// Returns the IDs of the root directory and the program.
    fn write_files(&self, dir: &Path, table: u32) -> Result<[u32; 2], ImageError> {
        let path = dir.join("files.img");
        let (mut old, mut files, mut descriptors) =
            (Image::open(&path, Kind::Files)?, Builder::new(Kind::Files), Builder::new(Kind::Fdinfo));
        let mut kept = BTreeSet::new();
        while let Some(record) = old.raw_record()? {
            if let Some(file) = File::decode(record).ok().filter(|file| self.files.contains(&file.id)) {
                files.add_raw(record);
                kept.insert((file.id, file.kind.cast_unsigned()));
            }
        }
        for (fd, (id, kind)) in (0..).zip(kept) {
            descriptors.add_raw(&numbers(&[(1, id.into()), (2, 0), (3, kind.into()), (4, fd)]));
        }
        let ids = [1, 2].map(|more| self.files.last().unwrap_or(&0) + more);
        ids.into_iter().zip(["/", PROGRAM]).for_each(|(id, name)| files.add_raw(&regular_file(id.into(), name)));
        files.write(&path)?;
        descriptors.write(&dir.join(format!("fdinfo-{table}.img")))?;
        Ok(ids)
    }
}

/// Encodes integer fields, each with its tag.
fn numbers(fields: &[(u32, u64)]) -> Vec<u8> {
    let mut message = Vec::new();
    fields.iter().for_each(|(tag, value)| uint64::encode(*tag, value, &mut message));
    message
}

fn with(mut message: Vec<u8>, tag: u32, content: &[u8]) -> Vec<u8> {
    bytes::encode(tag, &content.to_vec(), &mut message);
    message
}

fn without(message: &[u8], tags: &[u32]) -> Option<Vec<u8>> {
    Some(fields(message)?.iter().filter(|field| !tags.contains(&field.tag)).flat_map(|field| field.whole).copied().collect())
}

/// A `file_entry` that is opened read-only.
fn regular_file(id: u64, name: &str) -> Vec<u8> {
    const OWNER: u32 = 5;
    const NAME: u32 = 6;
    let file = with(numbers(&[(1, id), (2, 0), (3, 0)]), OWNER, &numbers(&[1, 2, 3, 4, 5].map(|tag| (tag, 0))));
    with(numbers(&[(1, REGULAR_FILE), (2, id)]), REG, &with(file, NAME, name.as_bytes()))
}

/// A `core_entry` without the state that refers to memory or threads, or that could end the donor.
fn bare_core(core: &[u8]) -> Option<Vec<u8>> {
    const NAME: &[u8] = b"mosix-donor";
    let task = |task: &[u8]| {
        let [state, name, timers, limits, signals, posix_timers] = [1, 6, 7, 8, 10, 4];
        let task = change(&without(task, &[state, name, limits, signals])?, timers, |timers| without(timers, &[posix_timers]))?;
        Some(with(with(with([task, numbers(&[(state, 1)])].concat(), name, NAME), limits, &[]), signals, &[]))
    };
    let thread = |thread: &[u8]| {
        let [nice, policy, priority, death_signal, signals, seccomp, filter, name, rseq] = [3, 4, 5, 8, 9, 11, 12, 13, 15];
        let thread = without(thread, &[nice, policy, priority, death_signal, signals, seccomp, filter, name, rseq])?;
        Some(with(with(thread, signals, &[]), name, NAME))
    };
    change(&change(core, 3, task)?, 5, thread)
}
