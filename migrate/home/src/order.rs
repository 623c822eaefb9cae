//! Home's part of the ordering rule (`docs/design/order.md`): a signal precedes later input, and both precede later answers on the file stream.
//!
//! A signal has its place on the group stream only when its stub has reported it, and input only when it has been read. So both are collected before
//! an answer is sent. If the guest has been sent any, a *mark* follows on both streams, and the holder delivers the answer after its init has got there.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use mosix_protocol::agent::ToAgent;
use mosix_protocol::peer::ToHolder;
use mosix_protocol::sender::Sender;
use mosix_runtime::signal_queue::SignalQueue;
use mosix_runtime::stubs;
use tokio::sync::{mpsc, oneshot};

use crate::Event;
use crate::channels::ChannelEvent;
use crate::channels::data_path::DataPath;
use crate::processes::Members;

/// Maximum wait for the deputy, which may itself be waiting for a process that needs the answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of stubs that are checked before each input and answer. Each costs a read of `/proc`.
const MAX_CHECKED: usize = 16;

/// The stubs of a group whose signals keep their order, and the signals that all have reported.
pub(crate) struct Stubs {
    pub(crate) pids: Vec<i32>,
    signal_queue: Arc<SignalQueue>,
}

impl Stubs {
    /// The root, and the members with the lowest PIDs.
    pub(crate) fn new(root: i32, members: &Members) -> Self {
        let others = members.alive().iter().copied().filter(|pid| *pid != root);
        let pids = members.alive().get(&root).copied().into_iter().chain(others).take(MAX_CHECKED).collect();
        Self { pids, signal_queue: members.signal_queue().clone() }
    }

    /// Whether one of them may have got a signal that has not been forwarded.
    pub(crate) fn may_have_signals(&self) -> bool {
        self.pids.iter().any(|pid| stubs::is_awake(*pid)) || !self.signal_queue.is_empty()
    }
}

/// The sending half of the group stream to one holder.
pub(crate) struct Downlink {
    messages: Sender<ToHolder>,
    last_mark: Cell<u64>,
    /// A signal or input has been sent since that mark.
    is_unmarked: Cell<bool>,
}

impl Downlink {
    pub(crate) fn new(messages: Sender<ToHolder>) -> Rc<Self> {
        Rc::new(Self { messages, last_mark: Cell::new(0), is_unmarked: Cell::new(false) })
    }

    pub(crate) fn sender(&self) -> &Sender<ToHolder> {
        &self.messages
    }

    pub(crate) fn send(&self, message: &ToHolder) {
        self.note(message);
        self.messages.send(message);
    }

    /// See [`Sender::send_pair`].
    pub(crate) fn send_stamped(&self, stamp: ToAgent, message: &ToHolder) {
        self.note(message);
        self.messages.send_pair(&ToHolder::Agent(stamp), message);
    }

    fn note(&self, message: &ToHolder) {
        if matches!(message, ToHolder::Agent(order) if order.is_input() || matches!(order, ToAgent::Signal { .. } | ToAgent::Connect { .. }))
        {
            self.is_unmarked.set(true);
        }
    }

    /// Sends a mark if a signal or input lacks one, and returns the last mark.
    fn mark(&self) -> Option<u64> {
        if self.is_unmarked.take() {
            self.last_mark.update(|mark| mark + 1);
            self.messages.send(&ToHolder::Agent(ToAgent::Mark(self.last_mark.get())));
        }
        Some(self.last_mark.get()).filter(|mark| *mark > 0)
    }
}

/// Lets a group's file streams collect its signals and input.
pub(crate) struct Collector {
    deputy: mpsc::Sender<Event>,
    shortcut: Rc<DataPath>,
    /// The link and its epoch, while the group is at rest.
    link: RefCell<(Weak<Downlink>, u32)>,
}

impl Collector {
    pub(crate) fn new(deputy: mpsc::Sender<Event>, shortcut: Rc<DataPath>) -> Rc<Self> {
        Rc::new(Self { deputy, shortcut, link: RefCell::default() })
    }

    /// The deputy calls this before it waits for an event.
    pub(crate) fn follow(&self, link: Option<(&Rc<Downlink>, u32)>) {
        self.link.replace(link.map(|(link, epoch)| (Rc::downgrade(link), epoch)).unwrap_or_default());
    }

    /// Sends all signals and input so far to the holder of this `epoch`. Returns the mark for which its next answers must wait.
    pub(crate) async fn collect(&self, epoch: u32) -> Option<u64> {
        self.link(epoch)?;
        Self::poll_inputs().await;
        self.collect_polled(epoch).await
    }

    /// The first yield polls the inputs of all groups, and during the second one their tasks forward the data or queue an event.
    pub(crate) async fn poll_inputs() {
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
    }

    /// As [`Self::collect`], after [`Self::poll_inputs`].
    pub(crate) async fn collect_polled(&self, epoch: u32) -> Option<u64> {
        self.link(epoch)?;
        if self.shortcut.get().is_none_or(|direct| direct.stubs.may_have_signals()) {
            let (done, collected) = oneshot::channel();
            let ask = async {
                let _ = self.deputy.send(Event::Channel(ChannelEvent::Collect(done))).await;
                let _ = collected.await;
            };
            if tokio::time::timeout(TIMEOUT, ask).await.is_err() {
                self.follow(None);
            }
        }
        self.link(epoch)?.mark()
    }

    fn link(&self, epoch: u32) -> Option<Rc<Downlink>> {
        let (link, own) = &*self.link.borrow();
        link.upgrade().filter(|_| *own == epoch)
    }
}

#[cfg(test)]
mod tests {
    use mosix_protocol::sender::channel;
    use mosix_runtime::shortcut::Shortcut;

    use super::*;

    #[tokio::test]
    async fn only_the_present_holder_gets_marks_and_only_for_new_signals_or_input() {
        let ((deputy, mut events), (sender, _unsent)) = (mpsc::channel(1), channel());
        let (collector, link) = (Collector::new(deputy.clone(), Shortcut::new(deputy)), Downlink::new(sender));
        collector.follow(Some((&link, 7)));
        let mut collect = async |forwarded: ToAgent| {
            let busy_deputy = async {
                assert!(matches!(events.recv().await, Some(Event::Channel(ChannelEvent::Collect(_)))));
                link.send(&ToHolder::Agent(forwarded));
            };
            tokio::join!(collector.collect(7), busy_deputy).0
        };
        assert_eq!(collect(ToAgent::EndOfInput { id: 1 }).await, Some(1));
        assert_eq!(collect(ToAgent::Credit { id: 1, bytes: 1 }).await, Some(1));
        assert_eq!(collect(ToAgent::Data { id: 1, bytes: vec![0] }).await, Some(2));
        link.send(&ToHolder::Agent(ToAgent::EndOfInput { id: 1 }));
        assert_eq!(collector.collect(6).await, None);
    }
}
