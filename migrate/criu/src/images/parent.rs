//! The parent folder of a skeleton: a constant page map that claims every address, and a store for what is behind it.
//!
//! A skeleton says of each page "in the parent". The parent's page map covers the whole address space, and its pages file is sparse with
//! offset = address: whoever supplies a page writes it there, in any order and as often as it changes.

use std::fs::File;
use std::path::{Path, PathBuf};

use nix::time::{ClockId, clock_gettime};

use super::ImageError;
use super::file::{Builder, Kind};
use super::messages::Inventory;
use super::pagemap::{ADDRESS_SPACE_BYTES, PRESENT, PageMap, Run};

/// Pages of one entry of the parent's page map.
const PART_PAGES: u64 = 1 << 31;

/// Whose memory a store is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// A process.
    Process(i32),
    /// Shared memory, by the number that CRIU knows it by; the offset in its store is that in the memory.
    Shared(u64),
}

impl Owner {
    /// Name of its page map.
    pub fn pagemap(self) -> String {
        match self {
            Self::Process(pid) => format!("pagemap-{pid}.img"),
            Self::Shared(id) => format!("pagemap-shmem-{id}.img"),
        }
    }
}

/// Adds a store to the folder, and returns it: a sparse file of the size of the address space. `number` must be its own.
///
/// # Errors
/// From the file system, e.g. if it does not hold so large a sparse file.
pub fn add(dir: &Path, owner: Owner, number: u32) -> Result<PathBuf, ImageError> {
    PageMap { pages_id: number, runs: everything() }.write(&dir.join(owner.pagemap()))?;
    let path = dir.join(pages(number));
    let io = |source| ImageError::Io { path: path.clone(), source };
    File::create(&path).and_then(|file| file.set_len(ADDRESS_SPACE_BYTES)).map_err(io)?;
    Ok(path)
}

/// Name of the store with a number.
pub fn pages(number: u32) -> String {
    format!("pages-{number}.img")
}

/// The address space, in parts because CRIU 4.1.1 has 32 bits for the number of pages of one.
fn everything() -> Vec<Run> {
    let part_bytes = PART_PAGES * super::PAGE_BYTES;
    (0..ADDRESS_SPACE_BYTES / part_bytes).map(|part| Run { start: part * part_bytes, pages: PART_PAGES, flags: PRESENT }).collect()
}

/// Begins the folder `dir`, which must exist.
///
/// # Errors
/// From the file system.
pub fn begin(dir: &Path) -> Result<(), ImageError> {
    let path = dir.join("inventory.img");
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).map_err(|errno| ImageError::Io { path: path.clone(), source: errno.into() })?;
    let microseconds = now.tv_sec() * 1_000_000 + now.tv_nsec() / 1000;
    let mut builder = Builder::new(Kind::Inventory);
    builder.add(&Inventory {
        img_version: 2,
        fdinfo_per_id: Some(true),
        ns_per_id: Some(true),
        dump_uptime: Some(u64::try_from(microseconds).unwrap_or_default()),
        pre_dump_mode: Some(1),
        ..Inventory::default()
    });
    builder.write(&path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_map_claims_everything() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        assert_eq!(add(dir.path(), Owner::Process(7), 2).unwrap(), dir.path().join("pages-2.img"));
        let map = PageMap::read(&dir.path().join("pagemap-7.img")).unwrap();
        assert_eq!((map.pages_id, map.runs[0].start, map.runs.last().unwrap().end()), (2, 0, ADDRESS_SPACE_BYTES));
        assert!(map.runs.windows(2).all(|pair| pair[0].end() == pair[1].start));
        assert!(map.runs.iter().all(|run| run.flags == PRESENT && run.pages < 1 << 32));
    }
}
