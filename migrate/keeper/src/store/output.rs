//! The output of a job. Offsets count all records since its start, also those that have been discarded.
//!
//! The log begins with the offset of its first record (8 bytes). A record is its stream (1 byte), its length (4 bytes) and the data. Numbers are
//! little-endian. Only what `attach` has delivered is ever discarded.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use mosix_api::jobs::{Bytes, Stream};

use super::Folder;

pub(super) const LOG: &str = "output";
/// The offset up to which `attach` has delivered the log.
pub(super) const DELIVERED: &str = "delivered";
/// Most data of a record.
pub(crate) const RECORD_BYTES: usize = 64 << 10;
/// Most bytes of one read.
const READ_BYTES: u64 = 1 << 20;
const HEADER_BYTES: u64 = 8;
/// By their numbers in the log.
const STREAMS: [Stream; 4] = [Stream::Stdin, Stream::Stdout, Stream::Stderr, Stream::Terminal];

/// An open log. It has one writer at a time.
#[derive(Debug)]
pub struct Log {
    folder: Folder,
    file: File,
    /// Offset of the first record.
    pub start: u64,
    /// Offset behind the last one.
    pub end: u64,
}

impl Log {
    /// A missing file is an empty log.
    pub fn open(folder: &Folder) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(folder.0.join(LOG))?;
        let start = number_in(&file)?;
        Ok(Self { folder: folder.clone(), end: start + file.metadata()?.len().saturating_sub(HEADER_BYTES), file, start })
    }

    fn position(&self, offset: u64) -> u64 {
        HEADER_BYTES + offset - self.start
    }

    /// After an error, such as a full disk, it must be repeated with the same data.
    pub(crate) fn append(&mut self, stream: Stream, bytes: &[u8]) -> io::Result<()> {
        let record = [&[stream as u8][..], &(bytes.len() as u32).to_le_bytes(), bytes].concat();
        self.file.write_all_at(&record, self.position(self.end))?;
        self.end += record.len() as u64;
        Ok(())
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Whether it is shorter than `limit`, after discarding what has been delivered, if that is at least half of it.
    pub(crate) fn make_room(&mut self, limit: u64) -> io::Result<bool> {
        if self.end - self.start < limit {
            return Ok(true);
        }
        let start = delivered(&self.folder).min(self.end);
        if start <= self.start.midpoint(self.end) {
            return Ok(false);
        }
        let path = self.folder.0.join(LOG);
        let mut new = File::create(path.with_extension("new"))?;
        new.write_all(&start.to_le_bytes())?;
        self.file.seek(SeekFrom::Start(self.position(start)))?;
        io::copy(&mut (&self.file).take(self.end - start), &mut new)?;
        new.sync_all().and_then(|()| fs::rename(path.with_extension("new"), path))?;
        *self = Self::open(&self.folder)?;
        Ok(true)
    }

    /// The whole records from this offset on, and the offset behind them.
    pub fn read(&self, from: u64) -> io::Result<(Vec<(Stream, Bytes)>, u64)> {
        let from = from.clamp(self.start, self.end);
        let (mut bytes, mut parts) = (vec![0; (self.end - from).min(READ_BYTES) as usize], Vec::new());
        self.file.read_exact_at(&mut bytes, self.position(from))?;
        let mut rest = &bytes[..];
        while let Some(([stream, length @ ..], behind)) = rest.split_first_chunk::<5>()
            && let Some((data, behind)) = behind.split_at_checked(u32::from_le_bytes(*length) as usize)
        {
            parts.push((*STREAMS.get(usize::from(*stream)).ok_or(io::ErrorKind::InvalidData)?, Bytes(data.to_vec())));
            rest = behind;
        }
        Ok((parts, from + (bytes.len() - rest.len()) as u64))
    }
}

/// 0 for an empty file.
fn number_in(file: &File) -> io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_at(&mut bytes, 0).map(|_| u64::from_le_bytes(bytes))
}

/// The offset up to which `attach` has delivered the log.
pub fn delivered(folder: &Folder) -> u64 {
    File::open(folder.0.join(DELIVERED)).and_then(|file| number_in(&file)).unwrap_or(0)
}

/// Raises [`delivered`].
pub fn set_delivered(folder: &Folder, offset: u64) -> io::Result<()> {
    if offset <= delivered(folder) {
        return Ok(());
    }
    File::options().write(true).create(true).truncate(false).open(folder.0.join(DELIVERED))?.write_all_at(&offset.to_le_bytes(), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_discards_only_what_was_delivered() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder(dir.path().into());
        let mut log = Log::open(&folder).unwrap();
        STREAMS.iter().for_each(|stream| log.append(*stream, b"12345").unwrap());
        assert_eq!(log.read(0).unwrap(), (STREAMS.map(|stream| (stream, Bytes(b"12345".into()))).into(), 40));
        assert_eq!([41, 40].map(|limit| log.make_room(limit).unwrap()), [true, false]);
        set_delivered(&folder, 30).unwrap();
        assert!(log.make_room(40).unwrap());
        log.append(Stream::Stderr, b"6").unwrap();
        log.file.write_all_at(&[1, 9, 0, 0, 0, b'7'], log.position(log.end)).unwrap();
        let expected = vec![(Stream::Terminal, Bytes(b"12345".into())), (Stream::Stderr, Bytes(b"6".into()))];
        assert_eq!(Log::open(&folder).unwrap().read(0).unwrap(), (expected, 46), "an incomplete record is not read");
    }
}
