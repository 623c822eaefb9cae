//! Proof that a mapped file has the same contents on two nodes.
//!
//! Equal [`FileVersion`]s are one file, on a file server or served by home, and nothing is read. Other files are compared by their
//! [`Proof`]s: programs and libraries by build ID, the rest by content.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mosix_protocol::peer::FileVersion;
use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{LittleEndian, ReadCache, elf};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// Maximum size of a file that is hashed.
const MAX_HASHED_BYTES: u64 = 1 << 30;
/// Minimum size of a file whose hash is kept.
const MIN_CACHED_BYTES: u64 = 256 << 10;
/// Maximum number of hashes that are kept; a new one replaces the one in its slot.
const CACHE_SLOTS: u64 = 1024;
/// A file that has changed more recently may change again without getting another time.
const SETTLED: Duration = Duration::from_secs(2);
/// Maximum size of a build ID, and of the notes that are searched for it.
const MAX_BUILD_ID_BYTES: usize = 64;
const MAX_NOTES_BYTES: u64 = 64 << 10;

/// Stands for the contents of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Proof {
    /// The linker's `NT_GNU_BUILD_ID`.
    BuildId(Vec<u8>),
    /// XXH3 of a file without one.
    Hash(u128),
    /// Modification time in seconds of a file that is too large to be hashed.
    Modified(i64),
    /// The file cannot be read, for this reason.
    Unreadable(String),
}

impl Proof {
    /// Why the file with the proof `there` cannot replace this one, in words; `None` if it can.
    pub(super) fn objection(&self, there: &Self, path: &str) -> Option<String> {
        let hex = |id: &[u8]| id.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        match (self, there) {
            (Self::Unreadable(why), _) => Some(format!("{path} cannot be compared, because it is unreadable here: {why}")),
            (_, Self::Unreadable(why)) => Some(format!("{path} is unreadable there: {why}")),
            _ if self == there => None,
            (Self::BuildId(here), Self::BuildId(there)) => {
                Some(format!("{path} is another build: its build ID is {} there and {} here", hex(there), hex(here)))
            }
            (Self::Modified(_), _) => Some(format!("{path} has a different modification time there, and is too large to be compared")),
            _ => Some(format!("{path} has different contents there")),
        }
    }
}

/// The version of the regular file at `path`.
pub(super) fn version(path: &Path) -> Option<FileVersion> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).as_ref().map(version_of)
}

fn version_of(file: &fs::Metadata) -> FileVersion {
    FileVersion {
        inode: file.ino(),
        bytes: file.len(),
        modified: (file.mtime(), file.mtime_nsec()),
        changed: (file.ctime(), file.ctime_nsec()),
    }
}

/// Makes proofs. Hashes are kept in a directory, because each guest has a new shim.
#[derive(Debug, Clone)]
pub(super) struct Prover {
    cache: PathBuf,
}

impl Prover {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self { cache: state_dir.join("hashes") }
    }

    pub(super) fn prove(&self, path: &Path) -> Proof {
        self.try_prove(path).unwrap_or_else(|error| Proof::Unreadable(error.to_string()))
    }

    fn try_prove(&self, path: &Path) -> io::Result<Proof> {
        // The name may lead to a FIFO or a terminal by now.
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)?;
        let found = file.metadata()?;
        if !found.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        match build_id(&file) {
            Some(id) => Ok(Proof::BuildId(id)),
            None if found.len() > MAX_HASHED_BYTES => Ok(Proof::Modified(found.mtime())),
            None if found.len() < MIN_CACHED_BYTES => hash(&file).map(Proof::Hash),
            None => self.cached_hash(&file, &found).map(Proof::Hash),
        }
    }

    fn cached_hash(&self, file: &File, found: &fs::Metadata) -> io::Result<u128> {
        let key = postcard::to_stdvec(&(found.dev(), version_of(found))).map_err(io::Error::other)?;
        let slot = self.cache.join((xxh3_64(&key) % CACHE_SLOTS).to_string());
        if let Some(known) = fs::read(&slot).ok().and_then(|entry| entry.strip_prefix(key.as_slice())?.try_into().ok()) {
            return Ok(u128::from_le_bytes(known));
        }
        let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(found.ctime().unsigned_abs());
        let is_settled = changed.elapsed().is_ok_and(|age| age > SETTLED);
        let hash = hash(file)?;
        if is_settled {
            // Without the entry the file is hashed again. A part of one matches no key.
            let _ = fs::create_dir_all(&self.cache).and_then(|()| fs::write(&slot, [key.as_slice(), &hash.to_le_bytes()].concat()));
        }
        Ok(hash)
    }
}

