//! Space in the state folder for the files of a move.
//!
//! The folder is on a tmpfs, which on some machines is limited to a tenth of the RAM. Without precopy, all memory of a process
//! passes through it at both ends.

use std::path::Path;

use mosix_api::control::MemoryMode;
use nix::sys::statvfs::statvfs;

/// Images of a small process: about twenty files of at least one page each.
const MIN_IMAGE_BYTES: u64 = 80 << 10;
/// Remedy in the error message.
pub const HINT: &str = "set state_dir to a directory on a larger tmpfs";

/// Space that the memory of a process needs in the state folder of a target with this memory mode.
pub fn of_memory(takes: MemoryMode, memory_bytes: u64) -> u64 {
    match takes {
        MemoryMode::Patched => 0,
        MemoryMode::Plain | MemoryMode::Images => memory_bytes,
    }
}

/// Checks that images with `memory_bytes` of memory fit into the state folder.
///
/// # Errors
/// They do not fit, with the reason.
pub fn expect(state_dir: &Path, memory_bytes: u64) -> Result<(), String> {
    shortage(state_dir, usable_bytes(state_dir), memory_bytes).map_or(Ok(()), Err)
}

/// Space that a move may use: 90 % of what is available, since others use the file system, too. Unlimited if the size is unknown.
pub fn usable_bytes(dir: &Path) -> u64 {
    statvfs(dir).map_or(u64::MAX, |found| found.blocks_available().saturating_mul(found.fragment_size()) / 10 * 9)
}

fn shortage(state_dir: &Path, usable_bytes: u64, memory_bytes: u64) -> Option<String> {
    let needed_bytes = memory_bytes.saturating_add(MIN_IMAGE_BYTES);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    (usable_bytes < needed_bytes).then(|| {
        let (usable, needed) = (mib(usable_bytes), mib(needed_bytes));
        format!(
            "{} has room for {usable:.1} MiB, and this move needs {needed:.1} MiB there; free some space, or {HINT}",
            state_dir.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_names_the_folder_and_the_setting() {
        let short = |usable_bytes, memory_bytes| shortage(Path::new("/run/mosix"), usable_bytes, memory_bytes);
        assert_eq!(short(1 << 20, 0), None);
        assert_eq!(short(u64::MAX, u64::MAX), None);
        let why = short(90 << 20, 300 << 20).unwrap();
        assert!(
            why.starts_with("/run/mosix has room for 90.0 MiB, and this move needs 300.1 MiB there") && why.contains("state_dir"),
            "{why}"
        );
        assert!(short(0, 0).is_some());
    }

    #[test]
    fn only_precopy_needs_no_space_for_memory() {
        assert_eq!([MemoryMode::Patched, MemoryMode::Images].map(|mode| of_memory(mode, 5)), [0, 5]);
    }
}
