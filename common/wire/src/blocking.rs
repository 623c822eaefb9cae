//! The same authenticated connection, for a thread that blocks.
//!
//! The memory of a process is read, sent, received and written by threads of their own: page after page through an event loop would cost a
//! switch each, and the last ones are sent while the process stands still. A connection is made and greeted as usual ([`crate::tls`]) and
//! then handed over whole, with what TLS has already received.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use rustls::{ClientConnection, ServerConnection, StreamOwned};

use crate::tls::Stream;
use crate::transport::{Blocking, Owner};

/// An authenticated, encrypted connection with blocking reads and writes.
#[derive(Debug)]
pub struct BlockingStream {
    tls: Side,
    owner: Arc<Owner>,
}

#[derive(Debug)]
enum Side {
    Client(Box<StreamOwned<ClientConnection, Blocking>>),
    Server(Box<StreamOwned<ServerConnection, Blocking>>),
}

/// Ends a [`BlockingStream`] from another thread: whoever reads or writes gets an error.
#[derive(Debug)]
pub struct Breaker(Arc<Owner>);

impl BlockingStream {
    /// Takes a connection over. A read or write that makes no progress for `patience` fails.
    ///
    /// # Errors
    /// None at present.
    pub fn new(stream: Stream, patience: Duration) -> io::Result<Self> {
        stream.get_ref().0.yield_to_others();
        Ok(Self::urgent(stream, patience))
    }

    /// The same for short messages that must not wait: its receive window is not limited.
    pub fn urgent(stream: Stream, patience: Duration) -> Self {
        match stream {
            Stream::Client(stream) => {
                let (transport, connection) = stream.into_inner();
                let stream = StreamOwned::new(connection, transport.into_blocking(patience));
                Self { owner: stream.sock.owner.clone(), tls: Side::Client(Box::new(stream)) }
            }
            Stream::Server(stream) => {
                let (transport, connection) = stream.into_inner();
                let stream = StreamOwned::new(connection, transport.into_blocking(patience));
                Self { owner: stream.sock.owner.clone(), tls: Side::Server(Box::new(stream)) }
            }
        }
    }

    /// The means to end it from elsewhere.
    ///
    /// # Errors
    /// None at present.
    pub fn breaker(&self) -> io::Result<Breaker> {
        Ok(Breaker(self.owner.clone()))
    }

    /// Says that nothing more will be written, and waits until the peer has done the same (and with that has read everything).
    ///
    /// # Errors
    /// The connection broke, or the peer went on sending.
    pub fn finish(mut self) -> io::Result<()> {
        match &mut self.tls {
            Side::Client(stream) => stream.conn.send_close_notify(),
            Side::Server(stream) => stream.conn.send_close_notify(),
        }
        self.flush()?;
        match self.read(&mut [0])? {
            0 => Ok(()),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent data after the end of the transfer")),
        }
    }
}

impl Breaker {
    /// Bytes that have been read from the connection.
    pub fn received_bytes(&self) -> u64 {
        self.0.received_bytes()
    }

    /// Ends the connection; ended ones stay so.
    pub fn cut(&self) {
        self.0.cut();
    }
}

impl Read for BlockingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.tls {
            Side::Client(stream) => stream.read(buffer),
            Side::Server(stream) => stream.read(buffer),
        }
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            Side::Client(stream) => stream.write(bytes),
            Side::Server(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.tls {
            Side::Client(stream) => stream.flush(),
            Side::Server(stream) => stream.flush(),
        }
    }
}
