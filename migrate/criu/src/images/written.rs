//! Files that may have grown since a dump. CRIU compares the sizes of open files when it opens them again, unless they are only appended to; but whoever runs on
//! writes on.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::ImageError;
use super::external::{REG, SIZE, fields};
use super::file::{Builder, Image, Kind};
use super::messages::{File, RegFile};

/// Those in the images of `dir`, without programs and what was only read.
///
/// # Errors
/// `files.img` cannot be read.
pub fn written(dir: &Path) -> Result<Vec<RegFile>, ImageError> {
    let mut image = Image::open(&dir.join("files.img"), Kind::Files)?;
    let mut found = Vec::new();
    while let Some(file) = image.record::<File>()? {
        found.extend(file.reg.filter(is_written));
    }
    Ok(found)
}

fn is_written(file: &RegFile) -> bool {
    is_regular(file) && file.flags & nix::libc::O_ACCMODE as u32 != nix::libc::O_RDONLY as u32
}

fn is_regular(file: &RegFile) -> bool {
    file.mode.is_none_or(|mode| mode & nix::libc::S_IFMT == nix::libc::S_IFREG)
}

/// `file_entry`, in part.
#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(message, optional, tag = "3")]
    reg: Option<Build>,
}

/// `reg_file_entry`, in part.
#[derive(Clone, PartialEq, Message)]
struct Build {
    #[prost(uint32, repeated, packed = "false", tag = "11")]
    id: Vec<u32>,
}

/// Data, not a program or library: of those another size means another version, and CRIU compares build IDs only of files with a size.
/// Libraries need no execute permission.
fn is_data(file: &RegFile, has_build_id: bool) -> bool {
    is_written(file) || is_regular(file) && !has_build_id && file.mode.is_some_and(|mode| mode & 0o111 == 0)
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
    let mut image = Image::open(&dir.join("files.img"), Kind::Files)?;
    let mut grown = BTreeSet::new();
    while let Some(record) = image.raw_record()? {
        let (Ok(file), Ok(entry)) = (File::decode(record), Entry::decode(record)) else {
            return Err(image.malformed("a file entry is malformed".into()));
        };
        let has_build_id = entry.reg.is_some_and(|build| !build.id.is_empty());
        let is_there = |file: &RegFile| std::fs::metadata(path_of(file)).is_ok_and(|now| file.size.is_some_and(|size| now.len() >= size));
        grown.extend(file.reg.filter(|file| is_data(file, has_build_id)).filter(is_there).map(|file| file.id));
    }
    if grown.is_empty() { Ok(()) } else { rewrite(dir, dir, |file| grown.contains(&file.id).then_some(None)) }
}

/// Writes `files.img` of `dir` to the folder `to`, with these files as large as `size_of` says.
///
/// # Errors
/// It cannot be read or written, or is malformed.
pub fn with_sizes(dir: &Path, to: &Path, size_of: impl Fn(&RegFile) -> Option<u64>) -> Result<(), ImageError> {
    rewrite(dir, to, |file| size_of(file).filter(|_| is_written(file)).map(Some))
}

/// Writes `files.img` of `dir` to the folder `to`, so that CRIU opens the files that are written whatever their size.
///
/// # Errors
/// It cannot be read or written, or is malformed.
pub fn without_sizes(dir: &Path, to: &Path) -> Result<(), ImageError> {
    rewrite(dir, to, |file| is_written(file).then_some(None))
}

/// `change` gives the new size of a file, `Some(None)` for any.
fn rewrite(dir: &Path, to: &Path, change: impl Fn(&RegFile) -> Option<Option<u64>>) -> Result<(), ImageError> {
    let mut image = Image::open(&dir.join("files.img"), Kind::Files)?;
    let mut known = Image::open(&dir.join("files.img"), Kind::Files)?;
    let mut builder = Builder::new(Kind::Files);
    while let Some(file) = known.record::<File>()? {
        let record = image.raw_record()?.unwrap_or_default();
        match file.reg.and_then(|reg| change(&reg)) {
            None => builder.add_raw(record),
            Some(size) => match resized(record, size) {
                Some(record) => builder.add_raw(&record),
                None => return Err(image.malformed("a file entry is malformed".into())),
            },
        }
    }
    builder.write(&to.join("files.img"))
}

fn resized(record: &[u8], size: Option<u64>) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(record.len() + 8);
    for field in fields(record)? {
        if field.tag != REG || field.kind != WireType::LengthDelimited {
            new.extend_from_slice(field.whole);
            continue;
        }
        let mut file: Vec<u8> =
            fields(field.payload)?.iter().filter(|field| field.tag != SIZE).flat_map(|field| field.whole).copied().collect();
        if let Some(bytes) = size {
            encode_key(SIZE, WireType::Varint, &mut file);
            encode_varint(bytes, &mut file);
        }
        encode_key(REG, WireType::LengthDelimited, &mut new);
        encode_varint(file.len() as u64, &mut new);
        new.extend_from_slice(&file);
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_are_written_may_have_grown() {
        let (dir, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mut builder = Builder::new(Kind::Files);
        for (id, name, flags) in [(1, "usr/bin/x", 0), (2, "home/log", 0o2001), (3, "home/data", 2)] {
            let reg = RegFile { id, flags, pos: 4, name: name.into(), size: Some(100), mode: Some(0o100644) };
            builder.add(&File { kind: 1, id, reg: Some(reg), pipe: None });
        }
        builder.write(&dir.path().join("files.img")).unwrap();
        let names: Vec<Vec<u8>> = written(dir.path()).unwrap().into_iter().map(|file| file.name).collect();
        assert_eq!(names, [&b"home/log"[..], b"home/data"]);
        with_sizes(dir.path(), to.path(), |file| (file.id == 2).then_some(300)).unwrap();
        let mut image = Image::open(&to.path().join("files.img"), Kind::Files).unwrap();
        let all = std::iter::from_fn(|| image.record::<File>().unwrap()).map(|file| file.reg.unwrap());
        assert_eq!(
            all.map(|file| (file.size, file.mode, file.pos)).collect::<Vec<_>>(),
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
        let mut builder = Builder::new(Kind::Files);
        for (id, name, flags, mode) in [
            (1, make("log", 300), 0o2002, 0o100644),
            (2, make("read", 100), 0, 0o100644),
            (3, make("cut", 99), 2, 0o100644),
            (4, make("program", 300), 0, 0o100755),
            (5, b"file[1d:2a]".to_vec(), 2, 0o100644),
        ] {
            let reg = RegFile { id, flags, pos: 4, name, size: Some(100), mode: Some(mode) };
            builder.add(&File { kind: 1, id, reg: Some(reg), pipe: None });
        }
        // Messages that follow each other are merged.
        let reg = RegFile { id: 6, flags: 0, pos: 0, name: make("library", 100), size: Some(100), mode: Some(0o100644) };
        let library = File { kind: 1, id: 6, reg: Some(reg), pipe: None };
        builder.add_raw(&[library.encode_to_vec(), Entry { reg: Some(Build { id: vec![1, 2] }) }.encode_to_vec()].concat());
        builder.write(&dir.path().join("files.img")).unwrap();
        accept_growth(dir.path()).unwrap();
        let mut image = Image::open(&dir.path().join("files.img"), Kind::Files).unwrap();
        let sizes: Vec<_> = std::iter::from_fn(|| image.record::<File>().unwrap()).map(|file| file.reg.unwrap().size).collect();
        assert_eq!(sizes, [None, None, Some(100), Some(100), Some(100), Some(100)]);
    }
}
