//! The events of a deputy task, by the component that they concern.

use std::collections::BTreeSet;
use std::sync::Arc;

use mosix_commit::{MigrationId, State};
use mosix_eligibility::eligible::Descriptor;
use mosix_files::trees::Homecoming;
use mosix_pages::Source;
use mosix_protocol::agent::End;
use mosix_protocol::local::MoveError;
use mosix_runtime::agent::OwnFiles;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_transfer::send::Sent;
use tokio::sync::oneshot::Sender;

use crate::channels::ChannelEvent;
use crate::channels::input::Input;
use crate::channels::peer_channel::PeerMessage;
use crate::files::FileEvent;
use crate::migration::link::LinkNews;
use crate::migration::{MigrationEvent, recall};
use crate::processes::splits::{OldGroup, TakeoverRequest};
use crate::processes::stub_handoff::HandoffRequest;
use crate::processes::{MemberEvent, SplitEvent};
use crate::{Connection, MoveOrder};

mosix_runtime::enum_with_released_variants! {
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
    released {
        Move(order: MoveOrder) => Self::Migration(MigrationEvent::Ordered(order)),
        Introduced(id: MigrationId) => Self::Migration(MigrationEvent::Introduced(id)),
        Sent(id: MigrationId, sent: Box<Sent>) => Self::Migration(MigrationEvent::Sent(id, sent)),
        Dumped(id: MigrationId, result: Box<Result<Option<Source>, MoveError>>) => Self::Migration(MigrationEvent::Dumped(id, result)),
        Stubbed(id: MigrationId, result: Result<Vec<i32>, String>) => Self::Migration(MigrationEvent::Stubbed(id, result)),
        Timeout(id: MigrationId, state: State) => Self::Migration(MigrationEvent::Timeout(id, state)),
        Fenced(id: MigrationId) => Self::Migration(MigrationEvent::Fenced(id)),
        BodyGone => Self::Migration(MigrationEvent::BodyGone),
        InputReady(id: u16) => Self::Channel(ChannelEvent::InputReady(id)),
        Input(id: u16, input: Input) => Self::Channel(ChannelEvent::Input(id, input)),
        Written(id: u16, bytes: usize) => Self::Channel(ChannelEvent::Written(id, bytes)),
        Broken(id: u16, _why: Option<String>) => Self::Channel(ChannelEvent::Broken(id)),
        ClientWaiting(id: u16) => Self::Channel(ChannelEvent::ClientWaiting(id)),
        Peer(message: PeerMessage) => Self::Channel(ChannelEvent::Peer(message)),
        Files(id: MigrationId, node: String, stream: Box<dyn Connection>) => Self::File(FileEvent::Connected(id, node, stream)),
        OwnFiles(reply: Sender<OwnFiles>) => Self::File(FileEvent::OwnFiles(reply)),
        Homecoming(agent: i32, reply: Sender<Homecoming>) => Self::File(FileEvent::Homecoming(agent, reply)),
        Unwritten(id: u16, why: String) => Self::File(FileEvent::Unwritten(id, why)),
        Delegating(file: u64, reply: Sender<()>) => Self::File(FileEvent::Delegating(file, reply)),
        ServedClosed(id: u16, reply: Sender<()>) => Self::File(FileEvent::ServedClosed(id, reply)),
        FilesClosed(files: Vec<Descriptor>) => Self::File(FileEvent::Closed(files)),
        Killed(pid: i32) => Self::Member(MemberEvent::Killed(pid)),
        StubHandoff(request: HandoffRequest) => Self::Member(MemberEvent::StubHandoff(request)),
        PrepareSplit(pid: i32, reply: Sender<Result<OldGroup, MoveError>>) => Self::Split(SplitEvent::Prepare(pid, reply)),
        SplitCommitted(request: TakeoverRequest) => Self::Split(SplitEvent::Committed(request)),
        SplitStopped(pid: i32, signal: Option<i32>) => Self::Split(SplitEvent::Stopped(pid, signal)),
        SplitExited(pid: i32, end: End) => Self::Split(SplitEvent::Exited(pid, end)),
        SplitReassigned(pids: BTreeSet<i32>, queue: Arc<SignalQueue>) => Self::Split(SplitEvent::Reassigned(pids, queue)),
    }
}
