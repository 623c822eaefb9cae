//! Files that may have grown since a dump. CRIU compares the sizes of open files when it opens them again, unless they are only appended to; but whoever runs on
//! writes on.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::messages::RegFile;
use super::{ImageError, Records};

/// Those in the images of `dir`, without programs and what was only read.
///
/// # Errors
/// `files.img` cannot be read.
pub fn written(dir: &Path) -> Result<Vec<RegFile>, ImageError> {
    Ok(Records::files(dir)?.regular().filter(|file| is_written(file)).cloned().collect())
}

fn is_written(file: &RegFile) -> bool {
    is_regular(file) && file.flags & nix::libc::O_ACCMODE as u32 != nix::libc::O_RDONLY as u32
}

fn is_regular(file: &RegFile) -> bool {
    file.mode.is_none_or(|mode| mode & nix::libc::S_IFMT == nix::libc::S_IFREG)
}

/// Data, not a program or library: of those another size means another version, and CRIU compares build IDs only of files with a size.
/// Libraries need no execute permission.
fn is_data(file: &RegFile) -> bool {
    is_written(file) || is_regular(file) && file.build_id.is_empty() && file.mode.is_some_and(|mode| mode & 0o111 == 0)
}

/// Where a file of the images is.
#[must_use]
pub fn path_of(file: &RegFile) -> PathBuf {
    Path::new("/").join(OsStr::from_bytes(&file.name))
}

/// Has CRIU open data files in the images of `dir` whatever their size, if they are now at least as large as at the dump: others write to them, such as a log, and go
/// on. A smaller one is an old or another one.
///
/// # Errors
/// `files.img` cannot be read or written, or is malformed.
pub fn accept_growth(dir: &Path) -> Result<(), ImageError> {
    let is_there = |file: &RegFile| std::fs::metadata(path_of(file)).is_ok_and(|now| file.size.is_some_and(|size| now.len() >= size));
    let mut files = Records::files(dir)?;
    files.edit_regular().filter(|file| is_data(file) && is_there(file)).for_each(|file| file.size = None);
    files.save()
}

/// Writes `files.img` of `dir` to the folder `to`, with these files as large as `size_of` says.
///
/// # Errors
/// It cannot be read or written, or is malformed.
pub fn with_sizes(dir: &Path, to: &Path, size_of: impl Fn(&RegFile) -> Option<u64>) -> Result<(), ImageError> {
    let mut files = Records::files(dir)?;
    files.edit_regular().filter(|file| is_written(file)).for_each(|file| file.size = size_of(file).or(file.size));
    files.save_in(to)
}

/// Writes `files.img` of `dir` to the folder `to`, so that CRIU opens the files that are written whatever their size.
///
/// # Errors
/// It cannot be read or written, or is malformed.
pub fn without_sizes(dir: &Path, to: &Path) -> Result<(), ImageError> {
    let mut files = Records::files(dir)?;
    files.edit_regular().filter(|file| is_written(file)).for_each(|file| file.size = None);
    files.save_in(to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::file::{self, Kind};
    use crate::images::records::regular_entry;

    fn regular(id: u32, name: impl Into<Vec<u8>>, flags: u32, mode: u32) -> RegFile {
        RegFile { id, flags, pos: 4, name: name.into(), size: Some(100), mode: Some(mode), ..RegFile::default() }
    }

    #[test]
    fn only_files_that_are_written_may_have_grown() {
        let (dir, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let files = [(1, "usr/bin/x", 0), (2, "home/log", 0o2001), (3, "home/data", 2)];
        let files = files.map(|(id, name, flags)| regular_entry(regular(id, name, flags, 0o100644)));
        file::write(&dir.path().join("files.img"), Kind::Files, &files).unwrap();
        let names: Vec<Vec<u8>> = written(dir.path()).unwrap().into_iter().map(|file| file.name).collect();
        assert_eq!(names, [&b"home/log"[..], b"home/data"]);
        with_sizes(dir.path(), to.path(), |file| (file.id == 2).then_some(300)).unwrap();
        assert_eq!(
            Records::files(to.path()).unwrap().regular().map(|file| (file.size, file.mode, file.pos)).collect::<Vec<_>>(),
            [100, 300, 100].map(|size| (Some(size), Some(0o100644), 4))
        );
    }

    #[test]
    fn data_may_grow_and_programs_may_not() {
        let dir = tempfile::tempdir().unwrap();
        let make = |name: &str, bytes: usize| {
            let path = dir.path().join(name);
            std::fs::write(&path, vec![0; bytes]).unwrap();
            path.strip_prefix("/").unwrap().as_os_str().as_bytes().to_vec()
        };
        let files = [
            regular(1, make("log", 300), 0o2002, 0o100644),
            regular(2, make("read", 100), 0, 0o100644),
            regular(3, make("cut", 99), 2, 0o100644),
            regular(4, make("program", 300), 0, 0o100755),
            regular(5, "file[1d:2a]", 2, 0o100644),
            RegFile { build_id: vec![1, 2], ..regular(6, make("library", 100), 0, 0o100644) },
        ];
        file::write(&dir.path().join("files.img"), Kind::Files, &files.map(regular_entry)).unwrap();
        accept_growth(dir.path()).unwrap();
        let sizes: Vec<_> = Records::files(dir.path()).unwrap().regular().map(|file| file.size).collect();
        assert_eq!(sizes, [None, None, Some(100), Some(100), Some(100), Some(100)]);
    }
}
