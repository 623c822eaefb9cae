//! Slabs in a file without a name. It bypasses the page cache, which would need the memory that is being freed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use antidote::{Mutex, MutexGuard};
use anyhow::{Result, ensure};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use super::place::{Call, Lanes};
use crate::PAGE;
use crate::wire::{MAX_PAGES, Reply, Request, SLAB_BYTES};

/// Space that is left to others.
const MIN_FREE_BYTES: u64 = 1 << 30;

pub(super) struct Disk {
    file: File,
    limit_bytes: u64,
    layout: Mutex<Layout>,
}

/// Offsets in the file.
#[derive(Default)]
struct Layout {
    slabs: BTreeMap<u64, u64>,
    holes: Vec<u64>,
}

impl Disk {
    pub(super) fn open(dir: &Path, limit_bytes: u64) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let file = File::options().read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE | libc::O_DIRECT).open(dir)?;
        ensure!(fstatfs(&file)?.filesystem_type() != TMPFS_MAGIC, "it is a tmpfs");
        Ok(Self { file, limit_bytes, layout: Mutex::default() })
    }

    /// Answers calls on one thread for each lane.
    pub(super) fn serve(self, lanes: Lanes) -> io::Result<()> {
        let disk = Arc::new(self);
        for mut calls in lanes {
            let disk = disk.clone();
            std::thread::Builder::new().name("disk".into()).spawn(move || {
                let mut buffer = vec![0_u8; (MAX_PAGES + 1) * PAGE];
                let aligned = buffer.as_ptr().addr().wrapping_neg() % PAGE;
                while let Some(Call { request, contents, reply }) = calls.blocking_recv() {
                    let answer = disk.answer(&request, &contents, &mut buffer[aligned..]);
                    let answer = answer.inspect_err(|error| tracing::warn!("cannot keep far pages on the disk: {error}"));
                    let _ = reply.send(answer.ok().flatten().unwrap_or((Reply::Refused, Vec::new())));
                }
            })?;
        }
        Ok(())
    }

    fn layout(&self) -> MutexGuard<'_, Layout> {
        self.layout.lock()
    }

    /// `None`: the request is refused.
    fn answer(&self, request: &Request, contents: &[u8], buffer: &mut [u8]) -> io::Result<Option<(Reply, Vec<u8>)>> {
        let contents = match request {
            Request::Status => return Ok(Some((Reply::Surplus(0), Vec::new()))),
            Request::Reserve { slab } => self.reserve(*slab)?.then(Vec::new),
            Request::Release { slab } => Some(self.release(*slab).map(|()| Vec::new())?),
            Request::Write { slab, pages } => {
                buffer[..contents.len()].copy_from_slice(contents);
                self.each_run(*slab, pages, buffer, |bytes, offset| self.file.write_all_at(bytes, offset))?.then(Vec::new)
            }
            Request::Read { slab, pages } => {
                let exists = self.each_run(*slab, pages, buffer, |bytes, offset| self.file.read_exact_at(bytes, offset))?;
                exists.then(|| buffer[..pages.len() * PAGE].to_vec())
            }
        };
        Ok(contents.map(|contents| (Reply::Done, contents)))
    }

    fn reserve(&self, slab: u64) -> io::Result<bool> {
        let (mut layout, space) = (self.layout(), fstatvfs(&self.file)?);
        let used_bytes = layout.slabs.len() as u64 * SLAB_BYTES;
        // The release of an earlier copy of this slab may still be queued.
        if layout.slabs.contains_key(&slab)
            || used_bytes + SLAB_BYTES > self.limit_bytes
            || space.f_bavail * space.f_frsize < MIN_FREE_BYTES
        {
            return Ok(false);
        }
        let offset = layout.holes.last().copied().unwrap_or(used_bytes);
        fallocate(&self.file, FallocateFlags::empty(), offset, SLAB_BYTES)?;
        layout.holes.pop();
        layout.slabs.insert(slab, offset);
        Ok(true)
    }

    fn release(&self, slab: u64) -> io::Result<()> {
        let mut layout = self.layout();
        let Some(offset) = layout.slabs.remove(&slab) else { return Ok(()) };
        layout.holes.push(offset);
        Ok(fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, SLAB_BYTES)?)
    }

    /// Calls `transfer` for each run of adjacent pages. Returns false if the slab is not here.
    fn each_run(
        &self,
        slab: u64,
        pages: &[u16],
        buffer: &mut [u8],
        transfer: impl Fn(&mut [u8], u64) -> io::Result<()>,
    ) -> io::Result<bool> {
        let Some(offset) = self.layout().slabs.get(&slab).copied() else { return Ok(false) };
        let mut done = 0;
        for run in pages.chunk_by(|one, next| one + 1 == *next) {
            transfer(&mut buffer[done..][..run.len() * PAGE], offset + u64::from(run[0]) * PAGE as u64)?;
            done += run.len() * PAGE;
        }
        Ok(true)
    }
}
