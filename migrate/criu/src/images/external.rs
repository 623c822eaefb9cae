//! Files that the other side provides (`--external file[MNT:INODE]`), made so that CRIU opens them anew.
//!
//! For each description of such a file CRIU opens the provided one again, with the flags of the description, puts it at its position, and compares size and
//! mode. A file that stays at home may have grown meanwhile; the end of a pipe has no position; and what was opened with O_NOFOLLOW cannot be
//! opened through `/proc/self/fd` again. So these are taken out of `files.img`, in which nothing else changes. What is in a named pipe stays where that is: its
//! record is given a number under which CRIU finds no contents.

use std::collections::BTreeSet;
use std::path::Path;

use super::{ImageError, Records};

/// CRIU leaves the position alone.
const NO_POSITION: u64 = u64::MAX;
/// No pipe's number: a kernel would have to make as many inodes.
const NO_PIPE: u32 = u32::MAX;

/// Prepares the external files in the images of `dir`; `streams` are the names of those that are ends of pipes.
///
/// # Errors
/// `files.img` cannot be read or written, or is malformed.
pub fn prepare(dir: &Path, streams: &[String]) -> Result<(), ImageError> {
    let (mut files, mut provided) = (Records::files(dir)?, BTreeSet::new());
    for file in files.edit_regular().filter(|file| file.name.starts_with(b"file[")) {
        (file.size, file.mode) = (None, None);
        file.flags &= !libc::O_NOFOLLOW.cast_unsigned();
        if streams.iter().any(|stream| stream.as_bytes() == file.name) {
            file.pos = NO_POSITION;
        }
        provided.insert(file.id);
    }
    for fifo in files.edit().iter_mut().filter_map(|file| file.fifo.as_mut()) {
        if fifo.regf_id.is_some_and(|id| provided.contains(&id)) {
            fifo.pipe_id = NO_PIPE;
        }
    }
    files.save()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::file::{self, Kind};
    use crate::images::messages::{Fifo, File, RegFile};
    use crate::images::records::regular_entry;

    fn regular(id: u32, name: &str) -> RegFile {
        RegFile { id, flags: 0o400001, pos: 9, name: name.into(), size: Some(5), mode: Some(0o100644), ..RegFile::default() }
    }

    fn prepared(files: &[File], stream: &str) -> Records<File> {
        let dir = tempfile::tempdir().unwrap();
        file::write(&dir.path().join("files.img"), Kind::Files, files).unwrap();
        prepare(dir.path(), &[stream.into()]).unwrap();
        Records::files(dir.path()).unwrap()
    }

    #[test]
    fn only_external_files_are_changed() {
        let [own, external, stream] = ["tmp/x", "file[1d:2a]", "file[1d:2b]"].map(|name| regular(7, name));
        let files = prepared(&[&own, &external, &stream].map(|file| regular_entry(file.clone())), "file[1d:2b]");
        let unchecked = |file| RegFile { size: None, mode: None, flags: 1, ..file };
        assert_eq!(files[..], [own, unchecked(external), RegFile { pos: NO_POSITION, ..unchecked(stream) }].map(regular_entry));
    }

    #[test]
    fn what_is_in_a_named_pipe_stays_there() {
        let records = [("file[1d:2a]", 7), ("tmp/gone", 8)].map(|(name, id)| {
            let fifo = Fifo { id: id + 10, pipe_id: id + 20, regf_id: Some(id) };
            [regular_entry(regular(id, name)), File { id: fifo.id, fifo: Some(Box::new(fifo)), ..File::default() }]
        });
        let files = prepared(records.as_flattened(), "file[1d:2a]");
        assert_eq!(files.into_iter().filter_map(|file| Some(file.fifo?.pipe_id)).collect::<Vec<_>>(), [NO_PIPE, 28]);
    }
}