fn hash(mut file: &File) -> io::Result<u128> {
    io::Seek::rewind(&mut file)?;
    let (mut hasher, mut buffer, mut file) = (Xxh3::new(), vec![0; 128 << 10], file.take(MAX_HASHED_BYTES));
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            length => hasher.update(&buffer[..length]),
        }
    }
}

/// Reads only the headers and the notes.
fn build_id(file: &File) -> Option<Vec<u8>> {
    let data = &ReadCache::new(file);
    let header = elf::FileHeader64::<LittleEndian>::parse(data).ok().filter(|header| header.e_phnum.get(LittleEndian) < elf::PN_XNUM)?;
    let segments =
        header.program_headers(LittleEndian, data).ok()?.iter().filter(|segment| segment.p_filesz(LittleEndian) <= MAX_NOTES_BYTES);
    let mut notes = segments.filter_map(|segment| segment.notes(LittleEndian, data).ok()?).flat_map(|notes| notes.map_while(Result::ok));
    let note = notes.find(|note| note.name() == elf::ELF_NOTE_GNU && note.n_type(LittleEndian) == elf::NT_GNU_BUILD_ID)?;
    (1..=MAX_BUILD_ID_BYTES).contains(&note.desc().len()).then(|| note.desc().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_is_known_by_its_build_id() {
        let dir = tempfile::tempdir().unwrap();
        let (prover, path) = (Prover::new(dir.path()), dir.path().join("copy"));
        let original = prover.prove(Path::new("/bin/sh"));
        let Proof::BuildId(id) = &original else { panic!("{original:?}") };
        let mut bytes = fs::read("/bin/sh").unwrap();
        fs::write(&path, &bytes).unwrap();
        assert_ne!(version(&path), version(Path::new("/bin/sh")));
        assert_eq!(original.objection(&prover.prove(&path), "/bin/sh"), None);
        let at = bytes.windows(id.len()).position(|window| window == id).unwrap();
        bytes[at] ^= 1;
        fs::write(&path, &bytes).unwrap();
        assert!(original.objection(&prover.prove(&path), "/bin/sh").unwrap().starts_with("/bin/sh is another build"));
    }

    #[test]
    fn another_file_is_known_by_all_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        let (prover, path) = (Prover::new(dir.path()), dir.path().join("table"));
        let mut bytes = vec![7; 2 * MIN_CACHED_BYTES as usize];
        let prove = |bytes: &[u8]| fs::write(&path, bytes).map(|()| prover.prove(&path)).unwrap();
        let first = prove(&bytes);
        assert_eq!(first.objection(&prove(&bytes), "t"), None);
        *bytes.last_mut().unwrap() = 8;
        assert_eq!(first.objection(&prove(&bytes), "t").unwrap(), "t has different contents there");
        let missing = prover.prove(&dir.path().join("missing"));
        assert!(missing.objection(&missing, "t").is_some(), "no proof is no equality");
    }

    #[test]
    fn a_hash_is_kept_until_the_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (prover, path) = (Prover::new(dir.path()), dir.path().join("table"));
        fs::write(&path, vec![7; MIN_CACHED_BYTES as usize]).unwrap();
        let first = prover.prove(&path);
        while !prover.cache.exists() {
            std::thread::sleep(Duration::from_millis(100));
            assert_eq!(prover.prove(&path), first);
        }
        // Another hash in the entry shows that it is used.
        let slot = fs::read_dir(&prover.cache).unwrap().next().unwrap().unwrap().path();
        let mut entry = fs::read(&slot).unwrap();
        *entry.last_mut().unwrap() ^= 1;
        fs::write(&slot, entry).unwrap();
        assert_ne!(prover.prove(&path), first);
        fs::write(&path, vec![7; MIN_CACHED_BYTES as usize]).unwrap();
        assert_eq!(prover.prove(&path), first);
    }
}
