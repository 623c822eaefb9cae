//! Orders that wait for a refresh of the guest's cached files. Without I/O.
//!
//! Input or a signal may tell the guest that a file has changed, and the guest must then see the change. Home answers a refresh on another
//! connection and may be late, so init queues the orders and keeps listening to the shim.
//!
//! Input needs no refresh if its [`Stamp`] had arrived before an earlier one began.

use mosix_protocol::agent::{Stamp, ToAgent};
use mosix_protocol::order::Gate;

/// Maximum number of queued orders. A further order blocks init until the refresh is complete.
const MAX_QUEUED: usize = 1024;

/// When to execute an order.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Now,
    /// After the queued orders, and after a refresh in the background if it needs one.
    Queue,
    /// After a blocking refresh and all queued orders.
    Flush,
}

#[derive(Default)]
pub(crate) struct Inbound {
    /// Its positions are the numbers of refreshes.
    orders: Gate<ToAgent>,
    /// The last refresh that has begun.
    refreshes: u64,
    /// The channel that the previous order has stamped.
    stamped: Option<u16>,
    /// The newest stamp: now, when the current refresh began, and when the last completed one began.
    newest: Option<Stamp>,
    refreshing: Option<Stamp>,
    refreshed: Option<Stamp>,
}

impl Inbound {
    /// Must see each order before its admission. Returns whether a stamp shows that the cached files are current for it.
    pub(crate) fn check_stamp(&mut self, order: &ToAgent) -> bool {
        let stamped = self.stamped.take();
        if let ToAgent::Stamp(id, stamp) = *order {
            (self.stamped, self.newest) = (Some(id), Some(stamp));
        }
        matches!(order, ToAgent::Data { id, .. } if stamped == Some(*id)) && self.newest == self.refreshed
    }

    pub(crate) fn admission(&self, order: &ToAgent, needs_refresh: bool) -> Admission {
        // A write that waits for an echo has locked its page, for which the refresh may be waiting.
        let is_urgent = matches!(order, ToAgent::Kill | ToAgent::Abort | ToAgent::Beat | ToAgent::Echo(_) | ToAgent::Processes(_));
        let is_stamp = matches!(order, ToAgent::Stamp(..));
        if is_urgent || is_stamp || self.orders.is_empty() && !needs_refresh {
            Admission::Now
        } else if order.is_daily() && self.orders.len() < MAX_QUEUED {
            Admission::Queue
        } else {
            // The commit protocol waits only for the orders before it.
            Admission::Flush
        }
    }

    pub(crate) fn push(&mut self, order: ToAgent, needs_refresh: bool) {
        self.orders.hold_last(if needs_refresh { self.refreshes + 1 } else { 0 }, order);
    }

    /// Returns whether a queued order needs a further refresh, which must then begin.
    pub(crate) fn begin_refresh(&mut self) -> bool {
        self.orders.request().map(|refresh| (self.refreshes, self.refreshing) = (refresh, self.newest)).is_some()
    }

    /// All refreshes that have begun are complete.
    pub(crate) fn finish_refresh(&mut self) {
        self.orders.reach(self.refreshes);
        self.refreshed = self.refreshing;
    }

    /// The next order that may be executed.
    pub(crate) fn release(&mut self) -> Option<ToAgent> {
        self.orders.release()
    }
}

