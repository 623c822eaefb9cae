//! Writes and reads the [archive](mosix_api::stored::archive) of a tree.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};

use anyhow::{Context, Result, ensure};
use mosix_api::stored::archive::{Index, Location, MAGIC};
use mosix_api::stored::manifest::{Contents, Entry, History, Manifest, Name};
use xxhash_rust::xxh3::xxh3_64;

use crate::copy::pax::{self, Member};
use crate::copy::tree::{Scan, Tree, describe, has_links, inode, is_same_version};
use crate::copy::{change, contents};

const FOOTER_BYTES: u64 = 24;
const MAX_INDEX_BYTES: u64 = 1 << 30;
/// Maximum number of attempts to read a file that another process writes.
const MAX_ATTEMPTS: u32 = 8;

/// An open archive with its manifest.
#[derive(Debug)]
pub struct Bundle {
    file: File,
    index: Index,
}

/// Writes a tree to an empty file, in at most `limit` bytes. Sockets are left out. The caller syncs the file.
pub fn pack(tree: &Tree, history: History, to: File, limit: u64) -> Result<Bundle> {
    let mut writer = Writer::new(tree, to, limit);
    tree.walk("pack", |name, metadata| writer.add(name, metadata).map(|()| true))?;
    ensure!(!writer.scan.entries.is_empty(), "{} does not exist", tree.path(&tree.start).display());
    writer.finish(history).with_context(|| format!("cannot pack {}", tree.top.display()))
}

impl Bundle {
    /// `None` if the file has no index, like the plain tar archive of an older release.
    pub fn open(file: &File) -> Result<Option<Self>> {
        let Some(end) = file.metadata()?.len().checked_sub(FOOTER_BYTES) else { return Ok(None) };
        let mut footer = [[0; 8]; 3];
        file.read_exact_at(footer.as_flattened_mut(), end)?;
        let [length, checksum, MAGIC] = footer else { return Ok(None) };
        let length = u64::from_le_bytes(length);
        ensure!(length <= end.min(MAX_INDEX_BYTES), "the archive's manifest is damaged");
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, end - length)?;
        ensure!(xxh3_64(&bytes) == u64::from_le_bytes(checksum), "the archive's manifest is damaged");
        Ok(Some(Self { file: file.try_clone()?, index: postcard::from_bytes(&bytes)? }))
    }

    /// The tree as it was packed.
    pub fn manifest(&self) -> &Manifest {
        &self.index.manifest
    }

    /// The history that [`pack`] was given.
    pub fn history(&self) -> &History {
        &self.index.history
    }

    /// Replaces the history, in memory.
    pub fn set_history(&mut self, history: History) {
        self.index.history = history;
    }

    /// Marks the files' groups as unknown, in memory, so that those of the destination stay.
    pub fn forget_groups(&mut self) {
        self.index.manifest.entries.values_mut().for_each(|entry| entry.attributes.gid = None);
    }

    /// Writes the data of a regular file.
    pub(crate) fn extract(&self, name: &OsStr, to: &File) -> io::Result<()> {
        let location = self.index.locations.get(name).ok_or(ErrorKind::InvalidData)?;
        let mut position = location.offset;
        for (offset, length) in contents::chunks(&location.extents) {
            let mut buffer = vec![0; length];
            self.file.read_exact_at(&mut buffer, position)?;
            change(|| to.write_all_at(&buffer, offset))?;
            position += length as u64;
        }
        Ok(())
    }
}

