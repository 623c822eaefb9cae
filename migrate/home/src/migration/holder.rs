//! The node that has the guest, and the messages that wait while the guest is frozen.

use std::time::{Duration, Instant};

use mosix_protocol::agent::{Fork, ToAgent};
use mosix_protocol::peer::ToHolder;

use super::link::Link;
use super::pending_messages::PendingMessages;

/// Time after the arrival of a stopped guest within which a stop report describes the stop that home already knows.
const KNOWN_STOP_WINDOW: Duration = Duration::from_secs(1);

pub(crate) struct Holder {
    /// `None` before the first move, and after the loss of the holder.
    link: Option<Link>,
    /// Messages kept for a frozen guest.
    pending: PendingMessages,
    /// Messages that reached the holder after it had frozen the guest for a hop, and came back.
    late: PendingMessages,
    /// When the guest arrived at this holder as a stopped process. The holder is about to report a stop that home already knows.
    arrived_stopped: Option<Instant>,
    sigcont: Sigcont,
}

/// A SIGCONT for the stopped root, until the holder reports its effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sigcont {
    None,
    Sent {
        pid: i32,
    },
    /// The holder had frozen the guest for a hop: the images contain a stopped process.
    Returned,
}

impl Holder {
    pub(crate) fn new(link: Option<Link>) -> Self {
        Self { link, pending: PendingMessages::default(), late: PendingMessages::default(), arrived_stopped: None, sigcont: Sigcont::None }
    }

    pub(crate) fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    /// Whether the link is open, and belongs to this epoch.
    pub(crate) fn has_link(&self, epoch: u32) -> bool {
        self.link.as_ref().is_some_and(|link| link.epoch == epoch)
    }

    /// Returns the link to the previous holder.
    pub(super) fn replace_link(&mut self, link: Option<Link>) -> Option<Link> {
        std::mem::replace(&mut self.link, link)
    }

    /// Sends at once. Without a link the message is dropped.
    pub(crate) fn send(&self, message: ToHolder) {
        if let Some(link) = &self.link {
            link.send(message);
        }
    }

    /// Kills the guest, even if it is frozen.
    pub(crate) fn kill_guest(&self) {
        self.send(ToHolder::Agent(ToAgent::Kill));
    }

    /// Sends to a guest that runs. Otherwise the message is kept for the node that has the guest next.
    pub(crate) fn tell_guest(&mut self, message: ToAgent, is_frozen: bool) {
        match &self.link {
            Some(link) if !is_frozen => link.send(ToHolder::Agent(message)),
            _ => self.pending.push(message),
        }
    }

    /// See [`PendingMessages::take_back`].
    pub(crate) fn take_back(&mut self, message: ToAgent, channels: usize) -> bool {
        if matches!(message, ToAgent::Signal { pid, signo: libc::SIGCONT, .. } if self.sigcont == Sigcont::Sent { pid }) {
            self.sigcont = Sigcont::Returned;
        }
        self.late.take_back(message, channels)
    }

    /// The holder has returned all late messages. They were sent before those that were kept.
    pub(super) fn has_returned_all(&mut self) {
        self.pending.begin_with(std::mem::take(&mut self.late));
    }

    /// See [`PendingMessages::take_created`].
    pub(crate) fn take_created(&mut self) -> Vec<(Fork, i32)> {
        self.pending.take_created()
    }

    pub(super) fn pending(&self) -> &[ToAgent] {
        self.pending.as_slice()
    }

    pub(super) fn take_pending(&mut self) -> PendingMessages {
        std::mem::take(&mut self.pending)
    }

    pub(super) fn guest_arrived(&mut self, is_stopped: bool) {
        let missed_sigcont = std::mem::replace(&mut self.sigcont, Sigcont::None) == Sigcont::Returned;
        self.arrived_stopped = (is_stopped || missed_sigcont).then(Instant::now);
    }

    /// The stopped root `pid` is about to be sent SIGCONT.
    pub(crate) fn continues(&mut self, pid: i32) {
        self.sigcont = Sigcont::Sent { pid };
    }

    /// The holder reports that the guest runs.
    pub(crate) fn has_continued(&mut self) {
        self.sigcont = Sigcont::None;
        self.forget_known_stop();
    }

    /// The guest gets a stop signal, so the next report of a stop is a new one.
    pub(crate) fn forget_known_stop(&mut self) {
        self.arrived_stopped = None;
    }

    /// Whether a report of a stop describes the stop in which the guest has arrived. The process may have been continued since, and the report
    /// must not stop its stub again.
    pub(crate) fn take_known_stop(&mut self) -> bool {
        self.arrived_stopped.take().is_some_and(|since| since.elapsed() < KNOWN_STOP_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returned_messages_precede_those_that_were_kept() {
        let data = |byte| ToAgent::Data { id: 1, bytes: vec![byte] };
        let mut holder = Holder::new(None);
        holder.tell_guest(data(3), true);
        assert!(holder.take_back(data(1), 1) && holder.take_back(data(2), 1));
        holder.has_returned_all();
        holder.tell_guest(data(4), false);
        assert_eq!(holder.take_pending().into_iter().collect::<Vec<_>>(), [1, 2, 3, 4].map(data));
    }

    #[test]
    fn a_guest_arrives_stopped_if_its_sigcont_was_too_late_for_the_dump() {
        let arrives_stopped = |is_returned: bool, has_continued: bool| {
            let mut holder = Holder::new(None);
            holder.continues(7);
            if has_continued {
                holder.has_continued();
            }
            if is_returned {
                let reach = mosix_protocol::agent::Reach::Alone;
                assert!(holder.take_back(ToAgent::Signal { pid: 7, signo: libc::SIGCONT, value: None, reach }, 1));
            }
            holder.guest_arrived(false);
            holder.arrived_stopped.is_some()
        };
        assert_eq!([arrives_stopped(true, false), arrives_stopped(false, false), arrives_stopped(true, true)], [true, false, false]);
    }

    #[test]
    fn a_stop_is_new_unless_the_guest_has_arrived_in_it() {
        let mut holder = Holder::new(None);
        holder.guest_arrived(false);
        assert!(!holder.take_known_stop());
        holder.guest_arrived(true);
        holder.forget_known_stop();
        assert!(!holder.take_known_stop());
        holder.arrived_stopped = Some(Instant::now() + Duration::from_secs(3600));
        assert_eq!([holder.take_known_stop(), holder.take_known_stop()], [true, false]);
    }
}
