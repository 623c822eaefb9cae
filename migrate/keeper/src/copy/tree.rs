//! Walks and describes a directory. Symbolic links below its top are never followed.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use xxhash_rust::xxh3::xxh3_128;

use mosix_api::stored::manifest::{Contents, Entries, Entry, Manifest, Name, contents_of};

use crate::copy::history::is_before;
use crate::copy::workspace::{INCOMPLETE, is_reserved};
use crate::copy::{attributes, contents};

/// Maximum number of names in a tree. Manifests are held in memory.
const MAX_ENTRIES: usize = 2_000_000;

/// The source or destination of a copy.
#[derive(Debug, Clone)]
pub struct Tree {
    pub(crate) top: PathBuf,
    /// Empty, or the only file of `top` that belongs to the tree.
    pub(crate) start: Name,
}

/// A tree as it was found. Both maps have the same keys.
#[derive(Debug, Default)]
pub(crate) struct Scan {
    pub(crate) entries: Entries,
    pub(crate) metadata: BTreeMap<Name, Metadata>,
}

impl Tree {
    /// A directory with everything below it.
    pub fn directory(path: &Path) -> Self {
        Self { top: path.to_owned(), start: Name::new() }
    }

    /// One file of a directory.
    pub fn file(dir: &Path, name: &OsStr) -> Self {
        Self { top: dir.to_owned(), start: name.to_owned() }
    }

    /// Whether the directory is absent, empty, or an unfinished copy into an empty one.
    pub fn is_vacant(&self) -> bool {
        match fs::read_dir(&self.top) {
            Ok(mut entries) => self.start.is_empty() && (entries.next().is_none() || self.top.join(INCOMPLETE).exists()),
            Err(error) => error.kind() == ErrorKind::NotFound,
        }
    }

    /// Whether this may be the very directory that the manifest describes, perhaps through a file server.
    pub fn may_be_source_of(&self, manifest: &Manifest) -> bool {
        self.top.metadata().is_ok_and(|top| top.ino() == manifest.inode)
    }

    /// Whether the manifest has each file of this tree, with the same contents.
    pub fn is_covered_by(&self, manifest: &Manifest) -> Result<bool> {
        Ok(self.scan(|name, _| manifest.entries.contains_key(name))?.is_covered_by(manifest))
    }

    /// Whether a name of the manifest is missing here.
    pub fn lacks_any_of(&self, manifest: &Manifest) -> bool {
        manifest.entries.keys().any(|name| self.path(name).symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound))
    }

    /// Whether a file has been here unchanged since this time, in ms since 1970.
    pub fn has_files_from_before(&self, time_ms: u64) -> Result<bool> {
        let scan = self.scan(|_, metadata| metadata.is_dir())?;
        Ok(scan.metadata.values().any(|file| !file.is_dir() && is_before((file.ctime(), file.ctime_nsec()), time_ms)))
    }

    pub(crate) fn path(&self, name: &OsStr) -> PathBuf {
        self.top.join(name)
    }

    /// Visits each directory before its entries, and enters it if `visit` returns true. Files that vanish meanwhile are skipped.
    pub(crate) fn walk(&self, verb: &str, mut visit: impl FnMut(&Name, Metadata) -> io::Result<bool>) -> Result<()> {
        let mut pending = vec![self.start.clone()];
        let mut visited = 0;
        while let Some(name) = pending.pop() {
            visited += 1;
            ensure!(visited + pending.len() <= MAX_ENTRIES, "{} has more than {MAX_ENTRIES} files", self.top.display());
            let path = self.path(&name);
            let result = fs::symlink_metadata(&path).and_then(|metadata| {
                let is_directory = metadata.is_dir();
                if visit(&name, metadata)? && is_directory {
                    for entry in fs::read_dir(&path)?.take(MAX_ENTRIES) {
                        let file_name = entry?.file_name();
                        if !is_reserved(&file_name) {
                            pending.push(Path::new(&name).join(file_name).into());
                        }
                    }
                }
                Ok(())
            });
            match result {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result.with_context(|| format!("cannot {verb} {}", path.display()))?,
            }
        }
        Ok(())
    }

    /// Reads only the files and directories for which `is_relevant` holds.
    pub(crate) fn scan(&self, is_relevant: impl Fn(&OsStr, &Metadata) -> bool) -> Result<Scan> {
        let mut scan = Scan::default();
        self.walk("read", |name, metadata| {
            let path = self.path(name);
            let reads = is_relevant(name, &metadata);
            let mut entry = describe(&path, &metadata)?;
            if reads && metadata.is_file() {
                entry.contents = contents::of(&path)?;
            }
            scan.insert(name, entry, metadata);
            Ok(reads)
        })?;
        scan.find_links();
        Ok(scan)
    }
}

impl Scan {
    pub(crate) fn insert(&mut self, name: &Name, entry: Entry, metadata: Metadata) {
        self.entries.insert(name.clone(), entry);
        self.metadata.insert(name.clone(), metadata);
    }

    /// Fills in [`Entry::links`].
    pub(crate) fn find_links(&mut self) {
        let mut inodes = BTreeMap::<_, Vec<&[u8]>>::new();
        for (name, metadata) in self.metadata.iter().filter(|(_, metadata)| has_links(metadata)) {
            inodes.entry(inode(metadata)).or_default().push(name.as_bytes());
        }
        let hashes: BTreeMap<_, _> =
            inodes.into_iter().filter(|(_, names)| names.len() > 1).map(|(inode, names)| (inode, xxh3_128(&names.join(&0)))).collect();
        for (entry, metadata) in self.entries.values_mut().zip(self.metadata.values()) {
            entry.links = hashes.get(&inode(metadata)).copied().filter(|_| has_links(metadata));
        }
    }

    /// A socket holds no data.
    pub(crate) fn is_covered_by(&self, manifest: &Manifest) -> bool {
        let mut files = self.entries.iter().filter(|(name, _)| !self.metadata[*name].file_type().is_socket());
        files.all(|(name, entry)| contents_of(&manifest.entries, name) == Some(&entry.contents))
    }
}

/// Does not read a regular file.
pub(crate) fn describe(path: &Path, metadata: &Metadata) -> io::Result<Entry> {
    let contents = match metadata.mode() & libc::S_IFMT {
        libc::S_IFDIR => Contents::Directory,
        libc::S_IFLNK => Contents::Symlink(fs::read_link(path)?.into()),
        libc::S_IFIFO => Contents::Fifo,
        _ => Contents::Unknown,
    };
    Ok(Entry { contents, attributes: attributes::read(path, metadata)?, links: None })
}

pub(crate) fn inode(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

pub(crate) fn has_links(metadata: &Metadata) -> bool {
    !metadata.is_dir() && metadata.nlink() > 1
}

/// Ignores the ctime, which changes with each link to the file.
pub(crate) fn is_same_version(one: &Metadata, other: &Metadata) -> bool {
    let version = |file: &Metadata| (inode(file), file.len(), file.mtime(), file.mtime_nsec());
    version(one) == version(other)
}
