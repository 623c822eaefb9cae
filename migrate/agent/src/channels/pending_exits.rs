//! Exits of split-off processes that wait for their output. After wait(2) a shell runs the next command, which may write to the same pipe.
//!
//! More output can be under way than the pipe holds, and its reader may call wait(2) first. So the pipe is enlarged after a while, and at
//! once for a process that was killed.

use std::time::{Duration, Instant};

use anyhow::Result;
use mosix_protocol::agent::{End, FromAgent};

use super::channel::Channel;
use crate::control::Sink;

/// Time for which the reader may make room itself. The guest cannot move meanwhile.
const PATIENCE: Duration = Duration::from_secs(2);

/// At most one exit for each placeholder.
#[derive(Default)]
pub(super) struct PendingExits(Vec<Exit>);

struct Exit {
    pid: i32,
    end: End,
    /// The channels with its output.
    pipes: Vec<u16>,
    /// When these are enlarged next.
    deadline: Instant,
}

impl PendingExits {
    /// Home sends the marks of a process directly before its exit, so they are those that no other exit waits for.
    pub(super) fn add(&mut self, pid: i32, end: End, channels: &[Channel], now: Instant) {
        let marked = channels.iter().filter(|channel| channel.bytes_before_exit() > 0).map(Channel::id);
        let pipes = marked.filter(|id| self.0.iter().all(|exit| !exit.pipes.contains(id))).collect();
        self.0.push(Exit { pid, end, pipes, deadline: now + PATIENCE });
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.0.iter().map(|exit| exit.deadline).min()
    }

    /// Reports the exits that need not wait any longer.
    pub(super) fn advance(&mut self, channels: &mut [Channel], now: Instant, shim: &mut impl Sink) -> Result<()> {
        let mut due = self.0.extract_if(.., |exit| exit.is_due(channels, now));
        due.try_for_each(|Exit { pid, end, .. }| shim.send(FromAgent::ExitIsDue { pid, end }))
    }
}

impl Exit {
    fn is_due(&mut self, channels: &mut [Channel], now: Instant) -> bool {
        let mut pipes: Vec<&mut Channel> = channels.iter_mut().filter(|channel| self.pipes.contains(&channel.id())).collect();
        let is_killed = matches!(self.end, End::Signaled { .. });
        if is_killed || now >= self.deadline {
            self.deadline = now + PATIENCE;
            pipes.iter_mut().for_each(|pipe| pipe.enlarge_for_exit());
        }
        is_killed || pipes.iter().all(|pipe| pipe.bytes_before_exit() == 0)
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::agent::{ChannelSpec, Direction};

    use super::*;

    /// The number of reported exits, at once and after the deadline. One process has written `bytes`, and a later one nothing.
    fn reported(bytes: usize, end: End) -> [usize; 2] {
        let spec = ChannelSpec { id: 1, direction: Direction::Input, key: String::new(), place: None };
        let (mut channel, (_, reader)) = Channel::open(spec).unwrap();
        [vec![0; bytes], Vec::new()].into_iter().for_each(|data| channel.deliver(data));
        let (mut exits, mut channels, mut sent, start) = (PendingExits::default(), [channel], Vec::new(), Instant::now());
        exits.add(7, end, &channels, start);
        exits.add(8, End::Exited(0), &channels, start);
        let counts = [start, start + PATIENCE].map(|now| exits.advance(&mut channels, now, &mut sent).map(|()| sent.len()).unwrap());
        assert_eq!((rustix::io::ioctl_fionread(reader), exits.due()), (Ok(bytes as u64), None));
        counts
    }

    #[test]
    fn an_exit_follows_its_output_even_if_nobody_reads() {
        assert_eq!(reported(100, End::Exited(0)), [2, 2]);
        assert_eq!(reported(200_000, End::Exited(0)), [1, 2]);
        assert_eq!(reported(200_000, End::Signaled { signal: libc::SIGTERM, core: false }), [2, 2]);
    }
}
