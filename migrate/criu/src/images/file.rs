//! The frame of image files: magic numbers and length-prefixed records.

use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;

use super::ImageError;

/// Largest image that is read: page maps of very scattered processes are the largest, with 18 bytes for each run of pages.
pub const MAX_IMAGE_BYTES: u64 = 256 << 20;

/// Largest record: an mm image has all mappings of a process in one (24 bytes each).
pub const MAX_RECORD_BYTES: usize = 64 << 20;

/// In front of the image's own magic in all images but the inventory and raw ones.
const COMMON_MAGIC: u32 = 0x5456_4319;

/// Kinds of images, by their magic number (`criu/include/magic.h`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Kind {
    /// `inventory.img`
    Inventory = 0x5831_3116,
    /// `pstree.img`
    Pstree = 0x5027_3030,
    /// `pagemap-PID.img`, `pagemap-shmem-ID.img`
    Pagemap = 0x5608_4025,
    /// `core-TID.img`
    Core = 0x5505_3847,
    /// `mm-PID.img`
    Mm = 0x5749_2820,
    /// `files.img`
    Files = 0x5630_3138,
    /// `timens-ID.img`
    Timens = 0x4311_4433,
    /// `seccomp.img`
    Seccomp = 0x6441_3049,
    /// `tty-info.img`
    TtyInfo = 0x5945_3036,
    /// `fdinfo-ID.img`
    Fdinfo = 0x5621_3732,
    /// `ids-PID.img`
    Ids = 0x5443_2030,
    /// `remap-fpath.img`
    RemapPath = 0x5913_3954,
    /// `ghost-file-ID.img`
    GhostFile = 0x5258_3605,
    /// `fs-PID.img`
    Fs = 0x5140_3912,
    /// `sk-queues.img`
    SocketQueues = 0x5626_4026,
    /// `tcp-stream-INODE.img`
    TcpStream = 0x5146_5506,
    /// `fifo-data.img`
    FifoData = 0x5933_3054,
}

impl Kind {
    pub(crate) fn magics(self) -> impl Iterator<Item = u32> {
        (self != Self::Inventory).then_some(COMMON_MAGIC).into_iter().chain([self as u32])
    }
}

/// The records of an image, undecoded.
#[derive(Debug)]
pub struct Image {
    path: PathBuf,
    bytes: Vec<u8>,
    at: usize,
}

impl Image {
    /// Reads the image at `path`.
    ///
    /// # Errors
    /// It cannot be read, is larger than [`MAX_IMAGE_BYTES`], or is of another kind.
    pub fn open(path: &Path, kind: Kind) -> Result<Self, ImageError> {
        let io = |source| ImageError::Io { path: path.to_owned(), source };
        let length = fs::metadata(path).map_err(io)?.len();
        let malformed = |what: String| ImageError::Malformed { path: path.to_owned(), what };
        if length > MAX_IMAGE_BYTES {
            return Err(malformed(format!("{length} bytes are too many for an image")));
        }
        let mut image = Self { path: path.to_owned(), bytes: fs::read(path).map_err(io)?, at: 0 };
        for magic in kind.magics() {
            let found = image.word().ok_or_else(|| malformed("too short for an image".into()))?;
            if found != magic {
                return Err(malformed(format!("magic number {found:#x} instead of {magic:#x}: not a {kind:?} image")));
            }
        }
        Ok(image)
    }

    /// Decodes the next record, if there is one.
    ///
    /// # Errors
    /// It is cut off or is another message.
    pub fn record<M: Message + Default>(&mut self) -> Result<Option<M>, ImageError> {
        if self.at == self.bytes.len() {
            return Ok(None);
        }
        let at = self.at;
        let length = self.word().map(|length| length as usize).filter(|length| *length <= MAX_RECORD_BYTES);
        let Some(bytes) = length.and_then(|length| self.take(length)) else {
            return Err(self.malformed(format!("the record at byte {at} is truncated")));
        };
        M::decode(bytes).map(Some).map_err(|error| self.malformed(format!("the record at byte {at}: {error}")))
    }

    /// The data that follows a record.
    ///
    /// # Errors
    /// It is cut off.
    pub fn data(&mut self, bytes: u32) -> Result<Vec<u8>, ImageError> {
        let data = self.take(bytes as usize).map(<[u8]>::to_vec);
        data.ok_or_else(|| self.malformed(format!("the data at byte {} is truncated", self.at)))
    }

