//! The programs and libraries that the processes of some images have mapped, and other files in their place.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::file::{Image, Kind};
use super::messages::{Mm, RegFile};
use super::{ImageError, Records, processes_in};

/// `VMA_FILE_PRIVATE` and `VMA_FILE_SHARED` of CRIU's image.h.
const OF_FILE: u32 = 1 << 6 | 1 << 7;

/// The files in the images of `dir` that an upgrade may replace: those with code, and mapped data of the system such as the locale archive.
///
/// # Errors
/// An image cannot be read.
pub fn programs(dir: &Path) -> Result<Vec<RegFile>, ImageError> {
    let (mut mapped, mut code) = (BTreeSet::new(), BTreeSet::new());
    for pid in processes_in(dir).map_err(|source| ImageError::Io { path: dir.to_owned(), source })? {
        let mm: Mm = Image::open(&dir.join(format!("mm-{pid}.img")), Kind::Mm)?.only()?;
        code.insert(u64::from(mm.exe_file_id));
        for vma in mm.vmas.iter().filter(|vma| vma.status & OF_FILE != 0) {
            mapped.insert(vma.shmid);
            code.extend((vma.prot & libc::PROT_EXEC as u32 != 0).then_some(vma.shmid));
        }
    }
    let is_program = |file: &RegFile| code.contains(&file.id.into()) || mapped.contains(&file.id.into()) && file.name.starts_with(b"/usr/");
    let is_read_only = |file: &RegFile| file.flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32;
    Ok(Records::files(dir)?.regular().filter(|file| is_program(file) && is_read_only(file)).cloned().collect())
}

/// Has CRIU open other files for those with these IDs: by path and mode.
///
/// # Errors
/// `files.img` cannot be read or written.
pub fn replace(dir: &Path, others: &BTreeMap<u32, (PathBuf, u32)>) -> Result<(), ImageError> {
    let mut files = Records::files(dir)?;
    for file in files.edit_regular() {
        let Some((path, mode)) = others.get(&file.id) else { continue };
        (file.name, file.mode) = (path.as_os_str().as_bytes().to_vec(), Some(*mode));
        // Our CRIU refuses a private file that has another owner.
        if let Ok(found) = path.metadata() {
            file.mosix_uid = Some(found.uid());
        }
    }
    files.save()
}
