//! Asks home to take a guest back that waits in a call which only home can run.

use std::rc::Rc;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_protocol::agent::HeldCall;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_runtime::shared_connections::open;
use mosix_runtime::{Node, peers};
use mosix_wire::capabilities::Capability;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;

use crate::Host;
use crate::task::Event;

/// Runs until the guest has left this node, or must stay.
pub(crate) async fn run(node: Rc<Node>, home: String, stamp: MigrationId, call: HeldCall, events: mpsc::Sender<Event>) {
    let why = format!("{} must run on the home node", call.text);
    let asking = async {
        let mut failure = "its home runs a release without recalls".to_owned();
        if node.homes.has(stamp.group, Capability::Recall) {
            match ask(&node, &home, &Opening::Recall { stamp, call }).await {
                Ok(result) => return result,
                // The link may work even if no new connection does.
                Err(error) => failure = format!("{error:#}"),
            }
        }
        peers::evict(async || drop(events.send(Event::Evict { why: why.clone() }).await)).await;
        Err(failure)
    };
    tokio::select! {
        result = asking => if let Err(error) = result {
            tracing::warn!(group = stamp.group, "{why}, and fails: {error}");
            let _ = events.send(Event::RecallFailed).await;
        },
        () = events.closed() => {}
    }
}

/// Serves an [`Opening::OverdueRecall`] from `home`.
///
/// # Errors
/// Writing to the stream fails.
pub async fn serve_overdue_recall(host: &Host, mut stream: Stream, home: &str, group: u64) -> Result<()> {
    let events = host.guests.borrow().get(&group).filter(|guest| guest.info.borrow().home == home).map(|guest| guest.events.clone());
    let Some(events) = events else { return Ok(()) };
    frame::write_frame(&mut stream, &true).await?;
    // An error means that the guest has left.
    let _ = events.send(Event::OverdueRecall(true)).await;
    tokio::select! {
        () = events.closed() => {}
        _ = stream.read_u8() => drop(events.send(Event::OverdueRecall(false)).await),
    }
    Ok(())
}

pub(crate) async fn ask(node: &Node, home: &str, opening: &Opening) -> Result<Result<(), String>> {
    let mut stream = open(node, home, opening).await?;
    Ok(frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await?)
}
