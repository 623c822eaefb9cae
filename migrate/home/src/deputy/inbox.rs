//! The deputy's event queue.
//!
//! A process can rename itself faster than a busy home renames its stub. The backlog would grow without bound, and delay output, exits and moves
//! behind it. So a name is dropped if a newer one, or the exit of the process, is already in the queue.

use std::collections::VecDeque;

use mosix_protocol::agent::FromAgent;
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

    /// The next event; `None` if all senders are gone. Safe to cancel.
    pub(crate) async fn recv(&mut self) -> Option<Event> {
        loop {
            let event = match self.read_ahead.pop_front() {
                Some(event) => event,
                None => self.queue.recv().await?,
            };
            if !from_agent(&event).is_some_and(|news| self.is_obsolete(news)) {
                return Some(event);
            }
        }
    }

    /// Whether events are waiting although the queue may look empty to its senders.
    pub(crate) fn has_read_ahead(&self) -> bool {
        !self.read_ahead.is_empty()
    }

    fn is_obsolete(&mut self, news: &FromAgent) -> bool {
        let FromAgent::Renamed { pid: renamed, .. } = news else { return false };
        self.queued().any(|later| matches!(later, FromAgent::Renamed { pid, .. } | FromAgent::Exited { pid, .. } if pid == renamed))
    }

    /// The agent's messages that are waiting.
    fn queued(&mut self) -> impl Iterator<Item = &FromAgent> {
        let room = self.queue.max_capacity() - self.read_ahead.len();
        self.read_ahead.extend(std::iter::from_fn(|| self.queue.try_recv().ok()).take(room));
        self.read_ahead.iter().filter_map(from_agent)
    }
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

    /// Queues all messages, then receives them. No data may bypass those that are left.
    async fn received(sent: &[FromAgent]) -> Vec<FromAgent> {
        let (events, queue) = mpsc::channel(8);
        for news in sent {
            let event = Event::Link(MigrationId { group: 1, epoch: 1 }, LinkNews::Message(FromHolder::Agent(news.clone())));
            assert!(events.try_send(event).is_ok());
        }
        drop(events);
        let (mut inbox, mut received) = (Inbox::new(queue), Vec::new());
        while let Some(event) = inbox.recv().await {
            received.extend(from_agent(&event).cloned());
            assert_eq!(inbox.has_read_ahead(), received.last() != sent.last());
        }
        received
    }

    #[tokio::test]
    async fn a_new_name_is_dropped_if_a_newer_one_or_the_exit_is_queued() {
        let renamed = |pid, name: &str| FromAgent::Renamed { pid, comm: name.into(), command_line: Vec::new() };
        let exited = FromAgent::Exited { pid: 22, end: End::Exited(0), cpu_ms: 0 };
        let sent = [renamed(20, "a"), renamed(22, "b"), renamed(21, "c"), renamed(20, "d"), exited];
        assert_eq!(received(&sent).await, sent[2..]);
    }
}
