//! Asks whether a destination has other software than home.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use mosix_criu::Criu;
use mosix_protocol::peer::{AfterTrees, Digest, MAX_MESSAGE_BYTES};
use mosix_protocol::software;
use mosix_wire::frame;
use tokio::task::spawn_blocking;

use crate::Node;
use crate::shared_connections::Connection;

/// The software of this node.
#[derive(Clone)]
pub(super) struct Software {
    state_dir: PathBuf,
    criu: Criu,
    /// Longest wait of each node for a scan of its `/usr`. After that the software counts as different.
    pub(super) patience: Duration,
}

impl Software {
    pub(super) fn of(node: &Node) -> Self {
        Self { state_dir: node.config.state_dir.clone(), criu: node.criu.clone(), patience: node.config.connect_timeout() * 3 / 4 }
    }

    /// Whether home must serve its `/usr` to the node at the other end.
    pub(super) async fn differs(&self, stream: &mut impl Connection) -> Result<bool> {
        // The cheaper one first.
        for kind in [Digest::Packages, Digest::Names] {
            let own = self.clone();
            frame::write_frame(stream, &AfterTrees::Software(kind, spawn_blocking(move || own.digest(kind)).await?)).await?;
            if frame::read_frame(stream, MAX_MESSAGE_BYTES).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether guests need the `/usr` of a home with this digest. Blocks.
    pub(super) fn is_other_than(&self, kind: Digest, theirs: Option<&str>) -> bool {
        self.criu.is_static() && theirs.is_none_or(|theirs| self.digest(kind).as_deref() != Some(theirs))
    }

    fn digest(&self, kind: Digest) -> Option<String> {
        match kind {
            Digest::Names => software::names::digest(&self.state_dir, self.patience).or_else(|| {
                tracing::warn!(
                    "the scan of /usr has failed or takes over {:?}, so this node's software counts as different",
                    self.patience
                );
                None
            }),
            Digest::Packages => Some(software::digest(&self.state_dir)),
        }
    }
}
