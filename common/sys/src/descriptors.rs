//! Passes one file descriptor over a Unix socket, with one byte of data.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recvmsg,
    sendmsg,
};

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
