//! `core-TID.img`, of which there is one for each thread.

use std::path::{Path, PathBuf};

use super::file::{Image, Kind};
use super::messages::Core;
use super::{ImageError, Records, numbered};

/// The images of all threads in a directory.
#[derive(Debug)]
pub struct Cores {
    dir: PathBuf,
    threads: Vec<(i32, Records<Core>)>,
}

impl Cores {
    /// Reads those in `dir`.
    ///
    /// # Errors
    /// One cannot be read, or is malformed.
    pub fn read(dir: &Path) -> Result<Self, ImageError> {
        let read = |(thread, path): (u32, PathBuf)| Ok((thread.cast_signed(), Records::read_only_one(path, Kind::Core)?));
        Ok(Self { dir: dir.to_owned(), threads: numbered(dir, "core-")?.into_iter().map(read).collect::<Result<_, ImageError>>()? })
    }

    /// Writes those that have changed, as [`Records::save`] does.
    ///
    /// # Errors
    /// From the file system.
    pub fn save(self) -> Result<(), ImageError> {
        self.threads.into_iter().try_for_each(|(_, image)| image.save())
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Each with the ID of its thread.
    pub(super) fn iter(&self) -> impl Iterator<Item = (i32, &Core)> {
        self.threads.iter().flat_map(|(thread, image)| image.iter().map(|core| (*thread, core)))
    }

    pub(super) fn edit(&mut self) -> impl Iterator<Item = (i32, &mut Core)> {
        self.threads.iter_mut().flat_map(|(thread, image)| image.edit().iter_mut().map(|core| (*thread, core)))
    }
}

/// The image of one thread.
///
/// # Errors
/// It cannot be read, or is malformed.
pub fn of_thread(dir: &Path, thread: u32) -> Result<Core, ImageError> {
    Image::open(&dir.join(format!("core-{thread}.img")), Kind::Core)?.only()
}

/// Writes the image of a thread.
#[cfg(test)]
pub(super) fn write(dir: &Path, thread: u32, core: Core) {
    super::file::write(&dir.join(format!("core-{thread}.img")), Kind::Core, &[core]).unwrap();
}
