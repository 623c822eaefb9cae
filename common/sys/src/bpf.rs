//! The system calls of bpf(2) that the loader library does not have: attaching a program whose descriptor is at hand (the library
//! wants its whole object), iterators over one task, and reading or emptying a map in one call.

use crate::btf::{Btf, VMLINUX};
use aya::{Ebpf, EbpfLoader};
use mosix_ebpf::{Plain, from_bytes, overlay::Template};
use nix::sys::signal::SigSet;
use std::{
    error::Error,
    ffi::CString,
    fs::File,
    io,
    os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd},
    os::unix::ffi::OsStrExt as _,
    path::Path,
};

const BPF_RAW_TRACEPOINT_OPEN: libc::c_long = 17;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_OBJ_PIN: libc::c_long = 6;
const BPF_LINK_CREATE: libc::c_long = 28;
const BPF_ITER_CREATE: libc::c_long = 33;
const BPF_TRACE_ITER: u32 = 28;
const BPF_MAP_DELETE_ELEM: libc::c_long = 3;
const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
const BPF_MAP_LOOKUP_AND_DELETE_BATCH: libc::c_long = 25;
/// Entries that are read from a map by one call.
const BATCH: usize = 512;

/// `union bpf_attr`, member `raw_tracepoint`, for a program that knows its tracepoint.
#[repr(C)]
struct RawTracepoint {
    name: u64,
    prog_fd: u32,
    pad: u32,
    cookie: u64,
}

/// `union bpf_attr`, member `batch`.
#[repr(C)]
#[derive(Default)]
struct Batch {
    in_batch: u64,
    out_batch: u64,
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
    elem_flags: u64,
    flags: u64,
}

/// `union bpf_attr`, for one entry of a map.
#[repr(C)]
struct Element {
    map_fd: u32,
    pad: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// `union bpf_attr`, member `link_create`, for an iterator.
#[repr(C)]
#[derive(Default)]
struct IteratorLink {
    prog_fd: u32,
    target_fd: u32,
    attach_type: u32,
    flags: u32,
    iter_info: u64,
    iter_info_len: u32,
    pad: u32,
}

/// `union bpf_attr`, for `BPF_OBJ_PIN`.
#[repr(C)]
struct Pin {
    pathname: u64,
    bpf_fd: u32,
    file_flags: u32,
}

fn bpf<T>(command: libc::c_long, attributes: &mut T) -> io::Result<i32> {
    // SAFETY: the attributes have the stated size, the kernel zero-extends them, and what they point to outlives the call
    // (all callers below keep it).
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size_of::<T>()) };
    i32::try_from(result).ok().filter(|result| *result >= 0).ok_or_else(io::Error::last_os_error)
}

/// Attaches a loaded `tp_btf` program. It stays attached as long as the result lives.
///
/// # Errors
/// From the kernel.
pub fn attach(program: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let mut attributes = RawTracepoint { name: 0, prog_fd: program.as_raw_fd() as u32, pad: 0, cookie: 0 };
    let link = bpf(BPF_RAW_TRACEPOINT_OPEN, &mut attributes)?;
    // SAFETY: a new descriptor that nobody else has.
    Ok(unsafe { OwnedFd::from_raw_fd(link) })
}

/// Takes all entries out of a hash map that nobody writes to. Entries that come meanwhile may stay.
///
/// # Errors
/// From the kernel; entries taken out before are lost.
pub fn drain<K: Plain, V: Plain>(map: BorrowedFd<'_>, each: impl FnMut(K, V)) -> io::Result<()> {
    in_batches(BPF_MAP_LOOKUP_AND_DELETE_BATCH, map, each)
}

/// Reads all entries of a hash map.
///
/// # Errors
/// From the kernel.
pub fn read<K: Plain, V: Plain>(map: BorrowedFd<'_>, each: impl FnMut(K, V)) -> io::Result<()> {
    in_batches(BPF_MAP_LOOKUP_BATCH, map, each)
}

