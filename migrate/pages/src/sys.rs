//! The system calls of this crate, each wrapped once: PAGEMAP_SCAN, foreign memory.
//!
//! All `unsafe` of the crate is here. Errors are the kernel's own (`io::Error` with its errno).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use libc::{c_int, c_long, c_ulong, c_void, iovec};

use crate::range::Range;

/// Most pieces of memory that one call reads or writes (the kernel's `UIO_MAXIOV`).
pub(crate) const MAX_PIECES: usize = 1024;

/// Page categories of PAGEMAP_SCAN (`linux/fs.h`).
pub(crate) mod category {
    /// Written since it was last protected, or never protected.
    pub(crate) const WRITTEN: u64 = 1 << 1;
    /// The page of a file, or of shared memory.
    pub(crate) const FILE: u64 = 1 << 2;
    /// In memory.
    pub(crate) const PRESENT: u64 = 1 << 3;
    /// In swap space, or a marker that looks so.
    pub(crate) const SWAPPED: u64 = 1 << 4;
    /// The shared page of zeros.
    pub(crate) const ZERO: u64 = 1 << 5;
    /// A guard page (MADV_GUARD_INSTALL); since Linux 6.15.
    pub(crate) const GUARD: u64 = 1 << 8;
}

const SCAN_PROTECT: u64 = 1 << 0;
const SCAN_CHECK_ASYNC: u64 = 1 << 1;

const fn iowr(group: u8, number: u8, bytes: usize) -> c_ulong {
    (3 << 30) | ((bytes as c_ulong) << 16) | ((group as c_ulong) << 8) | number as c_ulong
}

#[repr(C)]
#[derive(Default)]
struct ScanArg {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    inverted: u64,
    mask: u64,
    any_of: u64,
    wanted: u64,
}

#[repr(C)]
#[derive(Default)]
struct ProcmapQuery {
    size: u64,
    query_flags: u64,
    query_addr: u64,
    vma_start: u64,
    vma_end: u64,
    vma_flags: u64,
    vma_page_size: u64,
    vma_offset: u64,
    inode: u64,
    dev_major: u32,
    dev_minor: u32,
    vma_name_size: u32,
    build_id_size: u32,
    vma_name_addr: u64,
    build_id_addr: u64,
}

const PROCMAP_SHARED: u64 = 1 << 3;

/// A mapping, as PROCMAP_QUERY tells of it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mapping {
    pub(crate) range: Range,
    pub(crate) is_private_anonymous: bool,
}

/// A run of pages of the same categories, as the kernel reports it.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Region {
    /// First address.
    pub(crate) start: u64,
    /// First address behind it.
    pub(crate) end: u64,
    /// Its categories, of those that were wanted.
    pub(crate) categories: u64,
}

/// What PAGEMAP_SCAN shall look for. A page matches if, after turning the `inverted` bits, it has all of `mask` and one of `any_of` (if that is not 0).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Query {
    /// Categories that count as had when they are not.
    pub(crate) inverted: u64,
    /// Categories a page must have.
    pub(crate) mask: u64,
    /// Categories of which it must have one.
    pub(crate) any_of: u64,
    /// Categories to be reported.
    pub(crate) wanted: u64,
    /// Protect the matching pages in the same step.
    pub(crate) protect: bool,
    /// Fail with EPERM where a mapping is not registered with a userfaultfd for WP_ASYNC.
    pub(crate) check: bool,
    /// Maximum number of matching pages; 0: all.
    pub(crate) max_pages: u64,
}

fn check(result: c_long) -> io::Result<c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// A page of this process, by its address, whose first access waits for a userfaultfd.
pub(crate) struct UntouchedPage(usize);

impl UntouchedPage {
    const BYTES: usize = 4096;

    pub(crate) fn trapped_by(uffd: BorrowedFd<'_>) -> io::Result<Self> {
        let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: a new mapping at an address the kernel chooses.
        let address = unsafe { libc::mmap(std::ptr::null_mut(), Self::BYTES, access, flags, -1, 0) };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let (page, start) = (Self(address.expose_provenance()), address.addr() as u64);
        mosix_sys::userfaultfd::trap_missing(uffd, start, Self::BYTES as u64).map(|()| page)
    }

    pub(crate) fn first_byte(&mut self) -> &mut [u8] {
        // SAFETY: the page is mapped and ours until `self` is dropped, and reads as zeros.
        unsafe { std::slice::from_raw_parts_mut(std::ptr::with_exposed_provenance_mut(self.0), 1) }
    }
}

