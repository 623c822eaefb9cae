//! Passes file descriptors over a Unix socket, or into a stopped process.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::{MaybeUninit, offset_of};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recvmsg,
    sendmsg,
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::{Stopped, procfs, sys};

/// Maximum number of descriptors in one message (`SCM_MAX_FD`).
pub const MAX_IN_MESSAGE: usize = 253;
const SPACE_BYTES: usize = rustix::cmsg_space!(ScmRights(MAX_IN_MESSAGE));

/// What [`receive_message`] has got.
#[derive(Debug, Default)]
pub struct Received {
    /// Number of bytes in the buffer; 0 at the end of a stream.
    pub bytes: usize,
    /// They are closed at execve(2).
    pub descriptors: Vec<OwnedFd>,
    /// Bytes or descriptors were lost.
    pub is_truncated: bool,
}

/// Sends bytes with duplicates of `descriptors`. Returns how many bytes were sent; the descriptors go with the first.
///
/// # Errors
/// From sendmsg(2), or there are more than [`MAX_IN_MESSAGE`].
pub fn send_message(socket: BorrowedFd<'_>, bytes: &[u8], descriptors: &[BorrowedFd<'_>], flags: SendFlags) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(rustix::io::retry_on_intr(|| sendmsg(socket, &[IoSlice::new(bytes)], &mut control, flags | SendFlags::NOSIGNAL))?)
}

/// Receives bytes, and the descriptors that come with them.
///
/// # Errors
/// From recvmsg(2).
pub fn receive_message(socket: BorrowedFd<'_>, buffer: &mut [u8], flags: RecvFlags) -> io::Result<Received> {
    let mut space = [MaybeUninit::uninit(); SPACE_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    let got = rustix::io::retry_on_intr(|| recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, flags))?;
    let rights = control.drain().filter_map(|message| if let RecvAncillaryMessage::ScmRights(all) = message { Some(all) } else { None });
    let is_truncated = got.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC);
    Ok(Received { bytes: got.bytes, descriptors: rights.flatten().collect(), is_truncated })
}

/// Sends a duplicate of `descriptor`.
pub fn send(socket: BorrowedFd<'_>, descriptor: BorrowedFd<'_>) -> io::Result<()> {
    send_message(socket, &[1], &[descriptor], SendFlags::empty()).map(drop)
}

/// Waits for a descriptor. `None`: the other end is closed, or has sent none.
pub fn receive(socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    match receive_message(socket, &mut [0], RecvFlags::empty()) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
        result => Ok(result?.descriptors.pop()),
    }
}

/// Raises the limit of open files to the hard limit. The usual soft limit is 1024, and a guest with sockets alone needs about 26.
///
/// # Errors
/// From setrlimit(2).
pub fn raise_limit() -> nix::Result<()> {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)
}

/// Gives the stopped process `pid` a descriptor of `file`, which is closed at execve(2). Returns its number, the lowest that was free.
///
/// # Errors
/// The process has ended, or its hard limit leaves no room for two descriptors.
pub fn pass(stopped: &mut Stopped, pid: i32, file: BorrowedFd<'_>) -> io::Result<u64> {
    let limits = procfs::text(pid, "limits")?;
    let hard = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_ascii_whitespace().nth(1)?.parse().ok());
    let before = prlimit(Pid::from_raw(pid), Resource::Nofile, Rlimit { current: hard, maximum: hard });
    let passed = stopped.with_scratch(|stopped, memory| Ok(pass_by_sockets(stopped, pid, memory, file)));
    if let Ok(before) = before {
        prlimit(Pid::from_raw(pid), Resource::Nofile, before)?;
    }
    passed.map_err(io::Error::other)?
}

fn pass_by_sockets(stopped: &mut Stopped, pid: i32, memory: u64, file: BorrowedFd<'_>) -> io::Result<u64> {
    const WORD: usize = size_of::<u64>();
    let mut call = |number, arguments: &[u64]| stopped.call(number, arguments).map_err(io::Error::other)?;
    let integer = |address: u64| {
        let mut bytes = [0; 4];
        sys::read_memory(pid, address, &mut bytes).map(|_| u64::from(u32::from_ne_bytes(bytes)))
    };
    let (header, control) = (memory + 64, memory + 256);
    call(libc::SYS_socketpair, &[libc::AF_UNIX as u64, (libc::SOCK_DGRAM | libc::SOCK_CLOEXEC) as u64, 0, memory])?;
    let (sender, receiver) = (integer(memory)?, integer(memory + 4)?);
    send(sys::fd_of(pid, sender as i32)?.as_fd(), file)?;
    call(libc::SYS_close, &[sender])?;
    // Without a buffer the byte is discarded.
    let mut message = [0; size_of::<libc::msghdr>() / WORD];
    message[offset_of!(libc::msghdr, msg_control) / WORD] = control;
    message[offset_of!(libc::msghdr, msg_controllen) / WORD] = (size_of::<libc::cmsghdr>() + WORD) as u64;
    sys::write_memory(pid, header, message.map(u64::to_ne_bytes).as_flattened())?;
    call(libc::SYS_recvmsg, &[receiver, header, (libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC) as u64])?;
    call(libc::SYS_close, &[receiver])?;
    if integer(control + offset_of!(libc::cmsghdr, cmsg_type) as u64)? != libc::SCM_RIGHTS as u64 {
        return Err(io::Error::other(format!("PID {pid} cannot receive a descriptor")));
    }
    integer(control + size_of::<libc::cmsghdr>() as u64)
}