    /// All that is left, undecoded.
    pub(crate) fn rest(&self) -> &[u8] {
        self.bytes.get(self.at..).unwrap_or_default()
    }

    /// Decodes all remaining records.
    ///
    /// # Errors
    /// As [`Self::record`].
    pub fn all<M: Message + Default>(mut self) -> Result<Vec<M>, ImageError> {
        // A record of four bytes can take a thousand times as much memory.
        let most = MAX_IMAGE_BYTES as usize / size_of::<M>().max(1);
        let records: Vec<M> = std::iter::from_fn(|| self.record().transpose()).take(most).collect::<Result<_, _>>()?;
        if self.at == self.bytes.len() { Ok(records) } else { Err(self.malformed(format!("more than {most} records"))) }
    }

    /// Decodes the one record of an image that has just one.
    ///
    /// # Errors
    /// As [`Self::record`]; or there are none, or more.
    pub fn only<M: Message + Default>(mut self) -> Result<M, ImageError> {
        let message = self.record()?.ok_or_else(|| self.malformed("no record".into()))?;
        if self.at == self.bytes.len() { Ok(message) } else { Err(self.malformed("more than one record".into())) }
    }

    /// An error about this image.
    pub(crate) fn malformed(&self, what: String) -> ImageError {
        ImageError::Malformed { path: self.path.clone(), what }
    }

    fn word(&mut self) -> Option<u32> {
        self.take(4)?.first_chunk().map(|bytes| u32::from_le_bytes(*bytes))
    }

    fn take(&mut self, length: usize) -> Option<&[u8]> {
        let bytes = self.bytes.get(self.at..)?.get(..length)?;
        self.at += length;
        Some(bytes)
    }
}

/// Writes an image with these records, as [`Builder::write`] does.
///
/// # Errors
/// From the file system.
pub fn write<M: Message>(path: &Path, kind: Kind, records: &[M]) -> Result<(), ImageError> {
    let mut image = Builder::new(kind);
    records.iter().for_each(|record| image.add(record));
    image.write(path)
}

/// Builds an image.
#[derive(Debug)]
pub struct Builder {
    bytes: Vec<u8>,
}

impl Builder {
    /// An image of this kind, without records yet.
    pub fn new(kind: Kind) -> Self {
        Self { bytes: kind.magics().flat_map(u32::to_le_bytes).collect() }
    }

    /// Adds a record.
    pub fn add<M: Message>(&mut self, message: &M) {
        let record = message.encode_to_vec();
        // A message that was decoded, or made here, is far below 4 GiB.
        self.add_data(&u32::try_from(record.len()).unwrap_or(u32::MAX).to_le_bytes());
        self.add_data(&record);
    }

    /// Adds data that follows a record.
    pub fn add_data(&mut self, data: &[u8]) {
        self.bytes.extend_from_slice(data);
    }

    /// The file's content.
    pub fn finish(self) -> Vec<u8> {
        self.bytes
    }

    /// Writes it beside `path` and renames, so that nobody sees a part of it.
    ///
    /// # Errors
    /// From the file system.
    pub fn write(self, path: &Path) -> Result<(), ImageError> {
        let fresh = path.with_extension("img-new");
        fs::write(&fresh, self.bytes)
            .and_then(|()| fs::rename(&fresh, path))
            .map_err(|source| ImageError::Io { path: path.to_owned(), source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::messages::PagemapHead;

    #[test]
    fn cut_or_foreign_images_are_errors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pagemap-1.img");
        let mut builder = Builder::new(Kind::Pagemap);
        builder.add(&PagemapHead { pages_id: 3 });
        let whole = builder.finish();
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            let found = Image::open(&path, Kind::Pagemap).and_then(Image::only::<PagemapHead>);
            assert!(found.is_err(), "{length} of {} bytes", whole.len());
        }
        fs::write(&path, &whole).unwrap();
        assert_eq!(Image::open(&path, Kind::Pagemap).and_then(Image::only::<PagemapHead>).unwrap().pages_id, 3);
        assert!(Image::open(&path, Kind::Mm).unwrap_err().to_string().contains("not a Mm image"));
        let mut huge = whole.clone();
        huge[8..12].copy_from_slice(&u32::MAX.to_le_bytes());
        fs::write(&path, &huge).unwrap();
        assert!(Image::open(&path, Kind::Pagemap).and_then(Image::only::<PagemapHead>).is_err());
    }
}
