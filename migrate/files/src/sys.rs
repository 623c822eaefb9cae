//! System calls that no safe wrapper offers: `kcmp`, fanotify, leases, quotas, the kernel's name of a file, and a second way to a FUSE device.

use std::ffi::{CStr, CString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use mosix_sys::fd_table;
use rustix::fs::{Mode, OFlags, openat};

/// Takes a write lease and gives it back. `EAGAIN` if the file has another description.
pub(crate) fn try_write_lease(file: BorrowedFd<'_>) -> io::Result<()> {
    try_lease(file, libc::F_WRLCK)
}

/// The same with a read lease. `EAGAIN` if the file is open for writing.
pub(crate) fn try_read_lease(file: BorrowedFd<'_>) -> io::Result<()> {
    try_lease(file, libc::F_RDLCK)
}

fn try_lease(file: BorrowedFd<'_>, kind: libc::c_int) -> io::Result<()> {
    const F_SETSIG: libc::c_int = 10;
    let set = |command: libc::c_int, value: libc::c_int| {
        // SAFETY: both commands take an integer.
        let result = unsafe { libc::fcntl(file.as_raw_fd(), command, value) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    // A truncate(2) at this moment breaks the lease. SIGIO would end this process; SIGURG is ignored.
    set(F_SETSIG, libc::SIGURG)?;
    set(libc::F_SETLEASE, kind)?;
    set(libc::F_SETLEASE, libc::F_UNLCK)
}

/// The kinds of quota in quotactl(2).
pub(crate) const USER_QUOTA: libc::c_int = 0;
pub(crate) const GROUP_QUOTA: libc::c_int = 1;

pub(crate) struct Quota {
    /// The soft or the hard limit, whichever is lower.
    pub(crate) limit_bytes: u64,
    pub(crate) used_bytes: u64,
}

/// The quota of a user or group on the file system of `file`. `None`: quotas are off, or set no limit for this ID.
pub(crate) fn quota(file: BorrowedFd<'_>, kind: libc::c_int, id: u32) -> rustix::io::Result<Option<Quota>> {
    /// `QIF_DQBLKSIZE`.
    const BLOCK_BYTES: u64 = 1024;
    // `struct if_dqblk` begins with the hard limit, the soft limit and the used bytes. `struct if_dqinfo` is smaller.
    let mut words = [0_u64; 9];
    let mut ask = |command| {
        // SAFETY: both commands write one of these structures, for which `words` has room.
        let result = unsafe { libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), libc::QCMD(command, kind), id, words.as_mut_ptr()) };
        if result < 0 { Err(rustix::io::Errno::from_raw_os_error(nix::errno::Errno::last_raw())) } else { Ok(()) }
    };
    // This needs no permission, while the other command checks that before it finds quotas to be off.
    if ask(libc::Q_GETINFO).is_err() {
        return Ok(None);
    }
    ask(libc::Q_GETQUOTA)?;
    let [hard, soft, used_bytes, ..] = words;
    let limit = [hard, soft].into_iter().filter(|blocks| *blocks > 0).min();
    Ok(limit.map(|blocks| Quota { limit_bytes: blocks.saturating_mul(BLOCK_BYTES), used_bytes }))
}

/// The number of dirty pages of a file, by cachestat(2). Needs the right to write the file.
pub(crate) fn dirty_pages(file: BorrowedFd<'_>) -> io::Result<u64> {
    const SYS_CACHESTAT: libc::c_long = 451;
    // `struct cachestat_range` for the whole file, and `struct cachestat`.
    let (range, mut counts) = ([0u64; 2], [0u64; 5]);
    // SAFETY: the kernel reads the two words of `range` and writes the five of `counts`, which live through the call.
    let result = unsafe { libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(counts[1]) }
}

/// `_IOR('m', 0xf1, u64)`, answered by the server of home's trees.
pub(crate) const GET_HANDLE: u32 = 0x8008_6df1;

/// The number by which home knows a description of a file in its trees.
pub(crate) fn handle_at_home(file: BorrowedFd<'_>) -> io::Result<u64> {
    let mut handle = 0u64;
    // SAFETY: the kernel writes at most the eight bytes that the command names, and they live through the call.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), GET_HANDLE as libc::Ioctl, &raw mut handle) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(handle) }
}

/// A second way to the file system of a FUSE device. What is read from the first is answered or ended there.
pub(crate) fn clone_device(device: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const FUSE_DEV_IOC_CLONE: libc::Ioctl = 0x8004_e500_u32 as libc::Ioctl;
    let new = File::options().read(true).write(true).open("/dev/fuse")?;
    let number = device.as_raw_fd().cast_unsigned();
    // SAFETY: the kernel reads one u32, which lives through the call.
    let result = unsafe { libc::ioctl(new.as_raw_fd(), FUSE_DEV_IOC_CLONE, &raw const number) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(new.into()) }
}

/// Gives the calling thread a table of descriptors of its own, with these only. The others have theirs as before. The thread must not use, or drop, any other.
pub(crate) fn keep_only(fds: &[&OwnedFd]) -> io::Result<()> {
    let mut numbers: Vec<u32> = fds.iter().map(|fd| fd.as_raw_fd().cast_unsigned()).collect();
    numbers.sort_unstable_by(|one, other| other.cmp(one));
    let close = |first: u32, last: u32, flags: u32| {
        // SAFETY: it takes three integers. The first call makes the table this thread's own before it closes anything, so that no descriptor of another thread is
        // closed; this one uses none of those that are.
        let result = unsafe { libc::syscall(libc::SYS_close_range, first, last, flags) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    let (mut end, mut flags) = (u32::MAX, libc::CLOSE_RANGE_UNSHARE);
    for number in numbers {
        if number < end {
            close(number + 1, end, flags)?;
            flags = 0;
        }
        if number == 0 {
            return Ok(());
        }
        end = number - 1;
    }
    close(0, end, flags)
}

/// The way to a file that the kernel knows, by its number in a FUSE file system, whose server must answer.
pub(crate) fn open_node(system: &OwnedFd, node: u64) -> io::Result<OwnedFd> {
    /// FILEID_INO64_GEN, as fs/fuse/inode.c has it.
    const KIND: u32 = 0x81;
    let handle: [u32; 5] = [12, KIND, (node >> 32) as u32, node as u32, 0];
    open_by_handle(system.as_fd(), &handle.map(u32::to_ne_bytes).concat())
}

/// The way to a file, by its `struct file_handle`. `place` is any folder of the same file system.
pub(crate) fn open_by_handle(place: BorrowedFd<'_>, handle: &[u8]) -> io::Result<OwnedFd> {
    if whole_handle(handle).is_none() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // Of a mere path, such as that of a new mount, the kernel takes none here.
    let place = openat(place, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    // SAFETY: the handle is as long as it says, and lives through the call, which does not change it.
    let fd = unsafe { libc::syscall(libc::SYS_open_by_handle_at, place.as_raw_fd(), handle.as_ptr(), libc::O_PATH | libc::O_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nobody else's.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}

fn fanotify_group(flags: libc::c_uint) -> io::Result<OwnedFd> {
    // SAFETY: it takes two integers.
    let fd = crate::home::fanotify_groups::create(|| nix::errno::Errno::result(unsafe { libc::fanotify_init(flags, 0) }))?;
    // SAFETY: the descriptor is new, and nobody else's.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The group is told of changes of this file.
pub(crate) fn mark(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    let events = libc::FAN_MODIFY | libc::FAN_ATTRIB;
    // SAFETY: without a path it takes integers only.
    let result = unsafe { libc::fanotify_mark(group.as_raw_fd(), libc::FAN_MARK_ADD, events, file.as_raw_fd(), std::ptr::null()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// A group whose events name the folder, the name in it, the file, and the thread.
pub(crate) fn fanotify_with_names() -> io::Result<OwnedFd> {
    let names = libc::FAN_REPORT_FID | libc::FAN_REPORT_DIR_FID | libc::FAN_REPORT_NAME | libc::FAN_REPORT_TID;
    fanotify_group(libc::FAN_CLASS_NOTIF | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_UNLIMITED_MARKS | names)
}

/// The group is told of changes of this file, or of this folder and all that is directly in it. The descriptor may be a mere path.
pub(crate) fn watch(group: BorrowedFd<'_>, object: BorrowedFd<'_>, is_folder: bool) -> io::Result<()> {
    change_mark(group, object, libc::FAN_MARK_ADD, if is_folder { FOLDER_EVENTS } else { FILE_EVENTS })
}

/// No more of it.
pub(crate) fn unwatch(group: BorrowedFd<'_>, object: BorrowedFd<'_>, is_folder: bool) -> io::Result<()> {
    change_mark(group, object, libc::FAN_MARK_REMOVE, if is_folder { FOLDER_EVENTS } else { FILE_EVENTS })
}

/// No more of a file's contents; see [`watch_links`] for what remains.
pub(crate) fn unwatch_contents(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> io::Result<()> {
    change_mark(group, file, libc::FAN_MARK_REMOVE, FILE_EVENTS & !libc::FAN_ATTRIB)
}

/// The group is told when the link count or another attribute of `name` in `directory` changes, and when the file is gone. An empty name means
/// the descriptor's own file.
pub(crate) fn watch_links(group: BorrowedFd<'_>, directory: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    const EVENTS: u64 = libc::FAN_ATTRIB | libc::FAN_DELETE_SELF;
    if name.is_empty() {
        return change_mark(group, directory, libc::FAN_MARK_ADD, EVENTS);
    }
    let how = libc::FAN_MARK_ADD | libc::FAN_MARK_DONT_FOLLOW;
    // SAFETY: the name ends with a zero and lives through the call.
    let result = unsafe { libc::fanotify_mark(group.as_raw_fd(), how, EVENTS, directory.as_raw_fd(), name.as_ptr()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

const CHANGE_EVENTS: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB | libc::FAN_CLOSE_WRITE;
const FILE_EVENTS: u64 = CHANGE_EVENTS | libc::FAN_OPEN | libc::FAN_MOVE_SELF;
const FOLDER_EVENTS: u64 = CHANGE_EVENTS
    | libc::FAN_CREATE
    | libc::FAN_DELETE
    | libc::FAN_MOVED_FROM
    | libc::FAN_MOVED_TO
    | libc::FAN_EVENT_ON_CHILD
    | libc::FAN_ONDIR;

fn change_mark(group: BorrowedFd<'_>, object: BorrowedFd<'_>, how: libc::c_uint, events: u64) -> io::Result<()> {
    let path = CString::new(fd_table::link(object.as_raw_fd()))?;
    // SAFETY: the path ends with a zero and lives through the call.
    let result = unsafe { libc::fanotify_mark(group.as_raw_fd(), how, events, libc::AT_FDCWD, path.as_ptr()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Length and type in front of a `struct file_handle`.
const HANDLE_HEAD: usize = 8;
/// MAX_HANDLE_SZ.
const MAX_HANDLE_BYTES: usize = 128;

/// The `struct file_handle` by which fanotify names a file.
pub(crate) fn handle(file: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    handle_at(file, c"")
}

/// The same for a name in a directory; an empty name means the descriptor's own file.
pub(crate) fn handle_at(directory: BorrowedFd<'_>, name: &CStr) -> io::Result<Vec<u8>> {
    let mut handle = vec![0u8; HANDLE_HEAD + MAX_HANDLE_BYTES];
    handle[..4].copy_from_slice(&(MAX_HANDLE_BYTES as u32).to_ne_bytes());
    let mut mount: libc::c_int = 0;
    // SAFETY: the name ends with a zero; the handle has the room that it says, and the mount's number is an integer. All live through the call.
    let result = unsafe {
        let (handle, mount) = (handle.as_mut_ptr(), &raw mut mount);
        libc::syscall(libc::SYS_name_to_handle_at, directory.as_raw_fd(), name.as_ptr(), handle, mount, libc::AT_EMPTY_PATH)
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    whole_handle(&handle).map(<[u8]>::to_vec).ok_or_else(|| io::Error::other("a file's handle is too long"))
}

/// The `struct file_handle` at the beginning of `bytes`, without what follows.
pub(crate) fn whole_handle(bytes: &[u8]) -> Option<&[u8]> {
    let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?) as usize;
    bytes.get(..HANDLE_HEAD.checked_add(length)?)
}

/// tgkill(2).
pub(crate) fn signal_thread(pid: i32, tid: i32, signal: i32) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    if unsafe { libc::syscall(libc::SYS_tgkill, pid, tid, signal) } == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The `struct statfs` of a file.
pub(crate) fn statfs_bytes(file: BorrowedFd<'_>) -> rustix::io::Result<Vec<u8>> {
    // SAFETY: the kernel has written all of it, and it consists of integers without padding.
    rustix::fs::fstatfs(file)
        .map(|found| unsafe { std::mem::transmute::<rustix::fs::StatFs, [u8; size_of::<libc::statfs>()]>(found) }.into())
}
