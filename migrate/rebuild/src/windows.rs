//! Memory in the stubs that receives pages while the guest still runs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use antidote::{Mutex, MutexGuard};
use mosix_criu::Region;
use mosix_stub::Watcher;
use mosix_sys::tracee::Injector;

use crate::build::RESERVED;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The windows of one move. All methods but [`Self::regions`] block.
pub struct Windows {
    watcher: Arc<Watcher>,
    regions: Mutex<Vec<Region>>,
}

impl Windows {
    /// For stubs of this watcher.
    pub fn new(watcher: Arc<Watcher>) -> Self {
        Self { watcher, regions: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Region>> {
        self.regions.lock()
    }

    /// Those that are mapped.
    pub fn regions(&self) -> Vec<Region> {
        self.lock().clone()
    }

    /// Returns false if the stub has no room at these addresses.
    pub fn map(&self, region: &Region) -> bool {
        let Region { pid, start, length_bytes, no_reserve, .. } = *region;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE | if no_reserve { libc::MAP_NORESERVE } else { 0 };
        let map = move |stub: &mut Injector| {
            let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
            stub.call(libc::SYS_mmap, &[start, length_bytes, protection, flags as u64, u64::MAX, 0]).ok()?.ok()?;
            // The stubs of new children are forked from this one.
            stub.call(libc::SYS_madvise, &[start, length_bytes, libc::MADV_DONTFORK as u64]).ok().map(drop)
        };
        let is_mapped = start >= RESERVED.end && self.in_stub(pid, map).is_some();
        self.lock().extend(is_mapped.then_some(*region));
        is_mapped
    }

    /// Frees the memory after a failed move. Nothing may write to it any more.
    pub fn unmap(&self) {
        let regions = std::mem::take(&mut *self.lock());
        for Region { pid, start, length_bytes, .. } in regions {
            self.in_stub(pid, move |stub| stub.call(libc::SYS_munmap, &[start, length_bytes]).ok().map(drop));
        }
    }

    fn in_stub(&self, pid: i32, work: impl FnOnce(&mut Injector) -> Option<()> + Send + 'static) -> Option<()> {
        let lent = self.watcher.lend(move |lender| {
            let mut stub = lender.take(pid, Instant::now() + TIMEOUT).ok()?;
            let result = work(&mut stub);
            lender.give_back(stub);
            result
        });
        lent.ok()?
    }
}
