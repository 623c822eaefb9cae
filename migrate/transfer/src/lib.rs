//! Transfer of a body (the processes of a group): first memory while the processes run, then the remaining pages, then CRIU's images.
//!
//! Each move uses one TLS connection from the node that holds the body to the target, with one blocking thread at each end:
//!
//! ```text
//! send                                    receive
//!   Opening::Body, Form       ------->      (event loop), then the thread
//!   pages (mosix_pages::wire) ------->      into windows of the waiting CRIU, or the store
//!      ... rounds while it runs ... the last one while it is frozen
//!   File, its bytes; ...      ------->      into the image folder
//!   End                       ------->      checks that everything has arrived; only then does CRIU continue
//! ```
//!
//! The memory of all processes of a tree is tracked, and shared memory is sent once, as segments. Pages that a child still shares with its
//! parent since fork(2) are not sent at all if the target can let the child inherit them.
//!
//! A process that writes faster than the link carries leaves its changed pages at the source, and fetches them when it runs: [`postcopy`].
//!
//! [`send`] also triggers the dump. CRIU is run by a [`send::Dumper`]: by home's shim itself, or at a hop by the agent. If one
//! of the two ends has no [`Precopy`], the images contain the memory, and all of it is
//! sent in the blackout.

pub mod admitted;
pub mod checkpoint;
pub mod clock;
mod cpu_limit;
pub mod downtime_limits;
mod dump_inputs;
pub mod exec;
pub mod failure;
pub mod far;
pub mod files;
pub mod follow;
pub mod haste;
mod live_state;
mod local_flush;
mod mappings;
pub mod members;
pub mod page_target;
pub mod postcopy;
mod precopy;
pub mod receive;
pub mod remote_flush;
pub mod room;
mod rounds;
mod saved_registers;
pub mod send;
pub mod spill;

use std::time::Duration;

use anyhow::Result;
use mosix_commit::MigrationId;
use mosix_protocol::peer::Opening;
use mosix_protocol::streams;
use mosix_wire::tls::{Stream, Tls};
pub use precopy::Precopy;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_blocking};
use tracing::Span;

/// Connects to the target. This is the first step of a transfer, so that the TLS handshake is not part of the blackout.
///
/// # Errors
/// The target cannot be reached within `timeout`.
pub async fn open(tls: &Tls, target: &str, stamp: MigrationId, timeout: Duration) -> Result<Stream> {
    streams::open(tls, target, timeout, &Opening::Body { stamp }).await
}

/// Log span of a move: its ID is the same on all nodes.
pub fn span(stamp: MigrationId) -> Span {
    tracing::info_span!("move", id = %stamp)
}

/// Runs blocking work of a move on a helper thread, within the current log span.
pub fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let span = Span::current();
    spawn_blocking(move || span.in_scope(work))
}

/// First message on the connection, after its opening.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Form {
    /// A page stream follows, and CRIU's images have no memory contents.
    pub(crate) pages: bool,
}

/// Subfolder of the image folder with the parent images, from which CRIU takes the pages that are in no window.
pub(crate) const STORE_DIR: &str = "store";
/// CRIU's name for the link from an image folder to its parent images.
pub(crate) const PARENT_LINK: &str = "parent";
