//! POSIX named semaphores and shared arrays, by which the members of a pool are recognised.

use mosix_protocol::shared_memory::Kind;

/// Whether a process has mapped a POSIX named semaphore. False if it has ended.
#[must_use]
pub fn has_semaphores(pid: i32) -> bool {
    has_mapped(pid, Kind::Semaphore)
}

/// The same for Python's `SharedMemory` or a large `Array`.
#[must_use]
pub fn has_arrays(pid: i32) -> bool {
    has_mapped(pid, Kind::Array)
}

fn has_mapped(pid: i32, kind: Kind) -> bool {
    let maps = mosix_sys::procfs::memory_bytes(pid, "maps").unwrap_or_default();
    mosix_sys::procfs::maps(&String::from_utf8_lossy(&maps)).any(|map| Kind::of_mapping(map.name, map.addresses()) == Some(kind))
}
