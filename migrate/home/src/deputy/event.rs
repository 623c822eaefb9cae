//! The events of a deputy task, by the component that they concern.

use mosix_commit::MigrationId;

use crate::channels::ChannelEvent;
use crate::files::FileEvent;
use crate::migration::link::LinkNews;
use crate::migration::{MigrationEvent, recall};
use crate::processes::{MemberEvent, SplitEvent};

/// Events of a deputy task.
pub enum Event {
    /// Message from the present or next holder, or the loss of the link to it.
    Link(MigrationId, LinkNews),
    /// Progress of a move.
    Migration(MigrationEvent),
    /// Step of a recall.
    Recall(recall::Step),
    /// Activity on a pipe, a Unix socket or the terminal.
    Channel(ChannelEvent),
    /// Request or report of the file service.
    File(FileEvent),
    /// Request or report about the group's stubs.
    Member(MemberEvent),
    /// Message from the deputy of a related group.
    Split(SplitEvent),
    /// The shim that carries the group's network connections has ended.
    NetworkLost,
    /// This shim ends, and the process with it.
    Stop,
}
