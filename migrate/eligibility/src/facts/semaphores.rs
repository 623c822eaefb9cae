//! POSIX named semaphores, by which the members of a pool are recognised.

use mosix_protocol::shared_memory::Kind;

/// Whether a process has mapped a POSIX named semaphore. False if it has ended.
#[must_use]
pub fn has_semaphores(pid: i32) -> bool {
    let maps = std::fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    mosix_sys::procfs::maps(&String::from_utf8_lossy(&maps)).any(|map| Kind::of(map.name, 0) == Some(Kind::Semaphore))
}
