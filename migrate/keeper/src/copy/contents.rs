//! Reads regular files without their holes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

use mosix_api::stored::manifest::Contents;

const BLOCK: u64 = 4096;
const CHUNK: u64 = 64 * BLOCK;
static ZEROS: [u8; BLOCK as usize] = [0; BLOCK as usize];

/// The file may have been replaced by a link or a FIFO since it was listed.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path)
}

/// The ranges that have data, extended to whole blocks.
pub(crate) fn extents(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut extents = Vec::new();
    let mut end = 0;
    while end < size {
        let data = match seek(file, SeekFrom::Data(end)) {
            Ok(start) if start < size => start..seek(file, SeekFrom::Hole(start)).unwrap_or(size).max(start + 1),
            Ok(_) | Err(Errno::NXIO) => break,
            Err(Errno::INVAL | Errno::NOTSUP) => end..size,
            Err(errno) => return Err(errno.into()),
        };
        end = data.end.next_multiple_of(BLOCK).min(size);
        extents.push(data.start / BLOCK * BLOCK..end);
    }
    Ok(extents)
}

/// Splits extents into offsets and lengths of a buffer's size.
pub(crate) fn chunks(extents: &[Range<u64>]) -> impl Iterator<Item = (u64, usize)> {
    extents.iter().flat_map(|extent| extent.clone().step_by(CHUNK as usize).map(|offset| (offset, CHUNK.min(extent.end - offset) as usize)))
}

/// Passes the data to `sink`, and returns its checksum. That skips blocks of zeros, because file systems differ in what is a hole.
pub(crate) fn read(file: &File, extents: &[Range<u64>], mut sink: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<u128> {
    let mut checksum = 0_u128;
    let mut buffer = Vec::new();
    for (offset, length) in chunks(extents) {
        if buffer.len() != length {
            buffer = vec![0; length];
        }
        file.read_exact_at(&mut buffer, offset)?;
        for (block, number) in buffer.chunks(ZEROS.len()).zip(offset / BLOCK..) {
            if *block != ZEROS[..block.len()] {
                checksum = xxh3_128_with_seed([checksum, xxh3_128(block)].map(u128::to_le_bytes).as_flattened(), number);
            }
        }
        sink(&buffer)?;
    }
    Ok(checksum)
}

pub(crate) fn of(path: &Path) -> io::Result<Contents> {
    let file = open(path)?;
    let size = file.metadata()?.len();
    Ok(Contents::File { size, checksum: read(&file, &extents(&file, size)?, |_| Ok(()))? })
}
