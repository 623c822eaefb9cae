//! Copies blocks of arrays into their stand-ins, from the node's store or from home.
//!
//! A page of a stand-in faults until the supervisor maps it, and the supervisor waits for [`Loader::load`]. So the guest cannot read a staged block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use mosix_protocol::shared_memory::StandIn;

use super::snapshot::{self, Block, Blocks, Copies};
use super::{Arrays, ask_all, digests};
use crate::holder::shared::Shared;
use crate::lock;
use crate::memory::{BLOCK_BYTES, MemoryCall, digest_of};
use crate::node_cache::{ArrayFile, Store};
use crate::trees::nameless::Nameless;

/// Blocks that are requested from home at a time.
const BATCH: usize = 16;

/// Serves [`MemoryCall::Load`].
pub(crate) struct Loader {
    shared: Arc<Shared>,
    store: Option<Arc<Store>>,
    open: BTreeMap<u16, Array>,
    is_comparing: bool,
}

struct Array {
    stand_in: Arc<File>,
    bytes: u64,
    stored: Option<ArrayFile>,
}

fn errno(error: io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

/// Each guest has its own snapshot, and several may grow at once.
fn has_room(bytes: u64) -> bool {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    mosix_sys::procfs::number::<u64>(&meminfo, "MemAvailable").is_none_or(|kib| kib << 10 > 4 * bytes)
}

impl Loader {
    pub(crate) fn new(shared: Arc<Shared>, store: Option<Arc<Store>>) -> Self {
        Self { shared, store, open: BTreeMap::new(), is_comparing: false }
    }

    /// Returns the number of readable blocks from `block` on.
    pub(crate) fn load(&mut self, stand_in: &str, original: &Nameless, block: u32) -> Result<u32, i32> {
        let object = StandIn::at(stand_in).ok_or(libc::EINVAL)?.number;
        if self.readable(object, block) == 0 {
            let length = self.open(object, stand_in, original).map_err(errno)?.div_ceil(BLOCK_BYTES) as u32;
            if block >= length {
                return Err(libc::EFAULT);
            }
            snapshot::extend(self, (object, block), length)?;
        }
        Ok(self.readable(object, block))
    }

    /// The guest has unmapped an array.
    pub(crate) fn forget(&mut self, object: u16) {
        if self.open.remove(&object).is_some() {
            self.expire();
            lock(&self.arrays().state).stand_ins.remove(&object);
            self.store.iter().for_each(|store| store.remove_unused_arrays());
        }
    }

    fn arrays(&self) -> &Arrays {
        self.shared.home.arrays.get_or_init(Arrays::default)
    }

    fn readable(&self, object: u16, first: u32) -> u32 {
        let state = lock(&self.arrays().state);
        (first..).take_while(|block| state.snapshot.contains_key(&(object, *block))).count() as u32
    }

    /// Returns the size of the array.
    fn open(&mut self, object: u16, path: &str, original: &Nameless) -> io::Result<u64> {
        if let Some(array) = self.open.get(&object) {
            return Ok(array.bytes);
        }
        if !self.is_comparing {
            let home = self.shared.home.clone();
            std::thread::Builder::new().name("arrays".into()).spawn(move || home.arrays.wait().compare_periodically(&home))?;
            self.is_comparing = true;
        }
        let stand_in = Arc::new(File::options().write(true).open(path)?);
        let bytes = stand_in.metadata()?.len();
        let stored = self.store.as_ref().and_then(|store| store.array(original.identity(), bytes).ok());
        lock(&self.arrays().state).stand_ins.insert(object, stand_in.clone());
        self.open.insert(object, Array { stand_in, bytes, stored });
        Ok(bytes)
    }

    /// Stages blocks of `array` that had these digests at home.
    fn stage_batch(&self, array: &Array, batch: &[(Block, u128)], staged: &mut Blocks) -> Result<(), i32> {
        let offset = |(_, block): Block| u64::from(block) * BLOCK_BYTES;
        let length = |block| BLOCK_BYTES.min(array.bytes - offset(block)) as usize;
        let Some((first, last)) = batch.first().zip(batch.last()) else { return Ok(()) };
        // Another guest of this node may be fetching the same blocks.
        let _turn = array.stored.as_ref().map(|stored| stored.lock(offset(first.0)..offset(last.0) + BLOCK_BYTES));
        let (mut buffer, mut missing) = (vec![0; BLOCK_BYTES as usize], Vec::new());
        for &(block, digest) in batch {
            let bytes = &mut buffer[..length(block)];
            if array.stored.as_ref().is_some_and(|stored| stored.read(bytes, offset(block), digest)) {
                array.stand_in.write_all_at(bytes, offset(block)).map_err(errno)?;
                staged.insert(block, digest);
            } else {
                missing.push(block);
            }
        }
        let fetched = ask_all(&self.shared.home, missing.iter().map(|&(object, block)| MemoryCall::Read { object, block }))?;
        for (block, bytes) in missing.into_iter().zip(fetched) {
            // The array has been resized.
            if bytes.len() != length(block) {
                return Err(libc::EFAULT);
            }
            array.stand_in.write_all_at(&bytes, offset(block)).map_err(errno)?;
            array.stored.iter().for_each(|stored| stored.write(&bytes, offset(block)));
            staged.insert(block, digest_of(&bytes));
        }
        Ok(())
    }
}

impl Copies for Loader {
    fn snapshot(&self) -> (Blocks, u64) {
        let state = lock(&self.arrays().state);
        (state.snapshot.clone(), state.epoch)
    }

    fn expire(&mut self) {
        self.arrays().expire();
    }

    fn stage(&mut self, blocks: &[Block]) -> Result<Blocks, i32> {
        if blocks.len() > BATCH && !has_room(blocks.len() as u64 * BLOCK_BYTES) {
            return Err(libc::ENOMEM);
        }
        self.shared.flush_writes();
        let array = blocks.first().and_then(|(object, _)| self.open.get(object)).ok_or(libc::EBADF)?;
        let found = if array.stored.is_some() { digests(&self.shared.home, blocks.iter().copied())? } else { vec![0; blocks.len()] };
        let (wanted, mut staged): (Vec<_>, _) = (blocks.iter().copied().zip(found).collect(), Blocks::new());
        wanted.chunks(BATCH).try_for_each(|batch| self.stage_batch(array, batch, &mut staged))?;
        Ok(staged)
    }

    fn is_current(&mut self, blocks: &Blocks) -> Result<bool, i32> {
        self.shared.flush_writes();
        // The new blocks may tell the guest that a file has changed.
        let (tell, refreshed) = std::sync::mpsc::channel();
        self.shared.refresh_then(move || tell.send(()).unwrap_or(()));
        let found = digests(&self.shared.home, blocks.keys().copied())?;
        refreshed.recv().map_err(|_| libc::EIO)?;
        Ok(found.iter().eq(blocks.values()))
    }

    fn publish(&mut self, staged: Blocks, epoch: u64) -> bool {
        let mut state = lock(&self.arrays().state);
        if state.epoch == epoch {
            state.snapshot.extend(staged);
            self.arrays().has_blocks.notify_one();
        }
        state.epoch == epoch
    }

    fn discard(&mut self, staged: &[Block]) {
        lock(&self.arrays().state).punch(staged.iter().copied());
    }
}