/// Loads an `object` whose global `OFFSETS` gets those of the kernel's `fields`, each named with its structure. `finish` loads its programs.
pub(crate) fn load(
    object: &[u8],
    fields: &[(&str, &str)],
    finish: impl FnOnce(&mut Ebpf) -> Result<(), Box<dyn Error + Send + Sync>> + Send,
) -> io::Result<Ebpf> {
    let load = || -> Result<_, Box<dyn Error + Send + Sync>> {
        // A signal would interrupt the verifier.
        SigSet::all().thread_block()?;
        let types = std::fs::read(VMLINUX).map_err(|error| format!("{VMLINUX}: {error}"))?;
        let types = Btf::parse(&types, &fields.iter().map(|(structure, _)| *structure).collect::<Vec<_>>())?;
        let offsets = fields.iter().map(|(structure, field)| types.offset(structure, field)).collect::<Result<Vec<u32>, _>>()?;
        let mut ebpf = EbpfLoader::new().btf(None).override_global("OFFSETS", offsets.as_slice(), true).load(object)?;
        finish(&mut ebpf).map(|()| ebpf)
    };
    let joined = std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, load).map(|thread| thread.join()))?;
    joined.map_err(|_| io::Error::other("the BPF loader has panicked"))?.map_err(io::Error::other)
}

/// Opens the output of an attached iterator.
pub(crate) fn open_iterator(link: BorrowedFd<'_>) -> io::Result<File> {
    let output = bpf(BPF_ITER_CREATE, &mut [link.as_raw_fd() as u32, 0])?;
    // SAFETY: a new descriptor that nobody else has.
    Ok(unsafe { File::from_raw_fd(output) })
}

/// Attaches a loaded `iter/task` or `iter/task_vma` program to one thread.
///
/// # Errors
/// From the kernel.
pub fn iterate_task(program: BorrowedFd<'_>, tid: u32) -> io::Result<OwnedFd> {
    // `union bpf_iter_link_info`, member `task`.
    let task = [tid, 0, 0, 0];
    let mut attributes = IteratorLink {
        prog_fd: program.as_raw_fd() as u32,
        attach_type: BPF_TRACE_ITER,
        iter_info: task.as_ptr() as u64,
        iter_info_len: size_of_val(&task) as u32,
        ..IteratorLink::default()
    };
    let link = bpf(BPF_LINK_CREATE, &mut attributes)?;
    // SAFETY: a new descriptor that nobody else has.
    Ok(unsafe { OwnedFd::from_raw_fd(link) })
}

/// Gives an object a name in a BPF file system.
///
/// # Errors
/// From the kernel.
pub fn pin(object: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    bpf(BPF_OBJ_PIN, &mut Pin { pathname: path.as_ptr() as u64, bpf_fd: object.as_raw_fd() as u32, file_flags: 0 }).map(drop)
}

/// Adds or replaces an entry of the map of templates.
///
/// # Errors
/// From the kernel.
pub fn update(map: BorrowedFd<'_>, key: &u32, template: &Template) -> io::Result<()> {
    let (key, value) = (std::ptr::from_ref(key) as u64, std::ptr::from_ref(template) as u64);
    bpf(BPF_MAP_UPDATE_ELEM, &mut Element { map_fd: map.as_raw_fd() as u32, pad: 0, key, value, flags: 0 }).map(drop)
}

/// Removes an entry, if it is there.
pub fn remove<K>(map: BorrowedFd<'_>, key: &K) {
    let key = std::ptr::from_ref(key) as u64;
    let mut attributes = Element { map_fd: map.as_raw_fd() as u32, pad: 0, key, value: 0, flags: 0 };
    let _gone_already = bpf(BPF_MAP_DELETE_ELEM, &mut attributes);
}

fn in_batches<K: Plain, V: Plain>(command: libc::c_long, map: BorrowedFd<'_>, mut each: impl FnMut(K, V)) -> io::Result<()> {
    let mut keys = vec![0u8; BATCH * size_of::<K>()];
    let mut values = vec![0u8; BATCH * size_of::<V>()];
    let (mut position, mut next) = (0u64, 0u64);
    let mut first = true;
    loop {
        let mut attributes = Batch {
            in_batch: if first { 0 } else { (&raw mut position) as u64 },
            out_batch: (&raw mut next) as u64,
            keys: keys.as_mut_ptr() as u64,
            values: values.as_mut_ptr() as u64,
            count: BATCH as u32,
            map_fd: map.as_raw_fd() as u32,
            ..Batch::default()
        };
        let result = bpf(command, &mut attributes);
        let is_last = match result {
            Ok(_) => false,
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
            Err(error) => return Err(error),
        };
        for at in 0..(attributes.count as usize).min(BATCH) {
            let key = keys.get(at * size_of::<K>()..).and_then(from_bytes);
            let value = values.get(at * size_of::<V>()..).and_then(from_bytes);
            if let (Some(key), Some(value)) = (key, value) {
                each(key, value);
            }
        }
        if is_last {
            return Ok(());
        }
        (position, first) = (next, false);
    }
}
