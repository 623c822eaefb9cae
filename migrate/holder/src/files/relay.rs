//! Relay between a guest's agent and home, for the guest's files that stayed at home. A guest whose deputy is in this shim is served directly.

use std::io;
use std::rc::Rc;

use anyhow::{Context, Result, bail};
use mosix_commit::MigrationId;
use mosix_protocol::peer::Opening;
use mosix_runtime::shared_connections::open;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::Host;

/// Size of the relay buffer; large, because file contents arrive in large messages.
const BUFFER_BYTES: usize = 64 << 10;

/// Relays requests and answers until the agent has ended.
///
/// # Errors
/// The connection to home failed or was closed: the guest has lost its home.
pub(crate) async fn connect(host: Rc<Host>, home: String, stamp: MigrationId, mut agent: UnixStream) -> Result<()> {
    if mosix_home::has(&host.home, stamp) {
        return mosix_home::serve_files(&host.home, stamp, home, Box::new(agent)).await;
    }
    let stream = open(&host.node, &home, &Opening::Files { stamp }).await;
    let stream = stream.context("cannot connect to home's file server")?;
    let (mut answers, mut questions) = tokio::io::split(stream);
    let (mut from_agent, mut to_agent) = agent.split();
    // A failure at the agent's end is no loss of home: the agent has ended, and the guest's exit status may still be on its way.
    tokio::select! {
        end = pass_on(&mut from_agent, &mut questions) => {
            if let End::Writer(error) = end {
                return Err(error).context("the connection for its files broke");
            }
        }
        end = pass_on(&mut answers, &mut to_agent) => {
            if let End::Reader = end {
                bail!("the connection for its files was closed");
            }
        }
    }
    let _ = questions.shutdown().await;
    Ok(())
}

/// The side that has ended a relay.
enum End {
    Reader,
    Writer(io::Error),
}

async fn pass_on(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> End {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let Ok(count @ 1..) = from.read(&mut buffer).await else { return End::Reader };
        let written = async {
            to.write_all(&buffer[..count]).await?;
            to.flush().await
        };
        if let Err(error) = written.await {
            return End::Writer(error);
        }
    }
}