impl Drop for UntouchedPage {
    fn drop(&mut self) {
        // SAFETY: the page is ours, and no borrow of it is left.
        unsafe { libc::munmap(std::ptr::with_exposed_provenance_mut(self.0), Self::BYTES) };
    }
}

/// Blocks all signals in the calling thread.
pub(crate) fn block_signals() {
    let mut all = std::mem::MaybeUninit::uninit();
    // SAFETY: sigfillset(3) initializes the set, which pthread_sigmask(3) only reads.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), std::ptr::null_mut());
    }
}

/// One PAGEMAP_SCAN: fills `regions`, tells how many, and where the walk ended.
///
/// `regions` must not be empty: without them the kernel also marks pages that were never populated, and these look swapped ever after.
pub(crate) fn pagemap_scan(pagemap: &File, range: Range, query: Query, regions: &mut [Region]) -> io::Result<(usize, u64)> {
    if regions.is_empty() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let flags = if query.protect { SCAN_PROTECT } else { 0 } | if query.check { SCAN_CHECK_ASYNC } else { 0 };
    let mut arg = ScanArg {
        size: size_of::<ScanArg>() as u64,
        flags,
        start: range.start,
        end: range.end,
        walk_end: 0,
        vec: regions.as_mut_ptr() as u64,
        vec_len: regions.len() as u64,
        max_pages: query.max_pages,
        inverted: query.inverted,
        mask: query.mask,
        any_of: query.any_of,
        wanted: query.wanted,
    };
    // SAFETY: the kernel reads and writes one pm_scan_arg, which `arg` is laid out as, and at most `vec_len` regions at `vec`.
    let found = check(unsafe { libc::ioctl(pagemap.as_raw_fd(), iowr(b'f', 16, size_of::<ScanArg>()), &raw mut arg) }.into())?;
    Ok((found as usize, arg.walk_end))
}

