//! Files of a record on the disk: JSON lines, divided into a few files so that the oldest can be deleted.
//!
//! A file's name is the number of its first line. All but the newest are compressed. A line may be torn by a full disk or a power failure: readers skip
//! what they cannot parse.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// Extension of their names.
pub const EXTENSION: &str = "jsonl";
/// Extension of compressed ones.
const PACKED: &str = "jsonl.zst";
/// Most that is read of one file. Writers begin a new one long before.
const MAX_BYTES: u64 = 64 << 20;
/// Lines of one kind are much alike: higher levels gain little.
const LEVEL: i32 = 3;

/// All files of a record with the numbers in their names, oldest first.
pub fn files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files: Vec<(u64, PathBuf)> = entries.filter_map(|path| Some((first(&path)?, path))).collect();
    files.sort();
    // After a crash between compressing a file and deleting it there are both, the original first.
    files.dedup_by_key(|(first, _)| *first);
    files
}

fn first(path: &Path) -> Option<u64> {
    let (number, extension) = path.file_name()?.to_str()?.split_once('.')?;
    number.parse().ok().filter(|_| [EXTENSION, PACKED].contains(&extension))
}

/// Whether a file is compressed: nothing can be appended to it.
pub fn is_packed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension != EXTENSION)
}

/// The lines of a file.
///
/// # Errors
/// It cannot be read, or is damaged.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let (file, mut bytes) = (File::open(path)?, Vec::new());
    if is_packed(path) {
        zstd::Decoder::new(file)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
    } else {
        file.take(MAX_BYTES).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Replaces a file by a compressed one, and returns its path.
///
/// # Errors
/// The disk is full, for example. The file is then as it was.
pub fn pack(path: &Path) -> io::Result<PathBuf> {
    let (packed, unfinished) = (path.with_extension(PACKED), path.with_extension("tmp"));
    let write = || -> io::Result<()> {
        zstd::stream::copy_encode(File::open(path)?, File::create(&unfinished)?, LEVEL)?;
        std::fs::set_permissions(&unfinished, path.metadata()?.permissions())?;
        std::fs::rename(&unfinished, &packed)
    };
    write().inspect_err(|_| drop(std::fs::remove_file(&unfinished)))?;
    std::fs::remove_file(path)?;
    Ok(packed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compressed_file_takes_the_place_of_its_original() {
        let dir = tempfile::tempdir().unwrap();
        let (path, text) = (dir.path().join("00000000000000000007.jsonl"), "{\"seq\":7}\n".repeat(1000));
        for name in ["9.jsonl", "8.tmp", "x.jsonl", "5.json"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        std::fs::write(&path, &text).unwrap();
        let packed = pack(&path).unwrap();
        assert_eq!(files(dir.path()), [(7, packed.clone()), (9, dir.path().join("9.jsonl"))]);
        assert_eq!(read(&packed).unwrap(), text.as_bytes());
        assert!(std::fs::metadata(&packed).unwrap().len() < 100);
        // The machine crashed before the original was deleted.
        std::fs::write(&path, &text).unwrap();
        assert_eq!(files(dir.path())[0], (7, path.clone()));
        assert_eq!(pack(&path).unwrap(), packed);
        assert!(!path.exists() && pack(&path).is_err() && !dir.path().join("00000000000000000007.tmp").exists());
    }
}
