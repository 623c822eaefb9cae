//! The streams between daemons that work whatever their [protocol numbers](mosix_wire::frame::UNNUMBERED) are.
//!
//! The connecting node sends a [`Purpose`]. All messages are JSON, and only grow.

use std::time::Duration;

use anyhow::Result;
use mosix_wire::cluster::SignedMembers;
use mosix_wire::frame;
use mosix_wire::tls::{Stream, Tls};
use serde::{Deserialize, Serialize};

/// Maximum size of a [`Purpose`], which may contain the list of members.
pub const MAX_PURPOSE_BYTES: usize = 8 << 20;

/// First message of such a stream.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// One question or order about the list of members, and one answer.
    Membership(Box<Notice>),
    /// A call about jobs, or a handover. `mosixd`'s module `jobs::peers` describes the stream.
    Jobs,
    /// Home keeps a checkpoint on this node, too. `mosixd`'s module `checkpoints::copies` describes the stream.
    Checkpoint,
}

/// Question or order about the list of members.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// A new list. The answer is `true`.
    News(SignedMembers),
    /// Asks for a list newer than this version. The answer is that list, or `None`.
    Since(u64),
    /// Asks whether this node holds the cluster's authority. The answer is a `bool`.
    IsAuthority,
    /// The sender leaves the cluster. The authority answers `true` after it has removed the sender; any other node answers `false`.
    Leave,
}

/// Opens such a stream to a member. The limit is for the connection.
///
/// # Errors
/// The member cannot be reached, or closes the connection.
pub async fn open(tls: &Tls, member: &str, limit: Duration, purpose: &Purpose) -> Result<Stream> {
    let mut stream = tls.connect_unnumbered(member, limit).await?;
    frame::write_json(&mut stream, purpose).await?;
    Ok(stream)
}
