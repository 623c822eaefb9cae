//! Gives the shared mappings of external files other files. Descriptors of the same files keep theirs.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use prost::Message;

use super::external::{MODE, REG, SIZE, fields};
use super::file::{Builder, Image, Kind};
use super::messages::{File, Mm};
use super::{ImageError, cores, processes_in, renamed};

/// `VMA_FILE_SHARED` of CRIU's image.h.
const FILE_SHARED: u32 = 1 << 7;

/// The field of `reg_file_entry` that patch 0017 adds.
const OWNER: u32 = 1000;

/// The `id` of a `file_entry`.
#[derive(Clone, Copy, PartialEq, Message)]
struct EntryId {
    #[prost(uint32, required, tag = "2")]
    id: u32,
}

/// The `id` of a `reg_file_entry`.
#[derive(Clone, Copy, PartialEq, Message)]
struct FileId {
    #[prost(uint32, required, tag = "1")]
    id: u32,
}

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
            let mut builder = Builder::new(Kind::Mm);
            builder.add(&mm);
            builder.write(&image)?;
        }
    }
    Ok(all)
}

/// Adds an entry with the new path for each of those files, because CRIU uses one for mappings and descriptors. Returns their IDs by the old ones.
fn copy_entries<'a>(dir: &Path, paths: &'a BTreeMap<String, PathBuf>) -> Result<BTreeMap<u64, (u32, &'a PathBuf)>, ImageError> {
    let path = dir.join("files.img");
    let (mut image, mut builder) = (Image::open(&path, Kind::Files)?, Builder::new(Kind::Files));
    let (mut last, mut wanted) = (0, Vec::new());
    while let Some(record) = image.raw_record()? {
        builder.add_raw(record);
        last = last.max(EntryId::decode(record).map_or(0, |entry| entry.id));
        let file = File::decode(record).ok().and_then(|file| file.reg);
        let new = file.and_then(|file| Some((file.id, paths.get(std::str::from_utf8(&file.name).ok()?)?)));
        wanted.extend(new.map(|(id, path)| (id, path, record.to_vec())));
    }
    let mut copies = BTreeMap::new();
    for ((old, path, record), id) in wanted.into_iter().zip(last + 1..) {
        // Of two values of a field the last one counts.
        let copy = cores::change(&record, REG, |file| {
            Some([without_checks(&renamed::named(file, paths)?)?, FileId { id }.encode_to_vec()].concat())
        });
        let copy = copy.ok_or_else(|| image.malformed("a file entry is malformed".into()))?;
        builder.add_raw(&[copy, EntryId { id }.encode_to_vec()].concat());
        copies.insert(old.into(), (id, path));
    }
    builder.write(&path)?;
    Ok(copies)
}

/// CRIU must not compare the new file with the old one.
fn without_checks(file: &[u8]) -> Option<Vec<u8>> {
    Some(fields(file)?.iter().filter(|field| ![SIZE, MODE, OWNER].contains(&field.tag)).flat_map(|field| field.whole).copied().collect())
}
