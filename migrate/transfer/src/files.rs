//! Transfer of image files over a blocking stream. The nodes need no shared storage; the number and size of the files are bounded.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use mosix_protocol::agent::Carried;
use mosix_protocol::peer::{ImageFrame, Trusted};

/// Maximum number of images. A dump of one process has about 20; each further process adds 5, and each thread one.
const MAX_FILES: usize = 1 << 20;

/// Makes a new, empty image folder, accessible to root only.
///
/// # Errors
/// An existing folder cannot be removed, or the new one cannot be created.
pub fn make_dir(dir: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    if dir.exists() {
        fs::remove_dir_all(dir).with_context(|| format!("cannot clear {}", dir.display()))?;
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// Removes an unused folder on a separate thread, since it may be large. If that fails, e.g. because no descriptor is free, it is retried
/// for a minute.
pub fn discard(dir: &Path) {
    const TRIES: u32 = 60;
    const PAUSE: Duration = Duration::from_secs(1);
    let owned = dir.to_owned();
    let remove = move || {
        for _ in 0..TRIES {
            if fs::remove_dir_all(&owned).is_ok() || !owned.exists() {
                return;
            }
            thread::sleep(PAUSE);
        }
        // The next start of the shim removes what is left.
    };
    if thread::Builder::new().spawn(remove).is_err() {
        let _ = fs::remove_dir_all(dir);
    }
}

/// Sends all files of a folder except logs; returns their total size in bytes.
pub(crate) fn send(stream: &mut impl Write, dir: &Path) -> Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".log") || !entry.file_type()?.is_file() {
            continue;
        }
        let file = File::open(entry.path()).with_context(|| format!("cannot read {}", entry.path().display()))?;
        let bytes = file.metadata()?.len();
        mosix_protocol::agent::send(stream, &ImageFrame::File { name, bytes })?;
        let copied = io::copy(&mut file.take(bytes), stream)?;
        ensure!(copied == bytes, "the image {} shrank while it was sent", entry.path().display());
        total += bytes;
    }
    Ok(total)
}

/// The names and contents of the files in `dir`, for a body that fits into one message.
///
/// # Errors
/// A file cannot be read.
pub fn read_all(dir: &Path) -> io::Result<Vec<(String, Vec<u8>)>> {
    let read = |entry: fs::DirEntry| Ok((entry.file_name().to_string_lossy().into_owned(), fs::read(entry.path())?));
    fs::read_dir(dir)?.map(|entry| read(entry?)).collect()
}

/// Writes one of those files to `dir`.
///
/// # Errors
/// Its name is a path, or it cannot be written.
pub fn write_one(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    ensure!(is_plain_name(name), "an image is named {name:?}, which is not a plain file name");
    let path = dir.join(name);
    fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Marks the end of the files.
pub(crate) fn end(stream: &mut impl Write, carried: Carried, trusted: Vec<Trusted>) -> Result<()> {
    mosix_protocol::agent::send(stream, &ImageFrame::End { carried, trusted })?;
    Ok(stream.flush()?)
}

/// Receives image files into the existing folder `dir`, which must not contain any of them. A total above `limit_bytes` is an error.
pub(crate) fn receive(stream: &mut impl Read, dir: &Path, limit_bytes: u64) -> Result<(Carried, Vec<Trusted>)> {
    let mut left = limit_bytes;
    for _ in 0..MAX_FILES {
        let (name, bytes) = match mosix_protocol::agent::receive(stream).context("the image transfer was interrupted")? {
            ImageFrame::File { name, bytes } => (name, bytes),
            ImageFrame::End { carried, trusted } => return Ok((carried, trusted)),
        };
        ensure!(is_plain_name(&name), "an image is named {name:?}, which is not a plain file name");
        left = left
            .checked_sub(bytes)
            .with_context(|| format!("the images exceed the {} MiB that are free for {}", limit_bytes >> 20, dir.display()))?;
        let path = dir.join(name);
        let mut file =
            OpenOptions::new().write(true).create_new(true).open(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let copied = io::copy(&mut stream.take(bytes), &mut file).with_context(|| format!("cannot receive {}", path.display()))?;
        ensure!(copied == bytes, "the image transfer was interrupted");
    }
    bail!("more than {MAX_FILES} images");
}

fn is_plain_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= 128
        && !name.starts_with('.')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_file_names_are_accepted() {
        assert!(is_plain_name("pages-1.img") && is_plain_name("core-42.img"));
        for bad in ["", "..", "../x", "a/b", ".hidden", "a\0b", "a b"] {
            assert!(!is_plain_name(bad), "{bad:?}");
        }
    }

    #[test]
    fn a_folder_arrives_as_it_was_but_for_its_logs() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(from.path().join("a.img"), vec![7; 100_000]).unwrap();
        fs::write(from.path().join("empty.img"), "").unwrap();
        fs::write(from.path().join("dump.log"), "x").unwrap();
        let mut wire = Vec::new();
        assert_eq!(send(&mut wire, from.path()).unwrap(), 100_000);
        end(&mut wire, Carried { max_tid: 9, ..Carried::default() }, Vec::new()).unwrap();
        assert_eq!(receive(&mut wire.as_slice(), to.path(), 100_000).unwrap().0.max_tid, 9);
        assert_eq!(fs::read(to.path().join("a.img")).unwrap(), vec![7; 100_000]);
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 2);
        let again = receive(&mut wire.as_slice(), to.path(), 100_000).unwrap_err();
        assert!(again.to_string().contains("cannot create"), "what is there is not overwritten: {again:#}");
    }

    #[test]
    fn the_images_of_thousands_of_threads_arrive() {
        let mut wire = Vec::new();
        for thread in 0..5000 {
            mosix_protocol::agent::send(&mut wire, &ImageFrame::File { name: format!("core-{thread}.img"), bytes: 0 }).unwrap();
        }
        end(&mut wire, Carried::default(), Vec::new()).unwrap();
        let to = tempfile::tempdir().unwrap();
        receive(&mut wire.as_slice(), to.path(), 0).unwrap();
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 5000);
    }

    #[test]
    fn oversized_and_truncated_images_are_errors() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(from.path().join("a.img"), vec![7; 5000]).unwrap();
        let mut wire = Vec::new();
        send(&mut wire, from.path()).unwrap();
        assert!(receive(&mut wire.as_slice(), to.path(), 4999).unwrap_err().to_string().contains("exceed"));
        wire.truncate(3000);
        assert!(receive(&mut wire.as_slice(), to.path(), 5000).unwrap_err().to_string().contains("was interrupted"));
    }
}
