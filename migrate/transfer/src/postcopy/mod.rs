//! Post-copy: the process resumes at the destination without the pages that it has changed last, and fetches them from the source.
//!
//! ```text
//! source                                     destination
//! supply: opens two streams       ------->   pager: accepts them, and starts the keeper
//! deferred: lists the pages       ------->   marks them as lazy for CRIU, which restores the process without them
//! supply: one thread each stream  <------>   fetch: one thread each stream, for the pager of mosix_criu::lazy
//! frees the memory                <-------   closes the streams
//! ```
//!
//! The destination asks for every page, so the source keeps no account. Page faults have a stream of their own, and do not wait behind the
//! rest. Both streams outlive their TCP connections, and threads wait for their pages meanwhile.
//!
//! No page is read as zeros, because a userfaultfd is closed only when nothing is missing or the guest is dead: see [`keeper`]. No page is read
//! in an old state, because CRIU empties what the pre-copy has left in the place of a lazy page. `mosix_commit` specifies the failures.

pub(crate) mod deferred;
mod fetch;
pub mod keeper;
mod pager;
mod supply;

use anyhow::{Context, Result, ensure};
use mosix_config::Moving;
use mosix_wire::frame;
use mosix_wire::tls::Stream;
pub use pager::{PageStream, PageStreams, Pager, Stage, Starved};
pub use supply::{Route, Supplier, Supply};

use crate::Precopy;

/// Why this node cannot be the destination of a post-copy.
///
/// # Errors
/// The reason, for users.
pub fn check_destination(config: &Moving, precopy: Result<Precopy, String>) -> Result<()> {
    ensure!(config.max_freeze_ms > 0, "moving.max_freeze_ms is 0");
    precopy.map_err(anyhow::Error::msg).context("pre-copy is not in use")?;
    check_kernel()
}

fn check_kernel() -> Result<()> {
    mosix_pages::address_space::check_support().context("the kernel does not allow userfaultfd (CONFIG_USERFAULTFD, CAP_SYS_PTRACE)")
}

/// Answers a source that has opened a page stream. After a refusal it sends all memory in the freeze.
///
/// # Errors
/// The stream has failed.
pub async fn answer(stream: &mut Stream, verdict: Result<(), String>) -> Result<()> {
    Ok(frame::write_frame(stream, &verdict).await?)
}
