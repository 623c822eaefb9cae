//! The state of a group's file service, and the descriptors that its stubs have yet to close.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::Result;
use mosix_api::stored::layout::Descriptor;
use mosix_commit::MigrationId;
use mosix_eligibility::eligible::{Channel, Plan};
use mosix_files::trees::Homecoming;
use mosix_runtime::Node;
use mosix_runtime::agent::OwnFiles;
use mosix_stub::ShownFiles;
use tokio::sync::{mpsc, oneshot};

use super::calls::Calls;
use super::served::{Connection, Served};
use super::used_files::Activity;
use crate::Event;
use crate::order::Collector;

/// Events of the file service.
pub enum FileEvent {
    /// The named node connects for the group's files.
    Connected(MigrationId, String, Box<dyn Connection>),
    /// The guest is about to come home, and asks for its files.
    OwnFiles(oneshot::Sender<OwnFiles>),
    /// The agent with this PID is about to restore the guest at home.
    Homecoming(i32, oneshot::Sender<Homecoming>),
    /// Some of the guest's output to this served file could not be written.
    Unwritten(u16, String),
    /// The locks of the file with this inode number, which the guest has open by path, are to be delegated. The sender is answered when the stubs' own
    /// descriptors do not prevent that.
    Delegating(u64, oneshot::Sender<()>),
    /// The guest has closed a file that is served from home. The sender is answered when the stubs have closed it, too.
    ServedClosed(u16, oneshot::Sender<()>),
    /// The guest has closed these files, which it had opened by path.
    Closed(Vec<Descriptor>),
    /// Asks for the state of the served directories.
    Activity(oneshot::Sender<Activity>),
    /// A stub is to show other files. The sender is answered unless that must be repeated.
    Show(i32, Box<ShownFiles>, oneshot::Sender<()>),
}

#[derive(Default)]
pub(crate) struct Files {
    /// Set from the first move until the group has ended.
    served: Option<Rc<Served>>,
    calls: Rc<Calls>,
    /// Channels that the guest has closed, but the stubs have not yet.
    closed_channels: BTreeSet<u16>,
    /// The same for files other than channels.
    closed_files: BTreeSet<Descriptor>,
}

impl Files {
    /// See [`Served::open`].
    pub(crate) fn open(&mut self, plan: &Plan, node: &Node, events: mpsc::Sender<Event>, collector: Rc<Collector>) -> Result<()> {
        self.served = Some(Rc::new(Served::open(plan, node, events, self.calls.clone(), collector)?));
        Ok(())
    }

    pub(crate) fn close(&mut self) {
        if let Some(served) = self.served.take() {
            served.close();
        }
    }

    pub(crate) fn served(&self) -> Option<&Rc<Served>> {
        self.served.as_ref()
    }

    pub(crate) fn calls(&self) -> &Calls {
        &self.calls
    }

    pub(crate) fn channel_closed(&mut self, id: u16) {
        self.closed_channels.insert(id);
    }

    pub(super) fn files_closed(&mut self, files: impl IntoIterator<Item = Descriptor>) {
        self.closed_files.extend(files);
    }

    /// Takes the descriptors that these `stubs` have for closed channels, each with its channel.
    pub(super) fn take_closed_channels(&mut self, channels: &[Channel], stubs: &BTreeSet<i32>) -> Vec<(u16, Descriptor)> {
        let closed = std::mem::take(&mut self.closed_channels);
        let channels = channels.iter().filter(|channel| closed.contains(&channel.id));
        channels.flat_map(|channel| channel.fds.iter().map(|end| (channel.id, *end))).filter(|(_, end)| stubs.contains(&end.pid)).collect()
    }

    /// Takes the descriptors that these `stubs` have for closed files, by PID. A descriptor of a channel is closed only with that channel.
    pub(super) fn take_closed_files(&mut self, channels: &[Channel], stubs: &BTreeSet<i32>) -> BTreeMap<i32, BTreeSet<i32>> {
        let is_open = |file: &Descriptor| stubs.contains(&file.pid) && !channels.iter().any(|channel| channel.fds.contains(file));
        let mut by_stub = BTreeMap::<i32, BTreeSet<i32>>::new();
        for Descriptor { pid, fd } in std::mem::take(&mut self.closed_files).into_iter().filter(is_open) {
            by_stub.entry(pid).or_default().insert(fd);
        }
        by_stub
    }
}

#[cfg(test)]
mod tests {
    use mosix_eligibility::eligible::ChannelKind;

    use super::*;

    #[test]
    fn live_stubs_close_each_descriptor_once() {
        let end = |pid, fd| Descriptor { pid, fd };
        let pipe = |id, fds| Channel { id, kind: ChannelKind::PipeIn, key: String::new(), external: None, fds };
        let (channels, stubs) = ([pipe(0, vec![end(10, 0), end(11, 0)]), pipe(1, vec![end(10, 1)])], BTreeSet::from([10]));
        let mut files = Files::default();
        files.channel_closed(0);
        files.files_closed([end(10, 1), end(10, 5), end(11, 5)]);
        assert_eq!(files.take_closed_channels(&channels, &stubs), [(0, end(10, 0))]);
        assert_eq!(files.take_closed_files(&channels, &stubs), [(10, [5].into())].into());
        assert!(files.take_closed_channels(&channels, &stubs).is_empty() && files.take_closed_files(&channels, &stubs).is_empty());
    }
}