/// The mapping at an address, if any. ENOTTY: the kernel does not know the question (before 6.11).
pub(crate) fn mapping_at(maps: &File, address: u64) -> io::Result<Option<Mapping>> {
    let mut query = ProcmapQuery { size: size_of::<ProcmapQuery>() as u64, query_addr: address, ..ProcmapQuery::default() };
    // SAFETY: the kernel reads and writes one procmap_query, which `query` is laid out as; it asks for no name and no build id.
    match check(unsafe { libc::ioctl(maps.as_raw_fd(), iowr(b'f', 17, size_of::<ProcmapQuery>()), &raw mut query) }.into()) {
        Ok(_) => Ok(Some(Mapping {
            range: Range::new(query.vma_start, query.vma_end),
            is_private_anonymous: query.inode == 0 && query.vma_flags & PROCMAP_SHARED == 0,
        })),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the memory of another process, `pieces` one behind the other into `buffer`; returns how many bytes could be read.
///
/// At most [`MAX_PIECES`]; together not longer than `buffer`.
pub(crate) fn read_memory(pid: i32, pieces: &[Range], buffer: &mut [u8]) -> io::Result<usize> {
    let bytes: u64 = pieces.iter().map(|piece| piece.bytes()).sum();
    let local = buffer.get_mut(..bytes as usize).ok_or(io::ErrorKind::InvalidInput)?;
    let local = iovec { iov_base: local.as_mut_ptr().cast(), iov_len: local.len() };
    let remote = foreign(pieces);
    // SAFETY: `local` is exactly a part of `buffer`; the remote addresses are checked by the kernel.
    let done = unsafe { libc::process_vm_readv(pid, &raw const local, 1, remote.as_ptr(), remote.len() as c_ulong, 0) };
    check(done as c_long).map(|n| n as usize)
}

/// The same through `/proc/PID/mem`, which takes twice the time: [`read_memory`] pins pages, for which the kernel gives the process copies of its own of those that it still
/// shares with a parent or child.
pub(crate) fn read_memory_gently(pid: i32, pieces: &[Range], buffer: &mut [u8]) -> io::Result<usize> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let mut at = 0;
    for piece in pieces {
        let part = buffer.get_mut(at..at + piece.bytes() as usize).ok_or(io::ErrorKind::InvalidInput)?;
        memory.read_exact_at(part, piece.start)?;
        at += part.len();
    }
    Ok(at)
}

/// Writes `bytes` to the memory of another process, over `pieces` one behind the other; returns how many bytes could be written.
pub(crate) fn write_memory(pid: i32, pieces: &[Range], bytes: &[u8]) -> io::Result<usize> {
    let local = iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
    let remote = foreign(pieces);
    // SAFETY: the kernel only reads `local`, which is exactly `bytes`; the remote addresses are checked by it.
    let done = unsafe { libc::process_vm_writev(pid, &raw const local, 1, remote.as_ptr(), remote.len() as c_ulong, 0) };
    check(done as c_long).map(|n| n as usize)
}

/// Makes a range of another process's memory huge pages, where the kernel can; what is in it stays.
pub(crate) fn collapse(pid: i32, range: Range) -> io::Result<()> {
    const MADV_COLLAPSE: c_int = 25;
    let process = mosix_sys::sys::pidfd_open(pid)?;
    let remote = foreign(&[range]);
    // SAFETY: the kernel reads one iovec; the addresses in it are the other process's, and the advice changes no contents.
    let done = unsafe {
        libc::syscall(libc::SYS_process_madvise, process.as_raw_fd(), remote.as_ptr(), remote.len() as c_ulong, MADV_COLLAPSE, 0)
    };
    check(done).map(drop)
}

/// Reads from new private memory that nobody has written, in a huge page if the kernel gives one, and has `look` look at it: there is only the page of zeros.
pub(crate) fn with_unwritten<T>(huge: bool, look: impl FnOnce(u64) -> T) -> io::Result<T> {
    const HUGE_BYTES: usize = 2 << 20;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: a new mapping at an address the kernel chooses.
    let place = unsafe { libc::mmap(std::ptr::null_mut(), 2 * HUGE_BYTES, libc::PROT_READ, flags, -1, 0) };
    if place == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    let address = (place as usize).next_multiple_of(HUGE_BYTES);
    let advice = if huge { libc::MADV_HUGEPAGE } else { libc::MADV_NOHUGEPAGE };
    // SAFETY: the mapping is ours and has no contents; the byte is within it, since it is twice as long as what it is aligned to. A kernel without huge pages
    // refuses the advice, which does not matter.
    unsafe {
        libc::madvise(place, 2 * HUGE_BYTES, advice);
        (address as *const u8).read_volatile();
    }
    let result = look(address as u64);
    // SAFETY: the mapping is ours, and nothing points into it any more.
    check(unsafe { libc::munmap(place, 2 * HUGE_BYTES) }.into())?;
    Ok(result)
}

/// Calls `look` with a new, written page, and again after mremap(2) has moved it.
pub(crate) fn with_moving_page(mut look: impl FnMut(Range) -> io::Result<()>) -> io::Result<()> {
    const BYTES: usize = 4096;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_POPULATE;
    // SAFETY: a new mapping at an address the kernel chooses.
    let first = unsafe { libc::mmap(std::ptr::null_mut(), 2 * BYTES, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
    if first == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    let (second, page) = (first.wrapping_byte_add(BYTES), |at: *mut c_void| Range { start: at as u64, end: at as u64 + BYTES as u64 });
    let before = look(page(second));
    // SAFETY: both pages are ours, and nothing points into them.
    let is_moved = unsafe { libc::mremap(second, BYTES, BYTES, libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED, first) } == first;
    if !is_moved {
        return Err(io::Error::last_os_error());
    }
    let after = look(page(first));
    // SAFETY: only this page is still ours.
    unsafe { libc::munmap(first, BYTES) };
    before.and(after)
}

fn foreign(pieces: &[Range]) -> Vec<iovec> {
    pieces.iter().map(|piece| iovec { iov_base: piece.start as *mut c_void, iov_len: piece.bytes() as usize }).collect()
}

/// `lseek(2)`: for holes and data, which the standard library does not know.
pub(crate) fn seek(fd: c_int, offset: i64, whence: c_int) -> io::Result<i64> {
    // SAFETY: no memory is involved.
    check(unsafe { libc::lseek(fd, offset, whence) })
}

/// Whether seals can be put on a memfd, or have been. Anonymous shared memory has the one seal that forbids all others.
pub(crate) fn can_be_sealed(file: &File) -> bool {
    // SAFETY: no memory is involved.
    let seals = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GET_SEALS) };
    seals >= 0 && seals != libc::F_SEAL_SEAL
}