/// Whether the guest may conclude from the order that another process has changed a file.
pub(crate) fn may_reveal_change(order: &ToAgent) -> bool {
    match order {
        // These keys reach a whole job. A shell must have its signal before it learns that a child on another node has died of it.
        ToAgent::Signal { signo: libc::SIGINT | libc::SIGQUIT, .. } => false,
        ToAgent::Signal { .. }
        | ToAgent::Data { .. }
        | ToAgent::Descriptors { .. }
        | ToAgent::Connect { .. }
        | ToAgent::EndOfInput { .. }
        | ToAgent::Closed { .. }
        | ToAgent::AwaitExit { .. }
        | ToAgent::Terminal { .. } => true,
        ToAgent::Setup(..)
        | ToAgent::Sender { .. }
        | ToAgent::Stamp(..)
        | ToAgent::Mark(_)
        | ToAgent::Freeze(_)
        | ToAgent::ServesDescriptors { .. }
        | ToAgent::Passed { .. }
        | ToAgent::Memory(_)
        | ToAgent::Restore { .. }
        | ToAgent::Commit
        | ToAgent::Abort
        | ToAgent::Pending
        | ToAgent::Credit { .. }
        | ToAgent::Take { .. }
        | ToAgent::Forked(..)
        | ToAgent::Root { .. }
        | ToAgent::Dump { .. }
        | ToAgent::GoOn { .. }
        | ToAgent::Thaw
        | ToAgent::Release
        | ToAgent::Kill
        | ToAgent::Echo(_)
        | ToAgent::Processes(_)
        | ToAgent::Joins(_)
        | ToAgent::Site(_)
        | ToAgent::Stays
        | ToAgent::OverdueRecall(_)
        | ToAgent::Beat
        | ToAgent::KeepsSeat
        | ToAgent::Killed(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    fn input(id: u16) -> ToAgent {
        ToAgent::Data { id, bytes: vec![0] }
    }

    #[test]
    fn only_urgent_orders_overtake_queued_input() {
        let (mut queue, credit) = (Inbound::default(), ToAgent::Credit { id: 1, bytes: 1 });
        assert_eq!(queue.admission(&input(1), false), Admission::Now);
        assert_eq!(queue.admission(&credit, false), Admission::Now);
        assert_eq!(queue.admission(&input(1), true), Admission::Queue);
        queue.push(input(1), true);
        assert_eq!(queue.admission(&credit, false), Admission::Queue);
        assert_eq!(queue.admission(&ToAgent::Kill, true), Admission::Now);
        assert_eq!(queue.admission(&ToAgent::Release, true), Admission::Flush);
        (1..MAX_QUEUED).for_each(|_| queue.push(input(1), true));
        assert_eq!(queue.admission(&input(1), true), Admission::Flush);
    }

    #[test]
    fn input_that_arrives_during_a_refresh_waits_for_the_next() {
        let mut queue = Inbound::default();
        queue.push(input(1), true);
        assert!(queue.begin_refresh());
        queue.push(input(2), true);
        queue.finish_refresh();
        assert_eq!([queue.release(), queue.release()], [Some(input(1)), None]);
        assert!(queue.begin_refresh());
        queue.finish_refresh();
        assert_eq!(queue.release(), Some(input(2)));
        assert!(!queue.begin_refresh());
    }

    proptest::proptest! {
        /// Home's version of the files is `home`, and the guest has cached `cached`. Each input contains the version that it announces.
        #[test]
        fn no_input_overtakes_a_change(steps in proptest::collection::vec(0..8_u8, 0..200)) {
            let (mut queue, mut link) = (Inbound::default(), VecDeque::new());
            let (mut home, mut cached, mut refresh) = (0_u8, 0, None);
            for step in steps {
                let (announcement, mut executed) = (ToAgent::Data { id: 1, bytes: vec![home] }, Vec::new());
                match step {
                    0 => home += 1,
                    1 => link.push_back(announcement),
                    2 => link.extend([ToAgent::Stamp(1, Stamp::new(0, home.into())), announcement]),
                    3 if refresh.is_some() => {
                        cached = refresh.take().unwrap();
                        queue.finish_refresh();
                        executed.extend(std::iter::from_fn(|| queue.release()));
                    }
                    _ => {
                        let Some(order) = link.pop_front() else { continue };
                        let is_current = queue.check_stamp(&order);
                        if queue.admission(&order, !is_current) == Admission::Now { executed.push(order) } else { queue.push(order, !is_current) }
                    }
                }
                refresh = refresh.or_else(|| queue.begin_refresh().then_some(home));
                assert!(!executed.iter().any(|order| matches!(order, ToAgent::Data { id: 1, bytes } if bytes[0] > cached)));
            }
        }
    }

    #[test]
    fn a_refreshed_stamp_counts_for_the_next_input_of_its_channel() {
        let (mut queue, stamp) = (Inbound::default(), || ToAgent::Stamp(1, Stamp::new(0, 7)));
        queue.check_stamp(&stamp());
        assert!(!queue.check_stamp(&input(1)));
        queue.push(input(1), true);
        assert!(queue.begin_refresh());
        queue.finish_refresh();
        let found = [stamp(), input(1), input(1), stamp(), input(2)].map(|order| queue.check_stamp(&order));
        assert_eq!(found, [false, true, false, false, false]);
    }
}
