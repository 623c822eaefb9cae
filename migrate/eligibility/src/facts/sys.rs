//! The system calls that no safe wrapper offers: `kcmp`, `semctl`, `getxattr` of a socket's protocol name, and rare socket options.

use std::cmp::Ordering;
use std::ffi::CString;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;

/// What `kcmp` compares, with the kernel's own numbers (`include/uapi/linux/kcmp.h`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kcmp {
    /// Two descriptors: the same open file description?
    File = 0,
    /// The same address space?
    Vm = 1,
    /// The same descriptor table?
    Files = 2,
    /// The same root, working directory and umask?
    Fs = 3,
    /// The same list of `SEM_UNDO` adjustments, or none?
    UndoList = 6,
}

/// True if both tasks share the object. `ours` and `theirs` are descriptor numbers for [`Kcmp::File`], else ignored.
pub(super) fn kcmp(pid: i32, other: i32, what: Kcmp, ours: i32, theirs: i32) -> Result<bool, Errno> {
    order(pid, other, what, ours, theirs).map(Ordering::is_eq)
}

/// The order of the two objects, which is arbitrary but stays the same until the next boot.
pub(super) fn order(pid: i32, other: i32, what: Kcmp, ours: i32, theirs: i32) -> Result<Ordering, Errno> {
    // SAFETY: kcmp takes five integers, dereferences none of them and changes nothing.
    let answer = unsafe {
        libc::syscall(
            libc::SYS_kcmp,
            libc::c_long::from(pid),
            libc::c_long::from(other),
            what as libc::c_long,
            libc::c_long::from(ours),
            libc::c_long::from(theirs),
        )
    };
    Ok(match Errno::result(answer)? {
        0 => Ordering::Equal,
        1 => Ordering::Less,
        _ => Ordering::Greater,
    })
}

/// Whether two processes have one address space, as after vfork(2).
#[must_use]
pub fn shares_memory(pid: i32, other: i32) -> bool {
    kcmp(pid, other, Kcmp::Vm, 0, 0) == Ok(true)
}

/// The first `SEM_UNDO` creates such a list, as does the first new thread. Init usually has none.
pub(crate) fn may_have_undo_list(pid: i32) -> bool {
    kcmp(pid, 1, Kcmp::UndoList, 0, 0) != Ok(true)
}

/// The process that changed a System V semaphore last, if that can be told.
pub(super) fn last_user(set: i32, number: i32) -> Option<i32> {
    /// `GETPID` of `linux/sem.h`.
    const GETPID: libc::c_int = 11;
    // SAFETY: this command takes no pointer and changes nothing.
    let pid = unsafe { libc::syscall(libc::SYS_semctl, set, number, GETPID, 0) };
    i32::try_from(pid).ok().filter(|pid| *pid > 0)
}

/// The protocol of the socket behind a `/proc/PID/fd/N` path, as the kernel names it (`TCP`, `UNIX-STREAM`, `NETLINK`).
pub(super) fn socket_protocol(path: &str) -> io::Result<String> {
    let path = CString::new(path)?;
    let mut name = [0u8; 64];
    // SAFETY: both strings are terminated, and the kernel writes at most `name.len()` bytes into `name`.
    let length = unsafe { libc::getxattr(path.as_ptr(), c"system.sockprotoname".as_ptr(), name.as_mut_ptr().cast(), name.len()) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?.min(name.len());
    let text = String::from_utf8_lossy(&name[..length]);
    Ok(text.trim_end_matches('\0').to_owned())
}

/// What the kernel does with the bytes of a TCP connection on their way, such as `tls`; nothing, as a rule.
pub(super) fn upper_layer(socket: &OwnedFd) -> Option<String> {
    let mut name = [0u8; 16];
    let length = option(socket, libc::IPPROTO_TCP, libc::TCP_ULP, &mut name).ok()?;
    let text = String::from_utf8_lossy(name.get(..length)?).trim_end_matches('\0').to_owned();
    (!text.is_empty()).then_some(text)
}

/// Whether a socket has joined a multicast group on an interface.
pub(super) fn has_joined(socket: &OwnedFd, interface: u32, group: IpAddr) -> bool {
    /// `MCAST_MSFILTER` of `linux/in.h`.
    const SOURCES: libc::c_int = 48;
    // `struct group_filter`: the interface, from byte 8 a sockaddr_storage, from byte 136 two numbers, from byte 144 the sources.
    let mut filter = [0u8; 144];
    filter[..4].copy_from_slice(&interface.to_ne_bytes());
    let (level, family) = match group {
        IpAddr::V4(address) => {
            filter[12..16].copy_from_slice(&address.octets());
            (libc::IPPROTO_IP, libc::AF_INET)
        }
        IpAddr::V6(address) => {
            filter[16..32].copy_from_slice(&address.octets());
            (libc::IPPROTO_IPV6, libc::AF_INET6)
        }
    };
    filter[8..10].copy_from_slice(&(family as libc::sa_family_t).to_ne_bytes());
    option(socket, level, SOURCES, &mut filter).is_ok()
}

/// Reads a socket option into `value`, whose bytes may be part of the question; returns the length of the answer.
fn option(socket: &OwnedFd, level: libc::c_int, name: libc::c_int, value: &mut [u8]) -> Result<usize, Errno> {
    let mut length = value.len() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `value`, and one number to `length`; both live through the call.
    let result = unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut length) };
    Errno::result(result).map(|_| length as usize)
}
