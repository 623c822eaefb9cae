//! What a connection is about, readable before its TLS handshake.
//!
//! The connecting node names the subject as a protocol (ALPN) in its first TLS message. The accepting node reads it without taking anything from
//! the connection, and can pass the whole connection to another process, which then does the handshake. The subject is a hint by somebody who has
//! proved nothing yet.

use std::io;
use std::time::Duration;

use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio::time::sleep;

/// Longest first message that is looked at; usual ones have 300 bytes.
const MAX_HELLO_BYTES: usize = 4096;
/// Until the rest of a message that was cut is looked for; then twice as long each time.
const FIRST_PAUSE: Duration = Duration::from_millis(1);

/// The message has not arrived completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Incomplete;

/// Reads the subject of a connection that has come in; `None` if it has none. Call this with a time limit.
///
/// # Errors
/// The connection failed.
pub async fn read(tcp: &TcpStream) -> io::Result<Option<String>> {
    let (mut hello, mut pause) = (vec![0; MAX_HELLO_BYTES], FIRST_PAUSE);
    loop {
        let count = tcp.peek(&mut hello).await?;
        match parse(hello.get(..count).unwrap_or_default()) {
            Ok(subject) => return Ok(subject),
            Err(Incomplete) if count == 0 || count == hello.len() => return Ok(None),
            Err(Incomplete) => sleep(pause).await,
        }
        pause *= 2;
    }
}

/// The subject in the first bytes of a connection. Other errors than [`Incomplete`] are left to the handshake.
///
/// # Errors
/// The message goes on.
pub fn parse(mut hello: &[u8]) -> Result<Option<String>, Incomplete> {
    let mut acceptor = Acceptor::default();
    while !hello.is_empty() {
        if !acceptor.read_tls(&mut hello).is_ok_and(|count| count > 0) {
            return Ok(None);
        }
    }
    match acceptor.accept() {
        Ok(None) => Err(Incomplete),
        Ok(Some(accepted)) => {
            let hello = accepted.client_hello();
            Ok(hello.alpn().and_then(|mut protocols| String::from_utf8(protocols.next()?.to_vec()).ok()))
        }
        Err(_) => Ok(None),
    }
}
