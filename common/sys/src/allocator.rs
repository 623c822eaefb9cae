//! Settings of the C library's allocator.

/// Makes the allocator return unused memory. A move uses several short-lived threads with large buffers, and without this each of them
/// leaves some MiB in an arena that no other thread uses. Call this before any other thread exists.
#[cfg(target_env = "gnu")]
pub fn keep_memory_small() {
    const ARENAS: libc::c_int = 2;
    const OWN_MAPPING_BYTES: libc::c_int = 128 << 10; // glibc's initial value; unset, it grows with each larger block that is freed
    for (what, value) in [(libc::M_ARENA_MAX, ARENAS), (libc::M_MMAP_THRESHOLD, OWN_MAPPING_BYTES)] {
        // SAFETY: this changes only settings of the allocator, which ignores unknown ones.
        unsafe { libc::mallopt(what, value) };
    }
}

/// Other allocators need no tuning.
#[cfg(not(target_env = "gnu"))]
pub fn keep_memory_small() {}

/// Gives each large block a new mapping, whose pages cost nothing until they are used. By default glibc stops doing so when one such block
/// has been freed, and calloc(3) may then have to clear the next one. Call this before any other thread exists.
pub fn map_large_blocks() {
    #[cfg(target_env = "gnu")]
    for what in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        const LARGE_BYTES: libc::c_int = 8 << 20;
        // SAFETY: this changes only settings of the allocator.
        unsafe { libc::mallopt(what, LARGE_BYTES) };
    }
}
