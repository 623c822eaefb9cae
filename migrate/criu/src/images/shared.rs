//! Gives the shared mappings of external files other files. Descriptors of the same files keep theirs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::file::{self, Image, Kind};
use super::messages::{Mm, RegFile};
use super::records::regular_entry;
use super::{ImageError, Records, processes_in, renamed};

/// `VMA_FILE_SHARED` of CRIU's image.h.
const FILE_SHARED: u32 = 1 << 7;

/// A mapping that [`redirect`] has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Redirected {
    /// Its process.
    pub pid: i32,
    /// Its addresses.
    pub addresses: Range<u64>,
    /// Its new file.
    pub path: PathBuf,
}

/// Makes the shared mappings of the external files with these keys (`file[MNT:INODE]`) map the files at these paths.
///
/// # Errors
/// An image cannot be read or written.
pub fn redirect(dir: &Path, paths: &BTreeMap<String, PathBuf>) -> Result<Vec<Redirected>, ImageError> {
    let copies = copy_entries(dir, paths)?;
    let mut all = Vec::new();
    for pid in processes_in(dir).map_err(|source| ImageError::Io { path: dir.to_owned(), source })? {
        let image = dir.join(format!("mm-{pid}.img"));
        let (mut mm, before) = (Image::open(&image, Kind::Mm)?.only::<Mm>()?, all.len());
        for vma in mm.vmas.iter_mut().filter(|vma| vma.status & FILE_SHARED != 0) {
            let Some((id, path)) = copies.get(&vma.shmid) else { continue };
            vma.shmid = (*id).into();
            all.push(Redirected { pid, addresses: vma.start..vma.end, path: (*path).clone() });
        }
        if all.len() > before {
            file::write(&image, Kind::Mm, &[mm])?;
        }
    }
    Ok(all)
}

/// Adds an entry with the new path for each of those files, because CRIU uses one for mappings and descriptors. Returns their IDs by the old ones.
fn copy_entries<'a>(dir: &Path, paths: &'a BTreeMap<String, PathBuf>) -> Result<BTreeMap<u64, (u32, &'a PathBuf)>, ImageError> {
    let (mut files, mut copies) = (Records::files(dir)?, BTreeMap::new());
    let last = files.iter().map(|file| file.id).max().unwrap_or(0);
    let wanted: Vec<_> = files.regular().filter_map(|file| Some((renamed::new_path(file, paths)?, file.clone()))).collect();
    for ((path, file), id) in wanted.into_iter().zip(last + 1..) {
        copies.insert(file.id.into(), (id, path));
        // CRIU must not compare the new file with the old one.
        let mut copy = RegFile { id, size: None, mode: None, mosix_uid: None, ..file };
        renamed::give_name(&mut copy, path);
        files.edit().push(regular_entry(copy));
    }
    files.save()?;
    Ok(copies)
}
