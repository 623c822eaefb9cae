//! Exits of split-off processes that wait for their output. After wait(2) a shell runs the next command, which may write to the same pipe.
//!
//! More output can be under way than the pipe holds, and its reader may call wait(2) first. So the pipe is enlarged if the reader stalls, and at
//! once for a process that was killed.

use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_protocol::agent::{End, FromAgent};

use super::channel::Channel;
use crate::control::Sink;

/// A reader that makes no room for this long has stalled.
const STALL: Duration = Duration::from_secs(2);

/// At most one exit for each placeholder.
#[derive(Default)]
pub(super) struct PendingExits {
    exits: Vec<(i32, End)>,
    /// The bytes that were left at the last check, and the time at which that counts as a stall.
    progress: Option<(usize, Instant)>,
}

impl PendingExits {
    pub(super) fn add(&mut self, pid: i32, end: End) {
        self.exits.push((pid, end));
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.progress.map(|(_, due)| due)
    }

    /// Reports the exits that need not wait any longer.
    pub(super) fn advance(&mut self, channels: &mut [Channel], now: Instant, shim: &mut impl Sink) -> Result<()> {
        if self.exits.is_empty() {
            return Ok(());
        }
        let left = |channels: &[Channel]| channels.iter().map(Channel::bytes_before_exit).sum::<usize>();
        let is_killed = |(_, end): &(i32, End)| matches!(end, End::Signaled { .. });
        let has_stalled = self.progress.take_if(|(bytes, due)| *bytes == left(channels) && now >= *due).is_some();
        if has_stalled || self.exits.iter().any(is_killed) {
            channels.iter_mut().for_each(Channel::enlarge_for_exit);
        }
        let left = left(channels);
        let mut due = self.exits.extract_if(.., |exit| left == 0 || is_killed(exit));
        due.try_for_each(|(pid, end)| shim.send(FromAgent::ExitIsDue { pid, end }))?;
        drop(due);
        let unchanged = self.progress.filter(|(bytes, _)| *bytes == left);
        self.progress = (!self.exits.is_empty()).then(|| unchanged.unwrap_or((left, now + STALL)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::agent::{ChannelSpec, Direction};

    use super::*;

    /// The number of reported exits, at once and after a stall. All `bytes` must be in the pipe in the end.
    fn reported(bytes: usize, end: End) -> [usize; 2] {
        let spec = ChannelSpec { id: 1, direction: Direction::Input, key: String::new(), place: None, is_file: false };
        let (mut channel, (_, reader)) = Channel::open(spec).unwrap();
        [vec![0; bytes], Vec::new()].into_iter().for_each(|data| channel.deliver(data));
        let (mut exits, mut channels, mut sent, start) = (PendingExits::default(), [channel], Vec::new(), Instant::now());
        exits.add(7, end);
        let counts = [start, start + STALL].map(|now| exits.advance(&mut channels, now, &mut sent).map(|()| sent.len()).unwrap());
        assert_eq!((rustix::io::ioctl_fionread(reader), exits.due()), (Ok(bytes as u64), None));
        counts
    }

    #[test]
    fn an_exit_follows_its_output_even_if_nobody_reads() {
        assert_eq!(reported(100, End::Exited(0)), [1, 1]);
        assert_eq!(reported(200_000, End::Exited(0)), [0, 1]);
        assert_eq!(reported(200_000, End::Signaled { signal: libc::SIGTERM, core: false }), [1, 1]);
    }
}
