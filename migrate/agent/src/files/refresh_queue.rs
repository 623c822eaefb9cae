//! Orders that wait for a refresh of the guest's cached files. Without I/O.
//!
//! Input or a signal may tell the guest that a file has changed, and the guest must then see the change. Home answers a refresh on another
//! connection and may be late, so init queues the orders and keeps listening to the shim.

use std::collections::VecDeque;

use mosix_protocol::agent::{ToAgent, extension};

/// Maximum number of queued orders. A further order blocks init until the refresh is complete.
const MAX_QUEUED: usize = 1024;

/// When to execute an order.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Now,
    /// After a refresh in the background.
    Queue,
    /// After a blocking refresh and all queued orders.
    Flush,
}

#[derive(Default)]
pub(crate) struct RefreshQueue {
    orders: VecDeque<ToAgent>,
    /// Number of orders that arrived before the current refresh began.
    covered: usize,
}

impl RefreshQueue {
    /// `is_cached`: the guest runs, and has cached files.
    pub(crate) fn admission(&self, order: &ToAgent, is_cached: bool) -> Admission {
        // A write that waits for an echo has locked its page, for which the refresh may be waiting.
        let is_urgent = matches!(order, ToAgent::Kill | ToAgent::Abort | ToAgent::Beat | ToAgent::Echo(_) | ToAgent::Processes(_));
        if is_urgent || self.orders.is_empty() && !(is_cached && may_reveal_change(order)) {
            Admission::Now
        } else if order.is_daily() && self.orders.len() < MAX_QUEUED {
            Admission::Queue
        } else {
            // The commit protocol waits only for the orders before it.
            Admission::Flush
        }
    }

    pub(crate) fn push(&mut self, order: ToAgent) {
        self.orders.push_back(order);
    }

    /// Assigns all queued orders to a refresh that is about to begin. Returns false if there are none.
    pub(crate) fn cover_all(&mut self) -> bool {
        self.covered = self.orders.len();
        self.covered > 0
    }

    /// The next order that the completed refresh has covered.
    pub(crate) fn pop_covered(&mut self) -> Option<ToAgent> {
        self.covered = self.covered.checked_sub(1)?;
        self.orders.pop_front()
    }
}

/// Whether the guest may conclude from the order that another process has changed a file.
pub(crate) fn may_reveal_change(order: &ToAgent) -> bool {
    match order {
        // These keys reach a whole job. A shell must have its signal before it learns that a child on another node has died of it.
        ToAgent::Signal { signo: libc::SIGINT | libc::SIGQUIT, .. } | ToAgent::Data { id: extension::CHANNEL, .. } => false,
        ToAgent::Signal { .. }
        | ToAgent::Data { .. }
        | ToAgent::Descriptors { .. }
        | ToAgent::Connect { .. }
        | ToAgent::EndOfInput { .. }
        | ToAgent::Closed { .. }
        | ToAgent::AwaitExit { .. }
        | ToAgent::Terminal { .. } => true,
        ToAgent::Setup(_)
        | ToAgent::ServesDescriptors { .. }
        | ToAgent::Passed { .. }
        | ToAgent::Memory(_)
        | ToAgent::Restore { .. }
        | ToAgent::Commit
        | ToAgent::Abort
        | ToAgent::Pending
        | ToAgent::Credit { .. }
        | ToAgent::Take { .. }
        | ToAgent::Unseen { .. }
        | ToAgent::Seen { .. }
        | ToAgent::Root { .. }
        | ToAgent::Dump { .. }
        | ToAgent::GoOn { .. }
        | ToAgent::Thaw
        | ToAgent::Release
        | ToAgent::Kill
        | ToAgent::Echo(_)
        | ToAgent::Processes(_)
        | ToAgent::SetupWithTrees(..)
        | ToAgent::Site(_)
        | ToAgent::Stays
        | ToAgent::OverdueRecall(_)
        | ToAgent::Beat
        | ToAgent::ServesKill
        | ToAgent::Killed(_) => false,
        #[allow(deprecated)]
        ToAgent::Borrow | ToAgent::BorrowWithSockets | ToAgent::Returned { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(id: u16) -> ToAgent {
        ToAgent::Data { id, bytes: vec![0] }
    }

    #[test]
    fn only_urgent_orders_overtake_queued_input() {
        let (mut queue, credit) = (RefreshQueue::default(), ToAgent::Credit { id: 1, bytes: 1 });
        assert_eq!(queue.admission(&input(1), false), Admission::Now);
        assert_eq!(queue.admission(&credit, true), Admission::Now);
        assert_eq!(queue.admission(&input(1), true), Admission::Queue);
        queue.push(input(1));
        assert_eq!(queue.admission(&credit, true), Admission::Queue);
        assert_eq!(queue.admission(&ToAgent::Kill, true), Admission::Now);
        assert_eq!(queue.admission(&ToAgent::Release, true), Admission::Flush);
        (1..MAX_QUEUED).for_each(|_| queue.push(input(1)));
        assert_eq!(queue.admission(&input(1), true), Admission::Flush);
    }

    #[test]
    fn input_that_arrives_during_a_refresh_waits_for_the_next() {
        let mut queue = RefreshQueue::default();
        queue.push(input(1));
        assert!(queue.cover_all());
        queue.push(input(2));
        assert_eq!([queue.pop_covered(), queue.pop_covered()], [Some(input(1)), None]);
        assert!(queue.cover_all());
        assert_eq!(queue.pop_covered(), Some(input(2)));
        assert!(!queue.cover_all());
    }
}
