//! Reads the blocks of arrays, on a thread of its own: that can take long, and the shim serves other guests meanwhile.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{Sender, channel};

use mosix_files::memory::{BLOCK_BYTES, MAX_DIGESTS, digest_of};

use super::Result;

type Job = Box<dyn FnOnce() + Send>;

/// Runs jobs in order. The guest's limit of open requests bounds their number. The thread starts with the first one.
#[derive(Debug, Default)]
pub(super) struct Reader(Option<Sender<Job>>);

impl Reader {
    /// Without a thread the job is dropped, and the guest gets an error.
    pub(super) fn run(&mut self, job: impl FnOnce() + Send + 'static) {
        let start = || {
            let (queue, queued) = channel::<Job>();
            drop(std::thread::Builder::new().name("arrays".into()).spawn(move || queued.into_iter().for_each(|job| job())));
            queue
        };
        drop(self.0.get_or_insert_with(start).send(Box::new(job)));
    }
}

fn read_into<'a>(buffer: &'a mut [u8], file: &File, block: u32) -> Result<&'a [u8]> {
    let length = file.read_at(buffer, u64::from(block) * BLOCK_BYTES).map_err(|error| error.raw_os_error().unwrap_or(libc::EIO))?;
    Ok(&buffer[..length])
}

pub(super) fn read(file: &File, block: u32) -> Result<Vec<u8>> {
    read_into(&mut vec![0; BLOCK_BYTES as usize], file, block).map(<[u8]>::to_vec)
}

pub(super) fn digests(file: &File, blocks: Range<u32>) -> Result<Vec<u8>> {
    if blocks.len() > MAX_DIGESTS as usize {
        return Err(libc::EINVAL);
    }
    let mut buffer = vec![0; BLOCK_BYTES as usize];
    let all: Result<Vec<_>> = blocks.map(|block| Ok(digest_of(read_into(&mut buffer, file, block)?).to_le_bytes())).collect();
    all.map(Vec::into_flattened)
}
