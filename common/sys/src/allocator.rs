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
