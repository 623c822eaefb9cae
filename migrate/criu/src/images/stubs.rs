//! Processes that stand for others, which are elsewhere: stubs. They go along as the small processes that they are, with nothing open.

use std::collections::BTreeSet;
use std::path::Path;

use super::file::{self, Image, Kind};
use super::messages::{FdTypes, Fdinfo, Mm, TaskKobjIds};
use super::{ImageError, Records, numbered};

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
    let Some(root) = Records::tree(dir)?.into_iter().next() else { return Ok(()) };
    let program = Image::open(&path(root.pid.cast_signed()), Kind::Mm)?.only::<Mm>()?.exe_file_id;
    for pid in stubs {
        let mm = Image::open(&path(*pid), Kind::Mm)?.only::<Mm>()?;
        file::write(&path(*pid), Kind::Mm, &[Mm { exe_file_id: program, ..mm }])?;
    }
    Ok(())
}

/// A stub may still have descriptors of its process, whose files exist only at home. CRIU needs an owner for each file in the images, so the files that only
/// stubs had are taken out, too.
fn close_files(dir: &Path, stubs: &[i32]) -> Result<(), ImageError> {
    let mut files = Records::files(dir)?;
    // The record of a Unix socket names its peer, so it cannot be taken out alone.
    let kept: BTreeSet<u32> = files.iter().filter(|file| file.r#type() == FdTypes::Unixsk).map(|file| file.id).collect();
    let mut closed = BTreeSet::new();
    for pid in stubs {
        let TaskKobjIds { files_id, .. } = Image::open(&dir.join(format!("ids-{pid}.img")), Kind::Ids)?.only()?;
        let mut descriptors = Records::<Fdinfo>::read_optional(dir.join(format!("fdinfo-{files_id}.img")), Kind::Fdinfo)?;
        closed.extend(descriptors.edit().extract_if(.., |open| !kept.contains(&open.id)).map(|open| open.id));
        descriptors.save()?;
    }
    if closed.is_empty() {
        return Ok(());
    }
    for (_, path) in numbered(dir, "fdinfo-")? {
        let open = open_files(&path)?;
        closed.retain(|id| !open.contains(id));
    }
    // Regular files may also be programs, directories or mapped.
    files.edit().retain(|file| file.r#type() == FdTypes::Reg || !closed.contains(&file.id));
    files.save()
}

/// By their numbers in `files.img`.
fn open_files(path: &Path) -> Result<Vec<u32>, ImageError> {
    Ok(Image::open(path, Kind::Fdinfo)?.all::<Fdinfo>()?.iter().map(|open| open.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::messages::{File, Pstree};

    /// Processes 7 to 9 with descriptor tables 70 to 90.
    fn images(open: [&[u32]; 3], files: &[(FdTypes, u32)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: String| dir.path().join(name);
        let root = Pstree { pid: 7, threads: vec![7], ..Pstree::default() };
        file::write(&path("pstree.img".into()), Kind::Pstree, &[root]).unwrap();
        for (pid, open) in (7..10).zip(open) {
            file::write(&path(format!("mm-{pid}.img")), Kind::Mm, &[Mm { exe_file_id: pid * 10, ..Mm::default() }]).unwrap();
            let ids = TaskKobjIds { files_id: pid * 10, ..TaskKobjIds::default() };
            file::write(&path(format!("ids-{pid}.img")), Kind::Ids, &[ids]).unwrap();
            let open: Vec<Fdinfo> = open.iter().map(|id| Fdinfo { id: *id, fd: 3, ..Fdinfo::default() }).collect();
            file::write(&path(format!("fdinfo-{}.img", pid * 10)), Kind::Fdinfo, &open).unwrap();
        }
        let files: Vec<File> = files.iter().map(|(kind, id)| File { r#type: (*kind).into(), id: *id, ..File::default() }).collect();
        file::write(&path("files.img".into()), Kind::Files, &files).unwrap();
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
        use FdTypes::{Pipe, Reg, Unixsk};
        let files = [(Pipe, 1), (Pipe, 2), (Pipe, 3), (Pipe, 4), (Reg, 5), (Pipe, 6), (Unixsk, 7)];
        let dir = images([&[1, 2], &[2, 3, 4], &[4, 5, 7]], &files);
        prepare(dir.path(), &[8, 9]).unwrap();
        let open = [70, 80, 90].map(|table| open_files(&dir.path().join(format!("fdinfo-{table}.img"))).unwrap());
        assert_eq!(open, [vec![1, 2], vec![], vec![7]]);
        let left: Vec<u32> = Records::files(dir.path()).unwrap().iter().map(|file| file.id).collect();
        assert_eq!(left, [1, 2, 5, 6, 7]);
    }
}
