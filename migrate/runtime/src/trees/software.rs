//! Asks whether a destination has other software than home.
//!
//! A question is the name of a probe file, with home's digest at its end. A node claims to see that file if its guests need home's `/usr`. An
//! older node, which does not know the question, sees no such file.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use mosix_criu::Criu;
use mosix_protocol::peer::{AfterTrees, MAX_MESSAGE_BYTES};
use mosix_protocol::software;
use mosix_wire::frame;
use tokio::task::spawn_blocking;

use crate::Node;
use crate::shared_connections::Connection;

const OTHER_PACKAGES: &str = "software-other-than-";
const OTHER_NAMES: &str = "names-other-than-";
/// The cheaper one first.
const QUESTIONS: [&str; 2] = [OTHER_PACKAGES, OTHER_NAMES];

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
        for question in QUESTIONS {
            let own = self.clone();
            let digest = spawn_blocking(move || own.digest(question)).await?.unwrap_or_default();
            frame::write_frame(stream, &AfterTrees::Files(vec![format!("{question}{digest}")])).await?;
            if frame::read_frame::<Vec<bool>>(stream, MAX_MESSAGE_BYTES).await? == [true] {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// `None` if this name is no such question. Blocks.
    pub(super) fn answer(&self, file: &str) -> Option<bool> {
        let (question, theirs) = QUESTIONS.into_iter().find_map(|question| Some((question, file.strip_prefix(question)?)))?;
        Some(self.criu.is_static() && self.digest(question).as_deref() != Some(theirs))
    }

    fn digest(&self, question: &str) -> Option<String> {
        match question {
            OTHER_NAMES => software::names::digest(&self.state_dir, self.patience).or_else(|| {
                tracing::warn!(
                    "the scan of /usr has failed or takes over {:?}, so this node's software counts as different",
                    self.patience
                );
                None
            }),
            _ => Some(software::digest(&self.state_dir)),
        }
    }
}
