//! Messages that the guest cannot receive at the moment. They are kept for its next holder.

use mosix_protocol::agent::{Fork, ForkResult, INPUT_WINDOW_BYTES, MAX_PACKET_BYTES, ToAgent, message_cost};
use mosix_runtime::signal_queue::FIRST_REAL_TIME;

/// Queue length from which further messages are dropped, except for those that must not be lost.
const MAX_OTHERS: usize = 2048;

/// Messages in order of delivery.
#[derive(Default)]
pub(super) struct PendingMessages {
    orders: Vec<ToAgent>,
    input_bytes: usize,
}

impl PendingMessages {
    /// Adds a message. Input, credits, answers to forks and SIGKILL are never dropped: home sends no more than the guest has asked for, credits for one channel
    /// add up, and a kill is reported once per member. Standard signals merge, as in the kernel; the last one counts, since a stop and SIGCONT undo
    /// each other.
    pub(super) fn push(&mut self, order: ToAgent) {
        if matches!(order, ToAgent::Signal { signo: 1..FIRST_REAL_TIME, .. }) {
            while let Some(at) = self.orders.iter().position(|other| *other == order) {
                let first = at - usize::from(self.orders[..at].last().is_some_and(is_sender));
                self.orders.drain(first..=at);
            }
        }
        if let ToAgent::Credit { id, bytes } = order {
            let same = self.orders.iter_mut().find_map(|other| match other {
                ToAgent::Credit { id: other, bytes } if *other == id => Some(bytes),
                _ => None,
            });
            if let Some(sum) = same {
                *sum = sum.saturating_add(bytes);
                return;
            }
        }
        let is_end = matches!(order, ToAgent::Signal { signo: libc::SIGKILL, .. });
        let is_bounded = order.is_input() || matches!(order, ToAgent::Credit { .. } | ToAgent::Forked(..));
        // A signal stays with its sender.
        if is_bounded || is_end || self.orders.last().is_some_and(is_sender) || self.orders.len() < MAX_OTHERS {
            self.orders.push(order);
        }
    }

    /// Takes back a message that reached the holder too late. Returns false if the holder returns more than can have been sent on
    /// `channels` channels.
    pub(super) fn take_back(&mut self, order: ToAgent, channels: usize) -> bool {
        let bytes = match &order {
            // It means nothing to the next holder, and has taken no credit.
            ToAgent::Stamp(..) | ToAgent::Mark(_) => return true,
            ToAgent::Data { bytes, .. } => message_cost(bytes.len()),
            _ => message_cost(0),
        };
        let most = (INPUT_WINDOW_BYTES + MAX_PACKET_BYTES).saturating_mul(channels);
        let fits = self.input_bytes + bytes <= most;
        if fits {
            self.input_bytes += bytes;
            self.orders.push(order);
        }
        fits
    }

    /// Removes the answers to forks, and returns those that have an ID.
    pub(super) fn take_created(&mut self) -> Vec<(Fork, i32)> {
        let answers = self.orders.extract_if(.., |order| matches!(order, ToAgent::Forked(..)));
        answers
            .filter_map(|answer| if let ToAgent::Forked(fork, ForkResult::Created { id, .. }) = answer { Some((fork, id)) } else { None })
            .collect()
    }

    pub(super) fn as_slice(&self) -> &[ToAgent] {
        &self.orders
    }

    /// Inserts earlier messages at the front.
    pub(super) fn begin_with(&mut self, earlier: Self) {
        self.orders.splice(..0, earlier.orders);
    }
}

fn is_sender(order: &ToAgent) -> bool {
    matches!(order, ToAgent::Sender { .. })
}

impl IntoIterator for PendingMessages {
    type Item = ToAgent;
    type IntoIter = std::vec::IntoIter<ToAgent>;

    fn into_iter(self) -> Self::IntoIter {
        self.orders.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::agent::{CHUNK_BYTES, Reach};

    use super::*;

    fn signal(signo: i32) -> ToAgent {
        ToAgent::Signal { pid: 7, signo, value: None, reach: Reach::Alone }
    }

    #[test]
    fn a_flood_of_signals_displaces_neither_input_nor_sigkill() {
        let mut pending = PendingMessages::default();
        (0..2 * MAX_OTHERS).for_each(|_| pending.push(signal(40)));
        (0..9).for_each(|_| pending.push(ToAgent::Credit { id: 1, bytes: 1 }));
        pending.push(ToAgent::Data { id: 1, bytes: vec![1] });
        pending.push(signal(libc::SIGKILL));
        let orders: Vec<ToAgent> = pending.into_iter().collect();
        assert_eq!(orders.len(), MAX_OTHERS + 3);
        assert!(matches!(
            orders[MAX_OTHERS..],
            [ToAgent::Credit { bytes: 9, .. }, ToAgent::Data { .. }, ToAgent::Signal { signo: libc::SIGKILL, .. }]
        ));
    }

    #[test]
    fn standard_signals_merge_and_the_last_one_counts() {
        let mut pending = PendingMessages::default();
        [libc::SIGCONT, libc::SIGSTOP, libc::SIGCONT].into_iter().for_each(|signo| pending.push(signal(signo)));
        let signals = pending.into_iter().map(|order| if let ToAgent::Signal { signo, .. } = order { signo } else { 0 });
        assert_eq!(signals.collect::<Vec<_>>(), [libc::SIGSTOP, libc::SIGCONT]);
    }

    #[test]
    fn messages_returned_by_a_holder_are_bounded() {
        let mut late = PendingMessages::default();
        let parts = (0..1_000_000).take_while(|_| late.take_back(ToAgent::Data { id: 1, bytes: vec![0; CHUNK_BYTES] }, 2)).count();
        assert!((2 * INPUT_WINDOW_BYTES / CHUNK_BYTES..100).contains(&parts), "{parts}");
        let empty = (0..1_000_000).take_while(|_| PendingMessages::take_back(&mut late, ToAgent::Pending, 2)).count();
        assert!(empty < 1_000_000);
        let mut pending = PendingMessages::default();
        pending.push(signal(1));
        pending.begin_with(late);
        assert!(matches!(pending.into_iter().last(), Some(ToAgent::Signal { .. })));
    }
}
