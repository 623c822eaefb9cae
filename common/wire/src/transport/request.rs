//! The messages that resume a stream, and their way from a node's port to the process that has the stream.
//!
//! ```text
//! client                                 the server's port             server
//!  | -- MAGIC, role, ID, attempt, MAC --> | -- passes the connection --> |  pauses
//!  | <------------------------------------------ ALIVE, bytes received - |
//!  | -- bytes received, and the rest of the stream --------------------> |
//! ```
//!
//! Each end listens on an abstract Unix socket that is named by its role and the stream's ID. The socket disappears with the stream or its process;
//! then the port answers [`GONE`]. A server whose connection broke asks the client's port in the same way whether the client still exists.
//!
//! ID and key of the MAC are exported from the TLS session. The number of the attempt rises, so a recorded request is worthless. The counts have no
//! MAC: TLS rejects a stream that continues at the wrong byte.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use data_encoding::HEXLOWER;
use mosix_sys::descriptors;
use ring::hmac;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpStream, UnixListener, UnixStream};

use super::Role;

/// No TLS record begins with this letter.
const MAGIC: &[u8; 8] = b"MOSIXRE1";
const ID_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
const MAC_BYTES: usize = 32;
pub(crate) const SECRET_BYTES: usize = ID_BYTES + KEY_BYTES;

const GONE: u8 = 0;
const ALIVE: u8 = 1;

/// What both ends of a stream know.
pub(super) struct Secret {
    id: Vec<u8>,
    key: hmac::Key,
}

fn socket_name(role: u8, id: &[u8]) -> String {
    format!("\0mosix-stream/{role}/{}", HEXLOWER.encode(id))
}

/// Anybody can bind or reach an abstract name.
fn is_own_user(socket: &UnixStream) -> bool {
    socket.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
}

impl Secret {
    pub(super) fn new(bytes: &[u8; SECRET_BYTES]) -> Self {
        let (id, key) = bytes.split_at(ID_BYTES);
        Self { id: id.to_vec(), key: hmac::Key::new(hmac::HMAC_SHA256, key) }
    }

    pub(super) fn listen(&self, role: Role) -> io::Result<UnixListener> {
        UnixListener::bind(socket_name(role as u8, &self.id))
    }

    /// Sends a request for the end with this role. Returns whether that exists.
    async fn ask(&self, tcp: &mut TcpStream, role: Role, rest: &[u8]) -> io::Result<bool> {
        tcp.write_all(&[MAGIC, &[role as u8][..], &self.id, rest].concat()).await?;
        match tcp.read_u8().await? {
            GONE => Ok(false),
            ALIVE => Ok(true),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// For the server: whether the client exists.
    pub(super) async fn ask_for_client(&self, tcp: &mut TcpStream) -> io::Result<bool> {
        self.ask(tcp, Role::Client, &[]).await
    }

    /// For the client: returns how much the server has received, or `None` if it is gone.
    pub(super) async fn ask_to_resume(&self, tcp: &mut TcpStream, attempt: u64) -> io::Result<Option<u64>> {
        let attempt = attempt.to_be_bytes();
        let proof = [&attempt, hmac::sign(&self.key, &attempt).as_ref()].concat();
        if self.ask(tcp, Role::Server, &proof).await? { tcp.read_u64().await.map(Some) } else { Ok(None) }
    }

    /// For the server: reads the rest of a request, and returns the number of the attempt.
    pub(super) async fn read_attempt(&self, tcp: &mut TcpStream) -> io::Result<u64> {
        let (attempt, mut mac) = (tcp.read_u64().await?, [0; MAC_BYTES]);
        tcp.read_exact(&mut mac).await?;
        hmac::verify(&self.key, &attempt.to_be_bytes(), &mac).map_err(|_| ErrorKind::PermissionDenied)?;
        Ok(attempt)
    }
}

/// For the server: answers a request, and returns how much the client has received.
pub(super) async fn answer(tcp: &mut TcpStream, received: u64) -> io::Result<u64> {
    tcp.write_all(&[&[ALIVE][..], &received.to_be_bytes()].concat()).await?;
    tcp.read_u64().await
}

/// Whether a connection that has come in is for [`route`], and no TLS connection. Takes nothing from it. Call this with a time limit.
///
/// # Errors
/// The connection failed.
pub async fn is_request(tcp: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(tcp.peek(&mut first).await? == 1 && first[0] == MAGIC[0])
}

/// Passes a connection that resumes a stream to the process which has that stream. Call this with a time limit.
///
/// # Errors
/// The connection failed, or carries no such request.
pub async fn route(mut tcp: TcpStream) -> io::Result<()> {
    let mut header = [0; MAGIC.len() + 1 + ID_BYTES];
    tcp.read_exact(&mut header).await?;
    let Some([role, id @ ..]) = header.strip_prefix(MAGIC) else { return Err(ErrorKind::InvalidData.into()) };
    let owner = match UnixStream::connect(socket_name(*role, id)).await {
        Ok(owner) => Some(owner).filter(is_own_user),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => None,
        Err(error) => return Err(error),
    };
    let Some(owner) = owner else {
        tcp.write_u8(GONE).await?;
        // Closing with unread bytes would reset the connection, and could discard the answer.
        return tokio::io::copy(&mut tcp.take(u64::from(u8::MAX)), &mut tokio::io::sink()).await.map(drop);
    };
    if *role == Role::Client as u8 {
        return tcp.write_u8(ALIVE).await;
    }
    pass_descriptor(&owner, &tcp).await
}

/// Waits for a connection that [`route`] passes.
pub(super) async fn next(listener: &UnixListener) -> TcpStream {
    /// The port sends the connection at once; after an error of accept(2), such as running out of descriptors, it waits in the kernel.
    const PAUSE: Duration = Duration::from_millis(100);
    loop {
        let Ok((port, _)) = listener.accept().await else {
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        if is_own_user(&port)
            && let Ok(Ok(Some(connection))) = tokio::time::timeout(10 * PAUSE, take_descriptor(&port)).await
            && let Ok(tcp) = TcpStream::from_std(connection.into())
        {
            return tcp;
        }
    }
}

/// Sends a descriptor to another process.
///
/// # Errors
/// Writing to the socket fails.
pub async fn pass_descriptor(to: &UnixStream, descriptor: impl AsFd) -> io::Result<()> {
    to.async_io(Interest::WRITABLE, || descriptors::send(to.as_fd(), descriptor.as_fd())).await
}

/// Receives a descriptor of [`pass_descriptor`]; `None`: the peer has closed the socket without one.
///
/// # Errors
/// Reading from the socket fails.
pub async fn take_descriptor(from: &UnixStream) -> io::Result<Option<OwnedFd>> {
    from.async_io(Interest::READABLE, || descriptors::receive(from.as_fd())).await
}
