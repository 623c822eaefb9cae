//! The deputy's event queue.
//!
//! A guest can start processes faster than a busy home makes their stubs, and nothing slows it down. The backlog would grow without bound, and
//! delay output, exits and moves behind it. So a process whose exit is already in the queue gets no stub: the deputy then lags by little more
//! than the lifetime of the guest's short processes. Likewise, of the names of a process that renames itself all the time only the last is shown.

use std::collections::VecDeque;

use mosix_protocol::agent::{FromAgent, Kin};
use mosix_protocol::peer::FromHolder;
use tokio::sync::mpsc;

use super::Event;
use crate::migration::link::LinkNews;

/// Receiving end of the queue.
pub(crate) struct Inbox {
    queue: mpsc::Receiver<Event>,
    /// Events taken from the queue to find later news; at most as many as the queue holds.
    read_ahead: VecDeque<Event>,
}

impl Inbox {
    pub(crate) fn new(queue: mpsc::Receiver<Event>) -> Self {
        Self { queue, read_ahead: VecDeque::new() }
    }

    /// The next event; `None` if all senders are gone. `root` is the group's root, if it lives. Safe to cancel.
    pub(crate) async fn recv(&mut self, root: Option<i32>) -> Option<Event> {
        loop {
            let event = match self.read_ahead.pop_front() {
                Some(event) => event,
                None => self.queue.recv().await?,
            };
            if !from_agent(&event).is_some_and(|news| self.is_obsolete(news, root)) {
                return Some(event);
            }
        }
    }

    /// Whether events are waiting although the queue may look empty to its senders.
    pub(crate) fn has_read_ahead(&self) -> bool {
        !self.read_ahead.is_empty()
    }

    fn is_obsolete(&mut self, news: &FromAgent, root: Option<i32>) -> bool {
        match news {
            // Stubs are cloned from stubs. A process that outlives the root may be the only source for those of its children.
            FromAgent::Born(kin) => root.is_some_and(|root| {
                let exits = self.queued().filter_map(|later| if let FromAgent::Exited { pid, .. } = later { Some(*pid) } else { None });
                exits.take_while(|pid| *pid != root).any(|pid| pid == kin.pid)
            }),
            FromAgent::Changed(kin) => self.queued().any(|later| matches!(later, FromAgent::Changed(next) if replaces(next, kin))),
            _ => false,
        }
    }

    /// The agent's messages that are waiting.
    fn queued(&mut self) -> impl Iterator<Item = &FromAgent> {
        let room = self.queue.max_capacity() - self.read_ahead.len();
        self.read_ahead.extend(std::iter::from_fn(|| self.queue.try_recv().ok()).take(room));
        self.read_ahead.iter().filter_map(from_agent)
    }
}

/// Whether a later report repeats or overwrites all of an earlier one. Other processes may join a group or session between the two.
fn replaces(later: &Kin, earlier: &Kin) -> bool {
    (later.pid, later.pgid, later.sid) == (earlier.pid, earlier.pgid, earlier.sid) && !later.command_line.is_empty()
}

fn from_agent(event: &Event) -> Option<&FromAgent> {
    match event {
        Event::Link(_, LinkNews::Message(FromHolder::Agent(news))) => Some(news),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use mosix_commit::MigrationId;
    use mosix_protocol::agent::End;

    use super::*;

    const ROOT: i32 = 5;

    fn kin(pid: i32, pgid: i32, command_line: &str) -> Kin {
        Kin { pid, ppid: 1, pgid, sid: 1, comm: Vec::new(), command_line: command_line.into() }
    }

    /// Queues all messages, then receives them. No data may bypass those that are left.
    async fn received(sent: &[FromAgent]) -> Vec<FromAgent> {
        let (events, queue) = mpsc::channel(8);
        for news in sent {
            let event = Event::Link(MigrationId { group: 1, epoch: 1 }, LinkNews::Message(FromHolder::Agent(news.clone())));
            assert!(events.try_send(event).is_ok());
        }
        drop(events);
        let (mut inbox, mut received) = (Inbox::new(queue), Vec::new());
        while let Some(event) = inbox.recv(Some(ROOT)).await {
            received.extend(from_agent(&event).cloned());
            assert_eq!(inbox.has_read_ahead(), received.last() != sent.last());
        }
        received
    }

    #[tokio::test]
    async fn a_birth_is_dropped_if_the_exit_is_queued() {
        let born = |pid| FromAgent::Born(kin(pid, 1, ""));
        let exited = |pid| FromAgent::Exited { pid, end: End::Exited(0), cpu_ms: 0 };
        // The number 20 is used twice, and 21 outlives the root.
        let sent = [born(20), born(21), FromAgent::Data { id: 1, bytes: vec![7] }, exited(20), born(20), exited(ROOT), exited(21)];
        assert_eq!(received(&sent).await, sent[1..]);
    }

    #[tokio::test]
    async fn a_new_name_is_dropped_if_a_newer_one_is_queued() {
        let sent = [kin(20, 1, "a"), kin(21, 1, "b"), kin(20, 1, "c"), kin(20, 20, "d"), kin(20, 20, "")].map(FromAgent::Changed);
        assert_eq!(received(&sent).await, sent[1..]);
    }
}
