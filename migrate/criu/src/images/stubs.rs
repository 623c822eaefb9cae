//! Processes that stand for others, which are elsewhere: stubs. They go along as the small processes that they are, with nothing open.

use std::collections::BTreeSet;
use std::path::Path;

use super::ImageError;
use super::file::{Builder, Image, Kind};
use super::messages::{File, KobjIds, Mm, OpenFile, PstreeItem};

/// Regular files may also be programs, folders or mapped.
const REGULAR: i32 = 1;
/// The record of a Unix socket names its peer, so it cannot be taken out alone.
const UNIX_SOCKET: i32 = 5;

/// Prepares the images in the folder `dir` of those of the processes `stubs` that are there.
///
/// # Errors
/// An image cannot be read or written.
pub fn prepare(dir: &Path, stubs: &[i32]) -> Result<(), ImageError> {
    // One that has just ended has no image.
    let stubs: Vec<i32> = stubs.iter().copied().filter(|pid| dir.join(format!("mm-{pid}.img")).exists()).collect();
    if stubs.is_empty() {
        return Ok(());
    }
    lend_program(dir, &stubs)?;
    close_files(dir, &stubs)
}

/// CRIU does not find the program of a process again that was started from memory (a memfd), as stubs are. They get that of the first process of all: nothing is read
/// from there, since what is mapped is in the images.
fn lend_program(dir: &Path, stubs: &[i32]) -> Result<(), ImageError> {
    let path = |pid: i32| dir.join(format!("mm-{pid}.img"));
    let root: Option<PstreeItem> = Image::open(&dir.join("pstree.img"), Kind::Pstree)?.record()?;
    let Some(root) = root else { return Ok(()) };
    let program = Image::open(&path(root.pid.cast_signed()), Kind::Mm)?.only::<Mm>()?.exe_file_id;
    for pid in stubs {
        let mm = Image::open(&path(*pid), Kind::Mm)?.only::<Mm>()?;
        let mut image = Builder::new(Kind::Mm);
        image.add(&Mm { exe_file_id: program, ..mm });
        image.write(&path(*pid))?;
    }
    Ok(())
}

/// A stub may still have descriptors of its process, whose files exist only at home. CRIU needs an owner for each file in the images, so the files that only
/// stubs had are taken out, too.
fn close_files(dir: &Path, stubs: &[i32]) -> Result<(), ImageError> {
    let (mut files, mut kept) = (Image::open(&dir.join("files.img"), Kind::Files)?, BTreeSet::new());
    while let Some(file) = files.record::<File>()? {
        kept.extend((file.kind == UNIX_SOCKET).then_some(file.id));
    }
    let mut closed = BTreeSet::new();
    for pid in stubs {
        let KobjIds { files_id, .. } = Image::open(&dir.join(format!("ids-{pid}.img")), Kind::Ids)?.only()?;
        let path = dir.join(format!("fdinfo-{files_id}.img"));
        // CRIU writes no empty image.
        if !path.exists() {
            continue;
        }
        let (mut image, mut left) = (Image::open(&path, Kind::Fdinfo)?, Builder::new(Kind::Fdinfo));
        while let Some(record) = image.raw_record()? {
            let record = record.to_vec();
            let open = <OpenFile as prost::Message>::decode(record.as_slice()).map_err(|error| image.malformed(error.to_string()))?;
            if kept.contains(&open.id) {
                left.add_raw(&record);
            } else {
                closed.insert(open.id);
            }
        }
        left.write(&path)?;
    }
    if closed.is_empty() {
        return Ok(());
    }
    let entries = std::fs::read_dir(dir).map_err(|source| ImageError::Io { path: dir.to_owned(), source })?;
    for path in entries.flatten().map(|entry| entry.path()) {
        if path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("fdinfo-") && name.ends_with(".img")) {
            let open = open_files(&path)?;
            closed.retain(|id| !open.contains(id));
        }
    }
    let path = dir.join("files.img");
    let (mut image, mut left) = (Image::open(&path, Kind::Files)?, Builder::new(Kind::Files));
    while let Some(record) = image.raw_record()? {
        let record = record.to_vec();
        let file = <File as prost::Message>::decode(record.as_slice()).map_err(|error| image.malformed(error.to_string()))?;
        if file.kind == REGULAR || !closed.contains(&file.id) {
            left.add_raw(&record);
        }
    }
    left.write(&path)
}

/// By their numbers in `files.img`.
fn open_files(path: &Path) -> Result<Vec<u32>, ImageError> {
    let mut image = Image::open(path, Kind::Fdinfo)?;
    let mut files = Vec::new();
    while let Some(OpenFile { id, .. }) = image.record()? {
        files.push(id);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write<M: prost::Message>(path: &Path, kind: Kind, records: &[M]) {
        let mut image = Builder::new(kind);
        records.iter().for_each(|record| image.add(record));
        image.write(path).unwrap();
    }

    /// Processes 7 to 9 with descriptor tables 70 to 90.
    fn images(open: [&[u32]; 3], files: &[(i32, u32)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: String| dir.path().join(name);
        let root = PstreeItem { pid: 7, threads: vec![7], ..PstreeItem::default() };
        write(&path("pstree.img".into()), Kind::Pstree, &[root]);
        for (pid, open) in (7..10).zip(open) {
            write(&path(format!("mm-{pid}.img")), Kind::Mm, &[Mm { exe_file_id: pid * 10, ..Mm::default() }]);
            let ids = KobjIds { files_id: pid * 10, ..KobjIds::default() };
            write(&path(format!("ids-{pid}.img")), Kind::Ids, &[ids]);
            let open: Vec<OpenFile> = open.iter().map(|id| OpenFile { id: *id, fd: 3 }).collect();
            write(&path(format!("fdinfo-{}.img", pid * 10)), Kind::Fdinfo, &open);
        }
        let files: Vec<File> = files.iter().map(|(kind, id)| File { kind: *kind, id: *id, reg: None, pipe: None }).collect();
        write(&path("files.img".into()), Kind::Files, &files);
        dir
    }

    #[test]
    fn only_stubs_get_another_program() {
        let dir = images([&[], &[], &[]], &[]);
        prepare(dir.path(), &[8, 11]).unwrap();
        let program =
            |pid: i32| Image::open(&dir.path().join(format!("mm-{pid}.img")), Kind::Mm).unwrap().only::<Mm>().unwrap().exe_file_id;
        assert_eq!([7, 8, 9].map(program), [70, 70, 90]);
        prepare(&dir.path().join("missing"), &[]).unwrap();
    }

    #[test]
    fn what_only_stubs_have_open_is_taken_out_but_for_regular_files_and_unix_sockets() {
        const PIPE: i32 = 2;
        let files = [(PIPE, 1), (PIPE, 2), (PIPE, 3), (PIPE, 4), (REGULAR, 5), (PIPE, 6), (UNIX_SOCKET, 7)];
        let dir = images([&[1, 2], &[2, 3, 4], &[4, 5, 7]], &files);
        prepare(dir.path(), &[8, 9]).unwrap();
        let open = [70, 80, 90].map(|table| open_files(&dir.path().join(format!("fdinfo-{table}.img"))).unwrap());
        assert_eq!(open, [vec![1, 2], vec![], vec![7]]);
        let mut files = Image::open(&dir.path().join("files.img"), Kind::Files).unwrap();
        let left: Vec<u32> = std::iter::from_fn(|| files.record::<File>().unwrap()).map(|file| file.id).collect();
        assert_eq!(left, [1, 2, 5, 6, 7]);
    }
}
