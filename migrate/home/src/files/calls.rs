//! Counts a remote group's requests to home, by channel. `mosixd` uses the count to judge whether the group spends its time waiting for home.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use mosix_eligibility::eligible::Channel;

use super::libraries::Libraries;

/// Request counts of one group, with at most one entry per channel.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    total: Cell<u64>,
    /// Requests by channel since the last call of [`Self::busiest`].
    recent: RefCell<BTreeMap<u16, u64>>,
    pub(super) libraries: RefCell<Libraries>,
}

impl Calls {
    /// Counts a request on this channel. One-way messages are not counted, because the group does not wait for them.
    pub(crate) fn note(&self, channel: u16) {
        self.add(channel, 1);
    }

    /// Counts several at once.
    pub(crate) fn add(&self, channel: u16, count: u64) {
        self.total.update(|total| total + count);
        *self.recent.borrow_mut().entry(channel).or_default() += count;
    }

    /// Number of requests so far.
    pub(crate) fn total(&self) -> u64 {
        self.total.get()
    }

    /// The channel with the most requests since the last call, named as in a stub's `/proc/PID/fd`: a path, or `pipe:[5]`. A library, if the
    /// group was loading some.
    pub(crate) fn busiest(&self, channels: &[Channel]) -> Option<String> {
        let recent = self.recent.take();
        if let Some(library) = self.libraries.borrow_mut().take_recent(recent.values().sum()) {
            return Some(library);
        }
        let (id, _) = recent.into_iter().max_by_key(|(_, count)| *count)?;
        let end = channels.iter().find(|channel| channel.id == id)?.fds.first()?;
        let link = std::fs::read_link(format!("/proc/{}/fd/{}", end.pid, end.fd)).ok()?;
        Some(link.to_string_lossy().into_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use mosix_api::stored::layout::Descriptor;
    use mosix_eligibility::eligible::ChannelKind;

    use super::*;

    #[test]
    fn the_most_requested_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jobs.db");
        let file = std::fs::File::create(&path).unwrap();
        let end = Descriptor { pid: std::process::id() as i32, fd: file.as_raw_fd() };
        let kind = ChannelKind::PipeOut { alone: true };
        let channels = [Channel { id: 3, kind, key: String::new(), external: None, fds: vec![end] }];
        let calls = Calls::default();
        [3, 3, 3, 4, 4].into_iter().for_each(|id| calls.note(id));
        assert_eq!((calls.busiest(&channels), calls.total()), (Some(path.display().to_string()), 5));
        calls.note(4);
        assert_eq!((calls.busiest(&channels), calls.busiest(&channels)), (None, None), "of another channel nothing is known");
    }
}
