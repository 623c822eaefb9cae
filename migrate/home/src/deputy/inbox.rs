//! The deputy's event queue.
//!
//! A guest can start processes faster than a busy home makes their stubs, and nothing slows it down. The backlog would grow without bound, and
//! delay output, exits and moves behind it. So a process whose exit is already in the queue gets no stub: the deputy then lags by little more
//! than the lifetime of the guest's short processes.

use std::collections::VecDeque;

use mosix_guest::FromAgent;
use mosix_link::peer::FromHolder;
use tokio::sync::mpsc;

use super::Event;
use crate::link::LinkNews;

/// Receiving end of the queue.
pub(super) struct Inbox {
    queue: mpsc::Receiver<Event>,
    /// Events taken from the queue in the search for an exit; at most as many as the queue holds.
    read_ahead: VecDeque<Event>,
}

impl Inbox {
    pub(super) fn new(queue: mpsc::Receiver<Event>) -> Self {
        Self { queue, read_ahead: VecDeque::new() }
    }

    /// The next event; `None` if all senders are gone. Safe to cancel.
    pub(super) async fn recv(&mut self) -> Option<Event> {
        loop {
            let event = match self.read_ahead.pop_front() {
                Some(event) => event,
                None => self.queue.recv().await?,
            };
            match from_agent(&event) {
                Some(FromAgent::Born(kin)) if self.has_exit_of(kin.pid) => {}
                _ => return Some(event),
            }
        }
    }

    /// Whether events are waiting although the queue may look empty to its senders.
    pub(super) fn has_read_ahead(&self) -> bool {
        !self.read_ahead.is_empty()
    }

    fn has_exit_of(&mut self, process: i32) -> bool {
        let room = self.queue.max_capacity() - self.read_ahead.len();
        self.read_ahead.extend(std::iter::from_fn(|| self.queue.try_recv().ok()).take(room));
        self.read_ahead.iter().filter_map(from_agent).any(|news| matches!(news, FromAgent::Exited { pid, .. } if *pid == process))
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
    use mosix_engine::commit::MigrationId;
    use mosix_guest::{End, Kin};

    use super::*;

    fn born(pid: i32) -> FromAgent {
        FromAgent::Born(Kin { pid, ppid: 1, pgid: 1, sid: 1, comm: Vec::new(), command_line: Vec::new() })
    }

    fn exited(pid: i32) -> FromAgent {
        FromAgent::Exited { pid, end: End::Exited(0), cpu_ms: 0 }
    }

    #[tokio::test]
    async fn only_births_of_processes_that_have_exited_are_dropped() {
        let output = || FromAgent::Data { id: 1, bytes: vec![7] };
        let (events, queue) = mpsc::channel(8);
        // The number 20 is used twice.
        for news in [born(20), born(21), output(), exited(20), born(20), exited(5)] {
            let event = Event::Link(MigrationId { group: 1, epoch: 1 }, LinkNews::Message(FromHolder::Agent(news)));
            assert!(events.try_send(event).is_ok());
        }
        drop(events);
        let mut inbox = Inbox::new(queue);
        for (news, is_last) in [(born(21), false), (output(), false), (exited(20), false), (born(20), false), (exited(5), true)] {
            assert_eq!(inbox.recv().await.as_ref().and_then(from_agent), Some(&news));
            assert_eq!(inbox.has_read_ahead(), !is_last);
        }
        assert!(inbox.recv().await.is_none());
    }
}
