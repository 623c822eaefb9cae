//! The streams to a lender. They survive resets and outages for a lease, so their end means that its copies are lost.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use mosix_protocol::paging::SUBJECT;
use mosix_wire::tls::Tls;
use tokio::sync::mpsc;

use super::place::{Call, Lanes};
use crate::wire::{self, Lane, Opening};

/// Passes calls to the lender on `node` until one of the streams ends.
pub(super) async fn run(tls: Tls, node: String, limit: Duration, [fault, ahead, write]: Lanes) {
    let loan = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() << 32 | u128::from(std::process::id());
    let lane = |lane, calls| relay(&tls, &node, limit, Opening { loan, lane }, calls);
    if let Err(error) = tokio::try_join!(lane(Lane::Fault, fault), lane(Lane::ReadAhead, ahead), lane(Lane::Write, write)) {
        tracing::info!("the connection to the lender on {node} has ended: {error:#}");
    }
}

async fn relay(tls: &Tls, node: &str, limit: Duration, opening: Opening, mut calls: mpsc::UnboundedReceiver<Call>) -> Result<()> {
    let mut stream = tls.connect_about(SUBJECT, node, limit).await?;
    wire::send(&mut stream, &opening, &[]).await?;
    if opening.lane == Lane::ReadAhead {
        stream.get_ref().0.yield_to_others();
    }
    let ((mut reader, mut writer), (sent, mut unanswered)) = (tokio::io::split(stream), mpsc::unbounded_channel());
    let ask = async {
        while let Some(Call { request, contents, reply }) = calls.recv().await {
            let _ = sent.send(reply);
            wire::send(&mut writer, &request, &contents).await?;
        }
        Ok(())
    };
    let listen = async {
        loop {
            let answer = wire::receive(&mut reader).await?;
            // The other copy may have answered first.
            let _ = unanswered.try_recv().context("it has sent an answer without a request")?.send(answer);
        }
    };
    tokio::select! { result = ask => result, result = listen => result }
}
