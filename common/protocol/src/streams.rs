//! Opens streams to other nodes, and accepts those of other programs on this one.

use std::time::Duration;

use crate::peer::Opening;
use crate::subject::Subject;
use anyhow::{Result, bail};
use mosix_wire::frame;
use mosix_wire::tls::{Stream, Tls};
use tokio::io::AsyncRead;
use tokio::net::{UnixListener, UnixStream};

/// Length of the answer `true`.
const ANSWER_BYTES: usize = 1;
/// How long a broken stream is resumed if its data can also go through home, or if a process may be frozen until it ends.
const SHORT_PATIENCE: Duration = Duration::from_secs(5);
/// Pause after an error of accept(2), such as running out of descriptors.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Waits for the next connection. Errors are temporary, so it tries again: the connection waits in the kernel meanwhile.
pub async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Opens a stream to a member. The limit is for the connection.
///
/// # Errors
/// It cannot be reached, or it closes the connection.
pub async fn open(tls: &Tls, member: &str, limit: Duration, opening: &Opening) -> Result<Stream> {
    let mut stream = match Subject::of(opening) {
        Some(subject) => tls.connect_about(&subject.to_string(), member, limit).await?,
        None => tls.connect(member, limit).await?,
    };
    if matches!(opening, Opening::Bridge { .. } | Opening::Direct { .. } | Opening::Body { .. }) {
        stream.get_ref().0.limit_patience(SHORT_PATIENCE);
    }
    frame::write_frame(&mut stream, opening).await?;
    Ok(stream)
}

/// Waits for the answer `true`.
///
/// # Errors
/// There is none in time.
pub async fn agrees(stream: &mut (impl AsyncRead + Unpin), limit: Duration) -> Result<()> {
    match tokio::time::timeout(limit, frame::read_frame(stream, ANSWER_BYTES)).await {
        Ok(Ok(true)) => Ok(()),
        Ok(Ok(false) | Err(_)) => bail!("the peer refused the connection"),
        Err(_) => bail!("the peer does not answer"),
    }
}