pub(crate) struct Writer<'a> {
    tree: &'a Tree,
    file: File,
    position: u64,
    limit: u64,
    scan: Scan,
    locations: BTreeMap<Name, Location>,
    /// The first name of each inode that has several.
    first_names: BTreeMap<(u64, u64), Name>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(tree: &'a Tree, file: File, limit: u64) -> Self {
        Self { tree, file, position: 0, limit, scan: Scan::default(), locations: BTreeMap::new(), first_names: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, name: &Name, metadata: Metadata) -> io::Result<()> {
        if metadata.file_type().is_socket() {
            return Ok(());
        }
        let entry = match self.first_names.get(&inode(&metadata)).filter(|_| has_links(&metadata)).cloned() {
            Some(first) => self.add_link(name, &first, &metadata)?,
            None if metadata.is_file() => self.add_file(name)?,
            None => self.add_special(name, &metadata)?,
        };
        if has_links(&metadata) {
            self.first_names.entry(inode(&metadata)).or_insert_with(|| name.clone());
        }
        self.scan.insert(name, entry, metadata);
        Ok(())
    }

    fn add_link(&mut self, name: &Name, first: &Name, metadata: &Metadata) -> io::Result<Entry> {
        let entry = self.scan.entries[first].clone();
        self.write(&pax::header(name, &Member::HardLink(first), metadata.uid(), &entry.attributes))?;
        if let Some(location) = self.locations.get(first) {
            self.locations.insert(name.clone(), location.clone());
        }
        Ok(entry)
    }

    fn add_special(&mut self, name: &Name, metadata: &Metadata) -> io::Result<Entry> {
        let entry = describe(&self.tree.path(name), metadata)?;
        let member = match &entry.contents {
            Contents::Directory => Member::Directory,
            Contents::Symlink(target) => Member::Symlink(target),
            Contents::Fifo => Member::Fifo,
            _ => return Err(io::Error::other("a device cannot be copied; move it out of the directory")),
        };
        self.write(&pax::header(name, &member, metadata.uid(), &entry.attributes))?;
        Ok(entry)
    }

    fn add_file(&mut self, name: &Name) -> io::Result<Entry> {
        let path = self.tree.path(name);
        let start = self.position;
        for _ in 0..MAX_ATTEMPTS {
            let file = contents::open(&path)?;
            let before = file.metadata()?;
            let size = before.len();
            let entry = describe(&path, &before)?;
            let extents = contents::extents(&file, size)?;
            self.write(&pax::header(name, &Member::File { size, extents: &extents }, before.uid(), &entry.attributes))?;
            let offset = self.position;
            let checksum = contents::read(&file, &extents, |data| self.write(data));
            if is_same_version(&before, &file.metadata()?) {
                let contents = Contents::File { size, checksum: checksum? };
                self.pad(pax::BLOCK)?;
                self.locations.insert(name.clone(), Location { offset, extents });
                return Ok(Entry { contents, ..entry });
            }
            self.position = start;
            self.file.set_len(start)?;
        }
        Err(io::Error::other("the file changes while it is read; stop the process that writes it, or try again"))
    }

    pub(crate) fn finish(mut self, history: History) -> Result<Bundle> {
        self.pad(pax::RECORD)?;
        self.write(&[0; pax::RECORD])?;
        self.scan.find_links();
        let manifest = Manifest { entries: std::mem::take(&mut self.scan.entries), inode: self.tree.top.metadata()?.ino() };
        let index = Index { manifest, locations: std::mem::take(&mut self.locations), history };
        let bytes = postcard::to_stdvec(&index)?;
        let length = bytes.len() as u64;
        ensure!(length <= MAX_INDEX_BYTES, "the manifest exceeds {} MiB", MAX_INDEX_BYTES >> 20);
        self.write(&bytes)?;
        self.write([length.to_le_bytes(), xxh3_64(&bytes).to_le_bytes(), MAGIC].as_flattened())?;
        Ok(Bundle { file: self.file, index })
    }

    fn pad(&mut self, unit: usize) -> io::Result<()> {
        self.write(&vec![0; (self.position.next_multiple_of(unit as u64) - self.position) as usize])
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let end = self.position + bytes.len() as u64;
        if end > self.limit {
            return Err(io::Error::other(format!("the archive needs more than the {} MiB of disk space that are left", self.limit >> 20)));
        }
        change(|| self.file.write_all_at(bytes, self.position))?;
        self.position = end;
        Ok(())
    }
}
