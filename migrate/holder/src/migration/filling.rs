//! The destination's part of a [post-copy](mosix_transfer::postcopy), and the time until a guest has all its memory.

use std::path::Path;

use anyhow::{Context, Result, bail};
use mosix_api::control::PostCopy;
use mosix_commit::MigrationId;
use mosix_protocol::peer::Lease;
use mosix_runtime::Node;
use mosix_transfer::postcopy::{PageStream, PageStreams, Pager, Starved};
use mosix_wire::tls::{PeerName, Stream};

use super::arrival::ArrivalEvent;
use crate::Host;

/// The memory that a guest gets after its start.
#[derive(Default)]
pub(super) struct Filling {
    streams: PageStreams,
    /// Set while pages are fetched from the source.
    pager: Option<Pager>,
    /// Set when they have been.
    figures: Option<PostCopy>,
    /// The agent has reported that the guest runs.
    is_running: bool,
}

impl Filling {
    pub(super) fn add(&mut self, stream: PageStream) {
        self.streams.add(stream);
    }

    /// The images are complete. If they have deferred pages, starts the pager and returns its result.
    pub(super) fn start(
        &mut self,
        images_dir: &Path,
        node: &Node,
        lease: Lease,
    ) -> Result<Option<impl Future<Output = Result<PostCopy, Starved>> + use<>>> {
        let started = std::mem::take(&mut self.streams).start(images_dir, node.config.move_timeout(), lease.home())?;
        let (pager, result) = started.unzip();
        self.pager = pager;
        Ok(result)
    }

    pub(super) fn fetched(&mut self, figures: PostCopy) {
        (self.pager, self.figures) = (None, Some(figures));
    }

    pub(super) fn set_running(&mut self) {
        self.is_running = true;
    }

    pub(super) fn figures(&self) -> Option<PostCopy> {
        self.figures
    }

    /// Whether the guest runs, and has all its memory.
    pub(super) fn is_complete(&self) -> bool {
        self.is_running && self.pager.is_none()
    }
}

/// Accepts or refuses a page stream from the source of an offered group.
///
/// # Errors
/// The group was not offered, `peer` is not its source, or the stream has failed.
pub async fn receive_page_stream(host: &Host, stamp: MigrationId, peer: &PeerName, stream: Stream, is_urgent: bool) -> Result<()> {
    let (events, freezer) = {
        let guests = host.guests.borrow();
        let guest =
            guests.get(&stamp.group).filter(|guest| guest.stamp == stamp).context("a post-copy of a process that was not offered")?;
        if guest.source != peer.name {
            bail!("{} offered pages that were expected from {}", peer.name, guest.source);
        }
        (guest.events.clone(), guest.freezer.clone())
    };
    let verdict = host.node.check_post_copy();
    if let Some(stream) = PageStream::accept(stream, is_urgent, verdict, freezer).await? {
        let _ = events.send(ArrivalEvent::PageStream(Box::new(stream)).into()).await;
    }
    Ok(())
}
