//! Asks home to take a guest back that waits in a call which only home can run.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_protocol::agent::HeldCall;
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_runtime::Node;
use mosix_runtime::shared_connections::open;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;

use crate::Host;
use crate::task::Event;

/// An eviction has no answer, so it is requested this often, at this interval.
const EVICTIONS: u32 = 60;
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the guest has left this node, or must stay.
pub(crate) async fn run(node: Rc<Node>, home: String, stamp: MigrationId, call: HeldCall, events: mpsc::Sender<Event>) {
    let why = format!("{} must run on the home node", call.text);
    let asking = async {
        let error = match ask(&node, &home, &Opening::Recall { stamp, call }).await {
            Ok(result) => return result,
            Err(error) => error,
        };
        // The link may work even if no new connection does.
        for _ in 0..EVICTIONS {
            let _ = events.send(Event::Evict { why: why.clone() }).await;
            tokio::time::sleep(EVICTION_INTERVAL).await;
        }
        Err(format!("{error:#}"))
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
