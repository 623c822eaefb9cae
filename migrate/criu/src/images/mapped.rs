//! The programs and libraries that the processes of some images have mapped, and other files in their place.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::file::{Builder, Image, Kind};
use super::messages::{File, Mm, RegFile};
use super::{ImageError, processes_in};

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
    let (mut image, mut found) = (Image::open(&dir.join("files.img"), Kind::Files)?, Vec::new());
    while let Some(file) = image.record::<File>()? {
        found.extend(file.reg.filter(is_program).filter(is_read_only));
    }
    Ok(found)
}

/// Has CRIU open other files for those with these IDs: by path and mode.
///
/// # Errors
/// `files.img` cannot be read or written.
pub fn replace(dir: &Path, others: &BTreeMap<u32, (PathBuf, u32)>) -> Result<(), ImageError> {
    use prost::Message;
    /// Our CRIU refuses a private file whose owner is not the one in this field.
    const OWNER: u32 = 1000;
    let path = dir.join("files.img");
    let (mut image, mut builder) = (Image::open(&path, Kind::Files)?, Builder::new(Kind::Files));
    while let Some(record) = image.raw_record()? {
        let changed = File::decode(record).ok().and_then(|file| {
            let (reg, (path, mode)) = (file.reg?, others.get(&file.id)?);
            let mut reg = RegFile { name: path.as_os_str().as_bytes().to_vec(), mode: Some(*mode), ..reg }.encode_to_vec();
            path.metadata().iter().for_each(|found| prost::encoding::uint32::encode(OWNER, &found.uid(), &mut reg));
            // Of two values of a field the last one counts.
            super::cores::change(record, super::external::REG, |old| Some([old, &reg].concat()))
        });
        builder.add_raw(changed.as_deref().unwrap_or(record));
    }
    builder.write(&path)
}
