//! The holder's end of a kill stream: passes a guest's held kill(2) to home, and the result to the agent.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_protocol::agent::ToAgent;
use mosix_protocol::agent::kill::{Kill, KillResult};
use mosix_protocol::peer::{MAX_MESSAGE_BYTES, Opening};
use mosix_runtime::Node;
use mosix_runtime::shared_connections::{Connection, open};
use mosix_wire::frame;

use super::group::GuestGroup;
use crate::channels::links::Links;

/// Pause between attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The stream between two calls. It is opened at the first one, since most guests make none.
#[derive(Default)]
pub(crate) struct Kills(Rc<Cell<Option<Box<dyn Connection>>>>);

impl Kills {
    /// Returns at once. The agent sends no further call until it has the result.
    pub(crate) fn forward(&self, kill: Kill, group: &GuestGroup, links: &Links) {
        let Some(agent) = links.agent_sender() else { return };
        let (kept, node, home, id, patience) =
            (self.0.clone(), group.node().clone(), group.home.clone(), group.id(), links.lease().guest());
        tokio::task::spawn_local(async move {
            let asking = async {
                let mut stream = match kept.take() {
                    Some(stream) => stream,
                    None => connect(&node, &home, id, patience).await?,
                };
                frame::write_frame(&mut stream, &kill).await?;
                let result = frame::read_frame(&mut stream, MAX_MESSAGE_BYTES).await?;
                kept.set(Some(stream));
                anyhow::Ok(result)
            };
            let result = tokio::select! { result = asking => result, () = agent.closed() => return };
            let result = result.unwrap_or_else(|error| {
                tracing::debug!(group = id, "{home} does not send a signal of a guest: {error:#}");
                KillResult::Unserved
            });
            let _ = agent.send(ToAgent::Killed(result)).await;
        });
    }
}

/// An outage shorter than `patience` does not end the guest, so it must not change the call's result either.
async fn connect(node: &Node, home: &str, group: u64, patience: Duration) -> Result<Box<dyn Connection>> {
    let begun = Instant::now();
    loop {
        match open(node, home, &Opening::Kills { group }).await {
            Ok(mut stream) => {
                frame::read_frame::<bool>(&mut stream, MAX_MESSAGE_BYTES).await?;
                return Ok(stream);
            }
            Err(error) if begun.elapsed() > patience => return Err(error),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
}
