//! An image in memory: decoded once, and written once if it has changed.
//!
//! The [`messages`](super::messages) have all fields of our CRIU, and keep a value that an enumeration lacks. So a record that is written back
//! means the same to CRIU. One that CRIU has encoded even gets the same bytes.

use std::ops::Deref;
use std::path::{Path, PathBuf};

use prost::Message;

use super::ImageError;
use super::file::{self, Image, Kind};
use super::messages::{FdTypes, File, Pstree, RegFile};

/// The records of an image that has only messages of one type.
#[derive(Debug)]
pub struct Records<M> {
    path: PathBuf,
    kind: Kind,
    now: Vec<M>,
    /// As they were read; `None` until [`Self::edit`] is called.
    before: Option<Vec<M>>,
}

impl<M: Message + Default + Clone + PartialEq> Records<M> {
    /// Reads the image at `path`.
    ///
    /// # Errors
    /// It cannot be read, or is malformed.
    pub fn read(path: PathBuf, kind: Kind) -> Result<Self, ImageError> {
        Ok(Self { now: Image::open(&path, kind)?.all()?, path, kind, before: None })
    }

    /// Reads an image that must have exactly one record.
    pub(super) fn read_only_one(path: PathBuf, kind: Kind) -> Result<Self, ImageError> {
        Ok(Self { now: vec![Image::open(&path, kind)?.only()?], path, kind, before: None })
    }

    /// Reads an image that may be missing: CRIU writes no empty one.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_optional(path: PathBuf, kind: Kind) -> Result<Self, ImageError> {
        if path.exists() { Self::read(path, kind) } else { Ok(Self { path, kind, now: Vec::new(), before: None }) }
    }

    /// The records, for changes that [`Self::save`] writes.
    pub fn edit(&mut self) -> &mut Vec<M> {
        self.before.get_or_insert_with(|| self.now.clone());
        &mut self.now
    }

    /// Replaces the image if its records have changed, also if it is a symbolic link.
    ///
    /// # Errors
    /// From the file system.
    pub fn save(self) -> Result<(), ImageError> {
        if self.before.is_some_and(|before| before != self.now) { file::write(&self.path, self.kind, &self.now) } else { Ok(()) }
    }

    /// Writes the image to the directory `dir`, changed or not.
    pub(super) fn save_in(self, dir: &Path) -> Result<(), ImageError> {
        file::write(&dir.join(self.path.file_name().unwrap_or_default()), self.kind, &self.now)
    }
}

impl Records<Pstree> {
    /// The processes of the images in `dir`. Parents come before their children.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn tree(dir: &Path) -> Result<Self, ImageError> {
        let mut tree = Self::read(dir.join("pstree.img"), Kind::Pstree)?;
        for process in &mut tree.now {
            // CRIU writes uninitialized memory as the thread ID of a zombie.
            if let [only] = &mut process.threads[..] {
                *only = process.pid;
            }
        }
        Ok(tree)
    }
}

impl Records<File> {
    /// The open and the mapped files of the images in `dir`.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn files(dir: &Path) -> Result<Self, ImageError> {
        Self::read(dir.join("files.img"), Kind::Files)
    }

    /// Those that CRIU opens by a name.
    pub fn regular(&self) -> impl Iterator<Item = &RegFile> {
        self.iter().filter_map(|file| file.reg.as_deref())
    }

    pub(super) fn edit_regular(&mut self) -> impl Iterator<Item = &mut RegFile> {
        self.edit().iter_mut().filter_map(|file| file.reg.as_deref_mut())
    }
}

impl<M> Deref for Records<M> {
    type Target = [M];

    fn deref(&self) -> &[M] {
        &self.now
    }
}

impl<M> IntoIterator for Records<M> {
    type Item = M;
    type IntoIter = std::vec::IntoIter<M>;

    fn into_iter(self) -> Self::IntoIter {
        self.now.into_iter()
    }
}

/// The record of `files.img` for a regular file.
pub(super) fn regular_entry(file: RegFile) -> File {
    File { r#type: FdTypes::Reg.into(), id: file.id, reg: Some(Box::new(file)), ..File::default() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::images::cores::Cores;
    use crate::images::file::Builder;
    use crate::images::messages::{Core, Fifo};

    #[test]
    fn real_cores_are_written_back_byte_for_byte() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("core-7.img");
        for image in [&include_bytes!("fpu/clean.img")[..], include_bytes!("fpu/wide.img")] {
            fs::write(&path, image).unwrap();
            Records::<Core>::read(path.clone(), Kind::Core).unwrap().save_in(dir.path()).unwrap();
            assert_eq!(fs::read(&path).unwrap(), image);
        }
    }

    #[test]
    fn the_thread_of_a_zombie_has_its_pid() {
        let dir = tempfile::tempdir().unwrap();
        let process = |pid, threads| Pstree { pid, pgid: 7, sid: 5, threads, ..Pstree::default() };
        file::write(&dir.path().join("pstree.img"), Kind::Pstree, &[process(7, vec![7, 8]), process(9, vec![0x6e75_1230])]).unwrap();
        assert_eq!(crate::images::numbers_in(dir.path()).unwrap(), [5, 7, 8, 9].into());
    }

    #[test]
    fn empty_records_cannot_fill_the_memory() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name, kind, records: usize| {
            let mut image = Builder::new(kind);
            image.add_data(&vec![0; 4 * records]);
            image.write(&dir.path().join(name)).unwrap();
        };
        for (records, error) in [(0, "no record"), (2, "more than one record")] {
            write("core-7.img", Kind::Core, records);
            assert!(Cores::read(dir.path()).unwrap_err().to_string().contains(error));
        }
        write("files.img", Kind::Files, file::MAX_IMAGE_BYTES as usize / size_of::<File>() + 1);
        assert!(Records::files(dir.path()).err().unwrap().to_string().contains("more than"));
    }

    /// Stored images have changes as fields that are appended to a record.
    #[test]
    fn appended_fields_count_and_an_unchanged_image_is_not_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("files.img");
        let fifo = |pipe_id, regf_id| File { id: 3, fifo: Some(Box::new(Fifo { id: 3, pipe_id, regf_id })), ..File::default() };
        let record = [fifo(1, Some(2)).encode_to_vec(), fifo(9, None).encode_to_vec()].concat();
        let mut image = Builder::new(Kind::Files);
        image.add_data(&[&(record.len() as u32).to_le_bytes()[..], &record].concat());
        let stored = image.finish();
        fs::write(&path, &stored).unwrap();
        let mut files = Records::files(dir.path()).unwrap();
        assert_eq!(files.edit()[..], [fifo(9, Some(2))]);
        files.save().unwrap();
        assert_eq!(fs::read(&path).unwrap(), stored);
    }

    #[test]
    fn a_change_keeps_unknown_enum_values_absent_fields_and_names_that_are_not_utf_8() {
        let dir = tempfile::tempdir().unwrap();
        let entry = |pos| File { r#type: 777, ..regular_entry(RegFile { pos, name: b"/\xff".into(), ..RegFile::default() }) };
        file::write(&dir.path().join("files.img"), Kind::Files, &[entry(1)]).unwrap();
        let mut files = Records::files(dir.path()).unwrap();
        files.edit_regular().for_each(|file| file.pos = 2);
        files.save().unwrap();
        assert_eq!(Records::files(dir.path()).unwrap()[..], [entry(2)]);
    }
}
